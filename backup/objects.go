package backup

import (
	"context"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
)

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
