// Package compact decides when to compact, and paces scrubbing so that clients do not notice it.
//
// A compaction is a log entry that moves the compact revision. Clients see its full effect at once, as in etcd. A scrub removes
// the entries that are no longer needed from the index and the log. The scrub runs later, in small steps, and resumes after a crash.
// See sqllog.Store.Prune.
package compact

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Target is the part of sqllog.Store that the compactor uses.
type Target interface {
	Index() *mvcc.Index
	Do(ctx context.Context, request any, size int) (any, error)
	// Prune deletes unreachable entries and returns their number. It works in small steps, and calls pause() between them.
	Prune(ctx context.Context, pause func(context.Context) error) (int, error)
}

// Mode is etcd's --auto-compaction-mode.
type Mode string

// The modes.
const (
	Periodic Mode = "periodic"
	Revision Mode = "revision"
)

// Options configures a Compactor.
type Options struct {
	Store  Target
	Logger *slog.Logger
	// Mode is etcd's --auto-compaction-mode. Period and Revisions say how much history to keep (--auto-compaction-retention).
	// The periodic mode uses Period, and the revision mode uses Revisions.
	// There are no automatic compactions if the field that the mode uses is zero.
	Mode      Mode
	Period    time.Duration
	Revisions int64
	// MinRevisions is the minimum number of recent revisions that an automatic compaction keeps.
	MinRevisions int64
	// Due, if set, reports whether the retention time of some compacted entries has ended, so that a scrub can now delete them.
	// DueEvery is the time between calls of Due. The default is one minute, which is also the maximum.
	Due      func(context.Context) bool
	DueEvery time.Duration
	// RevisionAt is for a store that may never run for a whole interval. It returns the revision that was current at a time before Run
	// was called, or 0. If it is set, Run begins with an automatic compaction.
	RevisionAt func(context.Context, time.Time) (int64, error)
}

// The compactor's intervals. The first two are the same as in etcd.
const (
	revisionEvery = 5 * time.Minute // time between compactions in Revision mode
	periodicEvery = time.Hour       // time between compactions in Periodic mode, unless Options.Period is shorter
	samples       = 10              // the current revision is recorded this many times per compaction interval
	garbageEvery  = time.Minute     // time between checks for obsolete entries that can be deleted without a compaction
	retryEvery    = 30 * time.Second
)

// A scrub writes to the disk even if it deletes little. So the compactor starts a scrub for obsolete entries only if there are at least
// manyObsolete of them, or if the last scrub is older than obsoleteWait.
// Under Kubernetes, scrubs are more frequent anyway: its compaction interval is below obsoleteWait, and each compaction starts a scrub.
const (
	manyObsolete = 1000
	obsoleteWait = 10 * time.Minute
)

// Compactor runs automatic compactions. After every compaction, including a client's, it runs a scrub, which deletes the freed entries.
type Compactor struct {
	opts  Options
	work  chan struct{}
	hurry atomic.Int32 // number of running Finish calls; while it is positive, scrub does not pause
	// hurried ends a pause that has begun before Finish was called. Its capacity is 1.
	hurried chan struct{}
}

// New returns a compactor.
func New(opts Options) *Compactor {
	c := &Compactor{opts: opts, work: make(chan struct{}, 1), hurried: make(chan struct{}, 1)}
	c.Compacted() // schedule a scrub at startup, because a crash may have interrupted the last scrub
	return c
}

// Compacted tells the compactor that a compaction has freed entries. Run then deletes them.
func (c *Compactor) Compacted() {
	wait.Nudge(c.work)
}

// Finish scrubs the freed entries now, without pauses. It implements etcd's physical compaction.
func (c *Compactor) Finish(ctx context.Context) error {
	c.hurry.Add(1)
	defer c.hurry.Add(-1)
	wait.Nudge(c.hurried)
	_, err := c.opts.Store.Prune(ctx, func(ctx context.Context) error { return ctx.Err() })
	return err
}

// Run compacts and scrubs until ctx ends.
func (c *Compactor) Run(ctx context.Context) error {
	interval := c.interval()
	seen := history{period: c.opts.Period}
	seen.add(time.Now(), c.opts.Store.Index().Rev) // the first period starts now
	ticker := time.NewTicker(max(interval/samples, time.Millisecond))
	if interval == 0 {
		ticker.Stop()
	}
	defer ticker.Stop()
	garbage := time.NewTicker(c.garbageEvery())
	defer garbage.Stop()
	retry := time.NewTimer(0)
	retry.Stop()
	if interval > 0 && c.opts.RevisionAt != nil {
		c.compact(ctx, &seen)
	}
	ticks, scrubbed := 0, time.Now()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
			seen.add(time.Now(), c.opts.Store.Index().Rev)
			ticks++
			if ticks < samples {
				continue
			}
			compacted := c.compact(ctx, &seen)
			if compacted || c.opts.Mode == Revision {
				ticks = 0
			}
			continue
		case <-garbage.C:
			if !c.needsScrub(ctx, scrubbed) {
				continue
			}
		case <-c.work:
		case <-retry.C:
		}
		scrubbed = time.Now()
		if !c.scrub(ctx) {
			retry.Reset(retryEvery)
		}
	}
}

func (c *Compactor) garbageEvery() time.Duration {
	if c.opts.DueEvery <= 0 {
		return garbageEvery
	}
	return min(c.opts.DueEvery, garbageEvery)
}

// needsScrub reports whether a scrub should run although there was no new compaction. The argument is the time of the last scrub.
func (c *Compactor) needsScrub(ctx context.Context, last time.Time) bool {
	due := c.opts.Due != nil && c.opts.Due(ctx)
	obsolete := c.opts.Store.Index().Garbage()
	return due || obsolete >= manyObsolete || obsolete > 0 && time.Since(last) >= obsoleteWait
}

// interval is the time between automatic compactions, 0 for none.
func (c *Compactor) interval() time.Duration {
	switch {
	case c.opts.Mode == Revision && c.opts.Revisions > 0:
		return revisionEvery
	case c.opts.Mode == Periodic && c.opts.Period > 0:
		return min(c.opts.Period, periodicEvery)
	}
	return 0
}

// compact runs an automatic compaction. It returns false if the compaction failed or there was nothing to compact yet. In Periodic
// mode, Run then retries at its next tick, as etcd does.
func (c *Compactor) compact(ctx context.Context, seen *history) bool {
	if ix := c.opts.Store.Index(); ix.Standby().Active() || ix.Fenced() {
		return false // the other store decides
	}
	rev := seen.before(time.Now())
	if c.opts.Mode == Revision {
		rev = c.opts.Store.Index().Rev - c.opts.Revisions
	} else if rev == 0 && c.opts.RevisionAt != nil {
		var err error
		if rev, err = c.opts.RevisionAt(ctx, time.Now().Add(-c.opts.Period)); err != nil {
			if ctx.Err() == nil {
				c.opts.Logger.Warn("automatic compaction failed", "error", err)
			}
			return false
		}
	}
	rev = min(rev, c.opts.Store.Index().Rev-c.opts.MinRevisions)
	if rev <= max(c.opts.Store.Index().Compact, 0) {
		return false
	}
	_, err := c.opts.Store.Do(ctx, &pb.CompactionRequest{Revision: rev}, 0)
	switch {
	case err == nil:
		c.opts.Logger.Info("compacted", "revision", rev, "mode", string(c.opts.Mode))
		c.Compacted()
	case ctx.Err() == nil && !errors.Is(err, mvcc.ErrCompacted):
		c.opts.Logger.Warn("automatic compaction failed", "revision", rev, "error", err)
		return false
	}
	return true
}

// scrub runs Store.Prune, and pauses between the steps so that Prune works only a quarter of the time.
// It returns false if Prune failed and must be retried.
func (c *Compactor) scrub(ctx context.Context) bool {
	start := time.Now()
	last := start
	removed, err := c.opts.Store.Prune(ctx, func(ctx context.Context) error {
		c.pause(ctx, 3*time.Since(last))
		last = time.Now()
		return ctx.Err()
	})
	if removed > 0 {
		c.opts.Logger.Info("scrubbed the log", "entries", removed, "took", time.Since(start))
	}
	if err != nil && ctx.Err() == nil {
		c.opts.Logger.Warn("scrubbing failed, trying again later", "error", err)
		return false
	}
	return true
}

// pause waits for the given time, but not while Finish runs.
func (c *Compactor) pause(ctx context.Context, d time.Duration) {
	over := time.After(d)
	for c.hurry.Load() == 0 {
		select {
		case <-c.hurried: // this may be left from a Finish that has returned
		case <-over:
			return
		case <-ctx.Done():
			return
		}
	}
}

// history records which revision was current at which time. Periodic mode uses it to choose the revision to compact at.
type history struct {
	period time.Duration
	seen   []sample
}

type sample struct {
	at  time.Time
	rev int64
}

func (h *history) add(now time.Time, rev int64) {
	h.seen = append(h.seen, sample{now, rev})
}

// before returns the revision that was current one period ago, or 0 if that is not known yet. Older samples are dropped.
func (h *history) before(now time.Time) int64 {
	i := 0
	for i < len(h.seen) && !h.seen[i].at.After(now.Add(-h.period)) {
		i++
	}
	if i == 0 {
		return 0
	}
	h.seen = h.seen[i-1:]
	return h.seen[0].rev
}
