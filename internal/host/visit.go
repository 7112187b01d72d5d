package host

import (
	"context"
	"errors"
	"fmt"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// visit returns the loaded tenant of an active store. It does not become idle before leave is called, and no later than it would have.
func (h *Host) visit(ctx context.Context, name string) (t *tenant, leave func(), err error) {
	for t, err = h.enter(name); errors.Is(err, errUnloading); t, err = h.enter(name) {
		if err := t.await(ctx, t.done); err != nil {
			return nil, nil, err
		}
	}
	if err != nil {
		return nil, nil, err
	}
	leave = func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		t.visitors--
		if t.unwanted {
			h.unloadAfterVisit(t)
		}
	}
	if err = t.await(ctx, t.loaded); err == nil && t.server == nil {
		err = fmt.Errorf(`the store %s cannot be loaded: see "keelson store show %[1]s"`, name)
	}
	if err != nil {
		leave()
		return nil, nil, err
	}
	return t, leave, nil
}

// unloadAfterVisit unloads a store that nobody needs any more. A slow load goes on until its idle time is over, so that a later visit finds
// it finished. The caller holds h.mu.
func (h *Host) unloadAfterVisit(t *tenant) {
	if t.isLoaded() {
		t.unloadIfIdle()
	} else if !t.stopping {
		t.idle.Reset(h.settings.idleTime)
	}
}

// enter counts a visitor of a store, and starts its tenant if needed.
func (h *Host) enter(name string) (*tenant, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	e, t := h.Listing().Stores[name], h.tenants[name]
	switch {
	case e == nil || !e.Serves():
		return nil, fmt.Errorf(`the store %s accepts no clients: see "keelson store show %[1]s"`, name)
	case h.life.Err() != nil || h.outOfDate():
		return nil, errors.New("the host is stopping, or cannot read its catalog")
	case t == nil:
		t = h.startTenant(e)
		t.unwanted = true
	case t.stopping:
		return t, errUnloading
	}
	t.visitors++
	return t, nil
}

// visitFor is like visit, with the errors of an administrator's call.
func (h *Host) visitFor(ctx context.Context, name string) (t *tenant, leave func(), err error) {
	if _, err := h.service.Show(ctx, &adminpb.StoreRequest{Name: name}); err != nil {
		return nil, nil, err
	}
	if t, leave, err = h.visit(ctx, name); err != nil {
		return nil, nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return t, leave, nil
}

// expectMore gives a visited store its idle time, so that the next call need not load it again.
func (h *Host) expectMore(t *tenant) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(t.conns) == 0 && !t.stopping {
		t.unwanted = false
		t.idle.Reset(h.settings.idleTime)
	}
}

// asRoot runs a client of a loaded store within this process.
func (t *tenant) asRoot(ctx context.Context, client func(context.Context, *grpc.ClientConn) error) error {
	conn, err := grpc.NewClient("passthrough:///store", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return t.server.Dial(ctx) }))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, end := t.hosted.Store().LendRoot(ctx)
	defer end()
	return client(ctx, conn)
}

func (h *Host) isStopping(t *tenant) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return t.stopping
}
