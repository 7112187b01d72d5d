package kine

import "context"

// Read calls begin with the state, and then fn with the rows that survive compaction, in id order. It reads a consistent snapshot.
//
// Deprecated: use DB.View, which can also look for damage, and read the rows in a second way.
func (d *DB) Read(ctx context.Context, begin func(State) error, fn func(*Change) error) error {
	return d.View(ctx, func(v *View) error {
		if err := begin(v.State()); err != nil {
			return err
		}
		return v.Kept(ctx, fn)
	})
}
