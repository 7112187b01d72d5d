package cluster

import "context"

// isClosed reports whether ch is closed. It must be used only for channels that never carry a value.
func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// A signal wakes a loop. Its capacity must be 1.
type signal chan struct{}

func (s signal) send() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// A lock is a mutex for which a context can end the wait. Its capacity must be 1.
type lock chan struct{}

// with calls fn while it holds the lock.
func (l lock) with(ctx context.Context, fn func() error) error {
	select {
	case l <- struct{}{}:
		defer func() { <-l }()
		return fn()
	case <-ctx.Done():
		return ctx.Err()
	}
}
