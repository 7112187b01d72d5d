package datastore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	// inUseTimeout is how long a starting server waits for the previous server to release a directory or port. The value is the time that
	// Kubernetes gives a pod to stop by default.
	inUseTimeout = 30 * time.Second
	inUseRetry   = 100 * time.Millisecond
)

// AwaitUnused runs the callback. If the callback fails because another process holds a resource, AwaitUnused retries for up to 30 seconds.
// It returns at once on any other result, or if ctx ends. The string argument names the resource in messages.
func AwaitUnused(ctx context.Context, logger *slog.Logger, what string, try func() error) error {
	var p Patience
	for {
		err := try()
		if err == nil {
			return nil
		}
		if err = p.Retry(ctx, logger, what, err); err != nil {
			return err
		}
	}
}

// Patience is the state of AwaitUnused, for a caller with a loop of its own.
type Patience struct{ since time.Time }

// Retry takes the error of an attempt. It returns nil, after a pause, if the caller should try again.
func (p *Patience) Retry(ctx context.Context, logger *slog.Logger, what string, err error) error {
	switch {
	case !inUse(err):
		return err
	case p.since.IsZero():
		p.since = time.Now()
		logger.Warn("another process uses "+what+": waiting for it to stop", "at-most", inUseTimeout, "error", err)
	case time.Since(p.since) >= inUseTimeout:
		return fmt.Errorf("%s is still in use after %v: %w", what, inUseTimeout, err)
	}
	wait.Sleep(ctx, inUseRetry)
	return ctx.Err()
}

func inUse(err error) bool {
	return errors.Is(err, drivers.ErrLocked) || errors.Is(err, etcdfile.ErrInUse) || errors.Is(err, syscall.EADDRINUSE)
}

// LockDir locks a directory until the result is closed or the process ends.
// If the file system has no locks, LockDir logs a warning.
func LockDir(dir string, logger *slog.Logger) (io.Closer, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return nil, errors.Join(fmt.Errorf("%w: stop the server that uses %s, or choose another directory", drivers.ErrLocked, dir), f.Close())
	}
	if err != nil {
		logger.Warn("the data directory could not be locked; no other server may use it", "dir", dir, "error", err)
	}
	return disk.Locked{File: f}, nil
}
