package server

import (
	"context"

	"github.com/keelson-io/keelson/drivers"
)

// Thresholds of nearQuota, in percent of the quota:
//   - pressedAt: when the data reach this size, history is kept for less than the configured time.
//   - fullAt: when the whole database reaches this size, the NOSPACE alarm is near. That alarm counts free space as used.
//   - halfFull: replaces pressedAt once the database has reached fullAt, if the size of the data is only an estimate.
const (
	pressedAt = 80
	fullAt    = 95
	halfFull  = 50
)

// nearQuota reports whether the data nearly fill the quota. If the driver reports no data size, the entries give an estimate.
// Free space in the database must not count as data. Deleting history does not shrink the database, so the result would stay true, and
// history would be deleted again and again.
func (n *Node) nearQuota(ctx context.Context, needed func() (entries, bytes int64)) bool {
	quota := n.opts.QuotaBackendBytes
	if quota <= 0 {
		return false
	}
	reaches := func(size, percent int64) bool { return size/percent >= quota/100 }
	total, inUse, err := n.log.Size(ctx)
	if err != nil {
		return false
	}
	if e, ok := n.log.(drivers.Estimator); ok {
		if !reaches(total, pressedAt) {
			return false
		}
		most := int64(pressedAt)
		if reaches(total, fullAt) {
			most = halfFull
		}
		return reaches(e.Needs(needed()), most)
	}
	return reaches(inUse, pressedAt)
}
