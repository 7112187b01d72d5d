package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"
	"time"
)

const (
	// DefaultStall is how long an operation on a target may make no progress before it is aborted.
	DefaultStall = 5 * time.Minute
	// minRate is the lowest allowed average transfer rate, in bytes per second. Without it, a very slow transfer would never end.
	minRate = 64 << 10
	// watchEvery is the interval between progress checks.
	watchEvery = time.Second
)

// watchdog detects an operation that hangs or is too slow.
type watchdog struct {
	stall time.Duration
	began time.Time
	at    atomic.Int64 // time of the last progress, in nanoseconds since the watchdog was created
	until atomic.Int64 // deadline, in nanoseconds since the watchdog was created
}

func newWatchdog(stall time.Duration) *watchdog {
	p := &watchdog{stall: stall, began: time.Now()}
	p.start()
	return p
}

// start begins an operation of unknown size, without a deadline.
func (p *watchdog) start() {
	p.until.Store(math.MaxInt64)
	p.beat()
}

// beat records progress.
func (p *watchdog) beat() { p.at.Store(int64(time.Since(p.began))) }

// suspend turns off stall detection until p.beat is called. Call suspend before work that does not involve the target.
func (p *watchdog) suspend() { p.at.Store(math.MaxInt64) }

// allow records progress, and grants the time for size bytes on top. Call it before a step that cannot report its progress.
func (p *watchdog) allow(size int64) {
	p.at.Store(int64(time.Since(p.began)) + int64(float64(size)/minRate*float64(time.Second)))
}

// expect sets the deadline for a transfer of size bytes.
func (p *watchdog) expect(size int64) {
	p.beat()
	p.until.Store(p.at.Load() + int64(p.stall) + int64(float64(size)/minRate*float64(time.Second)))
}

// err returns ErrStalled if the operation should be aborted.
func (p *watchdog) err() error {
	now := time.Since(p.began)
	if stalled := now - time.Duration(p.at.Load()); stalled > p.stall {
		return fmt.Errorf("%w: no progress for %v", ErrStalled, stalled.Round(time.Second))
	}
	if int64(now) > p.until.Load() {
		return errTooSlow
	}
	return nil
}

// watched runs the callback with a new watchdog. It cancels the callback's context if the work hangs or is too slow.
func watched(ctx context.Context, stall time.Duration, do func(context.Context, *watchdog) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	p := newWatchdog(stall)
	go func() {
		ticker := time.NewTicker(watchEvery)
		defer ticker.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
				if err := p.err(); err != nil {
					cancel(err)
				}
			}
		}
	}()
	return cause(ctx, do(ctx, p))
}

// MakeWatched calls Sweep and Make, and aborts them if they hang. It does not call m.Progress.
// The argument stall is the longest allowed time without progress. 0 means DefaultStall.
func (m *Maker) MakeWatched(ctx context.Context, s *Snapshot, stall time.Duration) (made *Made, err error) {
	err = watched(ctx, cmp.Or(stall, DefaultStall), func(ctx context.Context, p *watchdog) (err error) {
		w := *m
		w.Progress = p.beat
		sweepErr := w.Sweep(ctx)
		p.expect(2 * s.Size)
		if made, err = w.Make(ctx, s); err != nil {
			return errors.Join(err, sweepErr)
		}
		made.Left = errors.Join(sweepErr, made.Left)
		return nil
	})
	return made, err
}
