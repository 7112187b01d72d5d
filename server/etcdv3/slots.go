package etcdv3

import "context"

const (
	// maxFairSnapshots replaces maxSnapshots with Shared.Share.
	maxFairSnapshots = 2
	// maxFairCost is the highest cost of a hash that is checked with Shared.Share, unless Options.BcryptCost is higher. A client may
	// supply the hash of a password itself. At bcrypt's highest cost, checking it takes days, and cannot be interrupted.
	maxFairCost = 12
)

// slots is one server's access to a semaphore that it shares with others. A call first takes one of the server's own places, and only
// then waits for the shared semaphore. Waiters are served in order. So the servers take turns, however many calls each has.
type slots struct{ own, shared chan struct{} }

func halfOf(shared chan struct{}) *slots {
	return &slots{own: make(chan struct{}, max(cap(shared)/2, 1)), shared: shared}
}

// within calls fn while it holds a place in each semaphore. It takes the places in order.
func within(ctx context.Context, fn func(), semaphores ...chan struct{}) error {
	for _, queue := range semaphores {
		select {
		case queue <- struct{}{}:
			defer func() { <-queue }()
		case <-ctx.Done():
			return grpcError(ctx.Err())
		}
	}
	fn()
	return nil
}
