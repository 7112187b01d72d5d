package host

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/node/process"
)

// stopAfterPanicTime is how long a store may take to stop after a panic. The panic may have left a lock held, so it may never stop.
const stopAfterPanicTime = 10 * time.Second

// events tells what happens to a store that runs. All fields are required.
type events struct {
	// ready is called once the store takes connections.
	ready    func(*process.HostedStore)
	diverged func(error)
	// panicked must end the context of serve. Any goroutine of the store may call it.
	panicked func()
}

// serve runs a store until ctx ends or the store fails. A panic in one of its goroutines ends only this store, and not the host.
func (h *Host) serve(ctx context.Context, t process.Tenant, on events) error {
	select {
	case h.loading <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	// A store counts as loading until it is ready. One that is locked, hangs or is huge goes on without its place after a while.
	loaded := sync.OnceFunc(func() { <-h.loading })
	defer loaded()
	defer time.AfterFunc(loadTurn, loaded).Stop()

	panics := make(chan error, 1)
	ctx = contain.With(ctx, func(err error) {
		select {
		case panics <- err:
		default:
		}
		on.panicked()
		if p, ok := errors.AsType[*contain.Panic](err); ok {
			h.logger.Error("a store has panicked, which is a bug of Keelson", "store", t.Name, "error", err, "stack", string(p.Stack))
		}
	})
	opened := make(chan *process.HostedStore, 1)
	ended := make(chan error, 1)
	go func() { ended <- contain.Call(ctx, func() error { return h.loadAndRun(ctx, t, opened) }) }()
	var p *process.HostedStore
	var ready <-chan struct{}
	var diverged <-chan error
	for {
		select {
		case p = <-opened:
			ready = p.Store().Ready()
			diverged = p.Store().Diverged()
		case <-ready:
			ready = nil
			loaded()
			if !t.New && !t.Dormant {
				h.disarmIfRoom(ctx, t.Name, p)
			}
			on.ready(p)
		case why := <-diverged:
			on.diverged(why)
		case cause := <-panics:
			select {
			case <-ended:
				return cause
			case <-time.After(stopAfterPanicTime):
				return fmt.Errorf("%w. The store has not stopped since. If its files stay locked, restart the host", cause)
			}
		case err := <-ended:
			select {
			case err = <-panics:
			default:
			}
			return err
		}
	}
}

func (h *Host) loadAndRun(ctx context.Context, t process.Tenant, opened chan<- *process.HostedStore) (err error) {
	t.Logger = rateLimited(h.logger)
	if h.database != nil && !t.New {
		t.Intercept = append(t.Intercept, fence{h, t.Name, t.Location}.intercept)
	}
	t.Intercept = append(t.Intercept, h.ownAddresses(t.Name), h.forCustomer(t.Name))
	p, err := h.hosting.Open(ctx, t)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.Close()) }()
	opened <- p
	return h.runTrackingBackup(ctx, t, p)
}
