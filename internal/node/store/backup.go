package store

import (
	"context"
	"math"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/past/archive/ship"
	"github.com/keelson-io/keelson/internal/past/audit"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// While a backup stands still, a store keeps superseded keys and values for it. They are firm up to 1/firmPart of the quota or the disk.
	firmPart = 20
	// maxKeptForBackup limits them in a store without a quota.
	maxKeptForBackup = 2 << 30
)

// continuous is the continuous backup of a store.
type continuous struct {
	*ship.Shipper
	store   *Store
	auditor *audit.Auditor // set by start
	// keptBefore is the size of the retained entries when the limit moved to limitAt. Only the scrubber uses the two.
	keptBefore, limitAt int64
	// launched is closed when the store may be written to.
	launched chan struct{}
	// complete is set at the stop, if the backup has all that this server has acknowledged.
	complete bool
}

func (s *Store) newContinuous() *continuous {
	return &continuous{Shipper: ship.New(*s.opts.Continuous, s.logger), store: s, launched: make(chan struct{})}
}

func (c *continuous) attach() {
	s := c.store
	source := ship.Source{Store: s.Data, Log: s.log, InCharge: s.Group.InCharge, Tenure: s.tenure, Corrupt: s.corrupt}
	asked := s.Guard.AddBackup(c.recall)
	source.Compare, source.Vanished = asked.Ask, asked.Forget
	source.Ranked = func() int64 { return c.auditor.Ranked() }
	if r := s.opts.Relaxed; r != nil {
		source.Store = durableStore{s.Data}
		source.Delay = r.Interval
		source.Hidden = func() (*mvcc.Index, time.Time) {
			d := s.Data.Durability()
			return d.Index, d.Until
		}
	}
	c.Attach(source)
}

// observe is an sqllog.Observer. Under Raft only the leader appends.
func (c *continuous) observe(u sqllog.Update) {
	if u.Kind == sqllog.Appended && c.store.raft != nil {
		c.Led()
	}
}

// limit implements sqllog.Options.Backup. The quota and the disk limit what is kept for the backup.
func (c *continuous) limit() (position int64, firm bool) {
	position, firm = c.Limit()
	kept := c.store.Data.RetentionStats().Bytes
	quota := c.store.Limits.QuotaBytes
	if position != c.limitAt || kept < c.keptBefore {
		c.keptBefore = kept
		c.limitAt = position
	}
	if quota <= 0 && kept-c.keptBefore > maxKeptForBackup {
		c.Overruled()
		return math.MaxInt64, false
	}
	if disk := c.store.diskBytes.Load(); disk > 0 {
		quota = min(quota, disk)
	}
	return position, firm && kept-c.keptBefore <= quota/firmPart
}

// start runs the backup in the background, from when the store is launched. The result uploads the rest, and waits for that.
func (c *continuous) start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	c.auditor = audit.Continuous(c.store.auditOptions(), c.Shipper)
	go func() {
		defer close(done)
		defer contain.Catch(ctx)
		select {
		case <-c.launched:
		case <-ctx.Done():
		}
		select {
		case <-c.launched: // also if the store has stopped at once
			defer c.auditor.Start(ctx)()
			c.Run(ctx)
			if c.store.opts.Hosted {
				last, cancel := context.WithTimeout(context.WithoutCancel(ctx), StopTime)
				defer cancel()
				c.auditor.Finish(last)
			}
		default:
		}
	}()
	return func() {
		end := c.store.Data.Index().End.Position
		cancel()
		<-done
		c.complete = end > 0 && c.Covers(end)
	}
}

// BackupCovers reports whether the continuous backup is known to reach a position, and whether its last upload has failed.
// Options.Continuous must be set.
func (s *Store) BackupCovers(position int64) (covered, failing bool) {
	_, failing = s.backup.Progress()
	return s.backup.Covers(position), failing
}

// StoppedBackedUp reports whether the continuous backup had all acknowledged writes when Run returned.
func (s *Store) StoppedBackedUp() bool { return s.backup != nil && s.backup.complete }
