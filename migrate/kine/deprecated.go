package kine

import "context"

// Read reads a consistent snapshot. It passes the state to begin(), and then the rows that survive compaction to fn(), in id order.
//
// Deprecated: use DB.View, which can also look for damage, and read the rows backward.
func (d *DB) Read(ctx context.Context, begin func(State) error, fn func(*Change) error) error {
	return d.View(ctx, func(v *View) error {
		if err := begin(v.State()); err != nil {
			return err
		}
		return v.Kept(ctx, fn)
	})
}
