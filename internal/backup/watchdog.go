package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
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

const (
	// objectStall is how long a call for objects may make no progress before it fails. There is no lowest rate.
	objectStall = time.Minute
	// maxCalls limits the calls for objects that run at a time. Further calls wait. A call that hangs in the kernel keeps its
	// thread, so without a limit the threads would pile up.
	maxCalls = 64
)

// calls has a token for each call for objects that is running.
type calls chan struct{}

// guarded runs do in a goroutine, and returns its result. It returns earlier if ctx ends or do makes no progress, even if do
// ignores its context, as a file system does. So do may outlive the call, and must hand over its results only by returning them.
func guarded[T any](ctx context.Context, running calls, do func(context.Context, *watchdog) (T, error)) (T, error) {
	return guardedFor(ctx, objectStall, running, do)
}

// guardedFor is like guarded, with another limit for the time without progress.
func guardedFor[T any](ctx context.Context, stall time.Duration, running calls, do func(context.Context, *watchdog) (T, error)) (value T, err error) {
	type result struct {
		value T
		err   error
	}
	err = watched(ctx, stall, func(ctx context.Context, p *watchdog) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		select {
		case running <- struct{}{}:
			p.beat()
		case <-ctx.Done():
			return ctx.Err()
		}
		done := make(chan result, 1)
		go func() {
			var r result
			r.err = contain.Call(ctx, func() (err error) {
				r.value, err = do(ctx, p)
				return err
			})
			<-running
			done <- r
		}()
		var r result
		select {
		case r = <-done:
		case <-ctx.Done():
			select {
			case r = <-done:
			case <-time.After(grace):
				return ctx.Err()
			}
		}
		value = r.value
		return r.err
	})
	return value, err
}

// checkName refuses a name that would lead out of the directory or the bucket's folder.
func checkName(name string) error {
	if !fs.ValidPath(name) || name == "." {
		return fmt.Errorf("%q is not a name for an object", name)
	}
	return nil
}

func checkRange(name string, offset, length int64) error {
	if offset < 0 || length < 0 {
		return fmt.Errorf("cannot read %d bytes at offset %d", length, offset)
	}
	return checkName(name)
}

// objectError adds the operation and the object's location to err, unless err is nil.
func objectError(op string, in fmt.Stringer, name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s %s%s: %w", op, in, name, err)
}

// listing maps the names of objects to their sizes.
type listing map[string]int64

// collect is the function begin of a scan that fills l.
func (l listing) collect() Visitor {
	clear(l)
	return func(name string, size int64) string {
		l[name] = size
		return ""
	}
}

// each calls fn for each object, in the order of the names.
func (l listing) each(fn func(name string, size int64)) {
	for _, name := range slices.Sorted(maps.Keys(l)) {
		fn(name, l[name])
	}
}
