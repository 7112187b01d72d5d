package kine

import "context"

// Read calls begin with the state, and then fn with the rows that the compaction keeps, in the order of their ids and as of one moment.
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
