package kine

import "context"

// Read reads a consistent snapshot. It calls the first callback with the table's state.
// Then it calls the second callback with each row that survives compaction, in id order.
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
