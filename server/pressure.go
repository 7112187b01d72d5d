package server

import (
	"context"

	"github.com/keelson-io/keelson/drivers"
)

// Thresholds of nearQuota, in percent of the quota. From pressedAt on, history is retained for less than the configured time. From
// fullAt on, NOSPACE is near, and that alarm ignores free space. So an estimate of free space is then trusted only if the entries
// need less than halfFull.
const (
	pressedAt = 80
	fullAt    = 95
	halfFull  = 50
)

// nearQuota reports whether the data nearly fill the quota. Free space in the database does not count; if unknown, it is estimated
// from the entries. Otherwise history would be cut again and again, because cutting it does not shrink the database.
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
