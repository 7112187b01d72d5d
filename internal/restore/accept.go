package restore

import (
	"context"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/headroom"
)

// AcceptSnapshot gives up the writes of a snapshot, and of those that led up to it. It returns their number. It may be repeated.
func AcceptSnapshot(ctx context.Context, target backup.Target, name string) (count int64, err error) {
	all, err := target.List(ctx)
	if err != nil {
		return 0, err
	}
	i := slices.IndexFunc(all, func(b backup.Backup) bool { return b.Name() == name })
	if i < 0 {
		return 0, fmt.Errorf("%s has no snapshot %q: keelson backup list shows the names", target, name)
	}
	last := all[i]
	if last.Mark == backup.Accepted {
		return 1, nil
	}
	earlier := slices.DeleteFunc(all, func(b backup.Backup) bool { return b == last || !leadsTo(b, last) })
	for _, b := range append(earlier, last) { // in this order, so that the same command completes an interrupted one
		if err := backup.PutMark(ctx, target, b, backup.Accepted); err != nil {
			return count, err
		}
		count++
	}
	return count, nil
}

// leadsTo reports whether b is an earlier snapshot of the same stretch of history as last.
func leadsTo(b, last backup.Backup) bool {
	if b.Cluster != last.Cluster || b.Mark != last.Mark || b.Revision > last.Revision || headroom.Between(b.Revision, last.Revision) {
		return false
	}
	return last.Mark == backup.Buried || !b.Time.After(last.Time)
}
