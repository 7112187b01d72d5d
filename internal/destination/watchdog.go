package destination

import (
	"context"
	"errors"
	"fmt"
	"io"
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
	// MinRate is the lowest allowed average transfer rate, in bytes per second. Without it, a very slow transfer would never end.
	MinRate = 64 << 10
	// WatchEvery is the interval between progress checks.
	WatchEvery = time.Second
	// Grace is how long to wait for a cancelled operation to return.
	Grace = 2 * time.Second
)

// Watchdog detects an operation on a target that hangs or is too slow. Its methods are safe for concurrent use.
type Watchdog struct {
	stall time.Duration
	began time.Time
	at    atomic.Int64 // time of the last progress, in nanoseconds since the watchdog was created
	until atomic.Int64 // deadline, in nanoseconds since the watchdog was created
}

// NewWatchdog returns a started Watchdog. An operation may make no progress for as long as stall.
func NewWatchdog(stall time.Duration) *Watchdog {
	p := &Watchdog{stall: stall, began: time.Now()}
	p.Start()
	return p
}

// Start begins an operation of unknown size, without a deadline.
func (p *Watchdog) Start() {
	p.until.Store(math.MaxInt64)
	p.Beat()
}

// Beat records progress.
func (p *Watchdog) Beat() { p.at.Store(int64(time.Since(p.began))) }

// Suspend turns off stall detection until Beat is called. Call Suspend before work that does not involve the target.
func (p *Watchdog) Suspend() { p.at.Store(math.MaxInt64) }

// allow records progress, and grants the time for size bytes on top. Call it before a step that cannot report its progress.
func (p *Watchdog) allow(size int64) {
	p.at.Store(int64(time.Since(p.began)) + int64(float64(size)/MinRate*float64(time.Second)))
}

// Expect sets the deadline for a transfer of size bytes.
func (p *Watchdog) Expect(size int64) {
	p.Beat()
	p.until.Store(p.at.Load() + int64(p.stall) + int64(float64(size)/MinRate*float64(time.Second)))
}

// Err returns ErrStalled if the operation should be aborted.
func (p *Watchdog) Err() error {
	now := time.Since(p.began)
	if stalled := now - time.Duration(p.at.Load()); stalled > p.stall {
		return fmt.Errorf("%w: no progress for %v", ErrStalled, stalled.Round(time.Second))
	}
	if int64(now) > p.until.Load() {
		return errTooSlow
	}
	return nil
}

// Watched runs the callback with a new watchdog. It cancels the callback's context if the work hangs or is too slow.
func Watched(ctx context.Context, stall time.Duration, do func(context.Context, *Watchdog) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	p := NewWatchdog(stall)
	go func() {
		ticker := time.NewTicker(WatchEvery)
		defer ticker.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
				if err := p.Err(); err != nil {
					cancel(err)
				}
			}
		}
	}()
	return Cause(ctx, do(ctx, p))
}

// Cause returns the reason why ctx ended, if ctx has ended and err is not nil. Otherwise it returns err.
func Cause(ctx context.Context, err error) error {
	if ctx.Err() != nil && err != nil {
		return context.Cause(ctx)
	}
	return err
}

// ProgressReader returns a reader that reports the progress of r to a function such as [Watchdog.Beat].
func ProgressReader(r io.Reader, progress func()) io.Reader { return progressReader{r, progress} }

// progressReader calls progress after each read that returns data.
type progressReader struct {
	from     io.Reader
	progress func()
}

func (r progressReader) Read(b []byte) (int, error) {
	n, err := r.from.Read(b)
	if n > 0 {
		r.progress()
	}
	return n, err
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
func guarded[T any](ctx context.Context, running calls, do func(context.Context, *Watchdog) (T, error)) (T, error) {
	return guardedFor(ctx, objectStall, running, do)
}

// guardedFor is like guarded, with another limit for the time without progress.
func guardedFor[T any](ctx context.Context, stall time.Duration, running calls, do func(context.Context, *Watchdog) (T, error)) (value T, err error) {
	type result struct {
		value T
		err   error
	}
	err = Watched(ctx, stall, func(ctx context.Context, p *Watchdog) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		select {
		case running <- struct{}{}:
			p.Beat()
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
			case <-time.After(Grace):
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
	if err == nil || errors.As(err, new(*NotMountedError)) { // that error has nothing to do with the object
		return err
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
