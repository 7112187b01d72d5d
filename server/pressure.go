package server

import (
	"context"

	"github.com/keelson-io/keelson/drivers"
)

// Thresholds of nearQuota, in percent of the quota. When the data reach pressedAt, history is kept for less than the configured
// time. When the total size reaches fullAt, the NOSPACE alarm is near, because that alarm counts free space as used. If the size of
// the data is only an estimate, the threshold for the data then drops from pressedAt to halfFull.
const (
	pressedAt = 80
	fullAt    = 95
	halfFull  = 50
)

// nearQuota reports whether the data nearly fill the quota. If their size is unknown, it is estimated from the entries. Free space in
// the database does not count. If it did, history would be deleted again and again, because deleting does not shrink the database.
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
