package store

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Thresholds of nearQuota, in percent of the quota:
//   - PressedAt: when the data reach this size, the store deletes history before the configured retention time has passed.
//   - fullAt: when the whole database reaches this size, the NOSPACE alarm is near. That alarm counts free space as used.
//   - halfFull: used instead of PressedAt when the database has reached fullAt and the data size is only an estimate.
//     During the alarm PressedAt applies again, because a defragmentation then always returns the free space.
const (
	PressedAt = 80
	fullAt    = 95
	halfFull  = 50
)

// underSpacePressure implements sqllog.Options.Pressed.
func (s *Store) underSpacePressure(ctx context.Context, needed func() (entries, bytes int64)) bool {
	underSpacePressure := s.nearQuota(ctx, s.Data.Index(), needed) || s.crowdsDisk(ctx)
	if underSpacePressure && s.hold != nil {
		s.hold.Overruled() // the scrubber asks only if a limit holds it back
	}
	return underSpacePressure
}

// nearQuota reports whether the data nearly fill the quota. If so, the store deletes history early.
// If the driver cannot report the size of the data, the size is estimated from the log's entries.
//
// Free space in the database must not count as data, because deleting history does not shrink the database.
// If free space counted, the result would stay true, and history would be deleted again and again.
func (s *Store) nearQuota(ctx context.Context, ix *mvcc.Index, needed func() (entries, bytes int64)) bool {
	quota := s.Settings.QuotaBackendBytes
	if quota <= 0 {
		return false
	}
	reaches := func(size, percent int64) bool { return size/percent >= quota/100 }
	total, inUse, err := s.log.Size(ctx)
	if err != nil {
		return false
	}
	if e, ok := s.log.(drivers.Estimator); ok {
		if !reaches(total, PressedAt) {
			return false
		}
		most := int64(PressedAt)
		if reaches(total, fullAt) && !ix.Alarmed(int32(pb.AlarmType_NOSPACE)) {
			most = halfFull
		}
		return reaches(e.Needs(needed()), most)
	}
	return reaches(inUse, PressedAt)
}
