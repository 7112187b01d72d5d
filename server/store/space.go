package store

import (
	"context"
	"errors"
	"math"
	"path/filepath"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog"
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

// The code below deletes compacted history before it fills the disk. That history is kept only for --history-retention or for a Hold, and
// neither is worth a store that can no longer write.

// rowBytes is the approximate size of an entry without its key and value.
const rowBytes = 96

func (s *Store) keptBytes() int64 {
	kept := s.Data.RetentionStats()
	return kept.Bytes + rowBytes*kept.Entries
}

// crowdsDisk reports whether the compacted history must give way.
func (s *Store) crowdsDisk(ctx context.Context) bool {
	if s.opts.Storage.Database == "" {
		return false
	}
	_, data, err := s.log.Size(ctx)
	if err != nil {
		return false
	}
	space := disk.SpaceFor(s.opts.Storage.Database, data)
	if err := s.diskFailure(); errors.Is(err, drivers.ErrNoSpace) && !errors.Is(err, disk.ErrReserve) {
		space = disk.SpaceOf(filepath.Dir(s.opts.Storage.Database)) // free pages are of no use until they can be saved
	}
	return space.Crowds(s.keptBytes())
}

// giveWay scrubs while the history crowds the disk, until ctx ends. The compactor alone is too slow for a small disk.
func (s *Store) giveWay(ctx context.Context) error {
	if s.updated == nil {
		return nil
	}
	for {
		space := disk.SpaceOf(filepath.Dir(s.opts.Storage.Database))
		s.diskBytes.Store(space.Total)
		pause, idle := space.Pause(), checkInterval
		if space.Short() {
			idle = time.Second // refused writes cause no update
		}
		for !space.Ample() && s.crowdsDisk(ctx) {
			before := s.keptBytes()
			if s.Compactor.Finish(ctx) != nil || s.keptBytes() == before { // the compactor logs a failure that lasts
				pause = time.Second
				break
			}
		}
		if !wait.Sleep(ctx, pause) {
			return nil
		}
		select {
		case <-s.updated:
		case <-time.After(idle):
		case <-ctx.Done():
			return nil
		}
	}
}

// A Hold keeps the scrubber from removing entries that a reader of the log still needs.
type Hold interface {
	// Limit is sqllog.Options.Backup.
	Limit() (position int64, firm bool)
	// Overruled is called when the store lets its scrubber pass the limit. It must not block.
	Overruled()
}

const (
	// While a hold stands still, a store keeps superseded keys and values for it. They are firm up to 1/firmPart of the quota or the disk.
	firmPart = 20
	// maxHeld limits them in a store without a quota.
	maxHeld = 2 << 30
)

// boundedHold lets the quota and the disk limit what is kept for Attachment.Hold. Only the scrubber uses it.
type boundedHold struct {
	store *Store
	// keptBefore is the size of the retained entries when the limit moved to limitAt.
	keptBefore, limitAt int64
}

// limit implements sqllog.Options.Backup.
func (h *boundedHold) limit() (position int64, firm bool) {
	s := h.store
	position, firm = s.hold.Limit()
	kept := s.Data.RetentionStats().Bytes
	quota := s.Settings.QuotaBackendBytes
	if position != h.limitAt || kept < h.keptBefore {
		h.keptBefore = kept
		h.limitAt = position
	}
	if quota <= 0 && kept-h.keptBefore > maxHeld {
		s.hold.Overruled()
		return math.MaxInt64, false
	}
	if disk := s.diskBytes.Load(); disk > 0 {
		quota = min(quota, disk)
	}
	return position, firm && kept-h.keptBefore <= quota/firmPart
}

// largeRequestPart limits the room that DisarmIfRoom demands to a part of the quota.
const largeRequestPart = 8

// DisarmIfRoom ends the NOSPACE alarms if the quota has room for a large request. It reports whether it has ended any.
func (s *Store) DisarmIfRoom(ctx context.Context) (bool, error) {
	ix := s.Data.Index()
	quota := s.Settings.QuotaBackendBytes
	if !ix.Alarmed(int32(pb.AlarmType_NOSPACE)) {
		return false, nil
	}
	size, _, err := s.log.Size(ctx)
	if err != nil || quota > 0 && size >= quota-min(int64(s.Settings.RequestLimit()), quota/largeRequestPart) {
		return false, err
	}
	for _, a := range ix.Alarms() {
		disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.Member, Alarm: pb.AlarmType_NOSPACE}
		if _, err := s.Data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), disarm, 0); err != nil {
			return false, err
		}
	}
	s.logger.Info("the store has space again, and its alarm is disarmed", "alarm", "NOSPACE", "size", size, "quota", quota)
	return true, nil
}
