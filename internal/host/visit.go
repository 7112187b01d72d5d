package host

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/catalog"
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

// The code below notices when the cause of an unloaded store's condition has gone.

const (
	// recheckInterval is the time between two visits to a store with a finding, unless its entry changes.
	recheckInterval = 5 * time.Minute
	// parallelChecks is how many stores are checked at a time for an administrator.
	parallelChecks = 4
)

// recheckFindings visits the unloaded stores that have a finding, one at a time, until ctx ends.
func (h *Host) recheckFindings(ctx context.Context) error {
	var roundBegan time.Time
	for seen := new(catalog.Listing); wait.Sleep(ctx, pollInterval); {
		if h.outOfDate() {
			roundBegan = time.Time{} // the stores that fail meanwhile are due when the database is back
			continue
		}
		listing, round := h.Listing(), time.Since(roundBegan) > recheckInterval
		if round {
			roundBegan = time.Now()
		} else if listing == seen {
			continue
		}
		h.findings.prune(h.Listing)
		for name, e := range listing.Stores {
			if (round || seen.Stores[name] != e) && !h.findings.of(e.Location).empty() {
				h.recheck(ctx, name)
			}
		}
		seen = listing
	}
	return nil
}

// Check implements admin.Host. The stores with a finding come first, because the others check themselves.
func (h *Host) Check(ctx context.Context) {
	var troubled, others []string
	h.mu.Lock()
	for name, e := range h.Listing().Stores {
		if !h.findings.of(e.Location).empty() {
			troubled = append(troubled, name)
		} else if h.tenants[name] != nil {
			others = append(others, name)
		}
	}
	h.mu.Unlock()
	done := make(chan struct{})
	go func() {
		defer close(done)
		var g errgroup.Group
		g.SetLimit(parallelChecks)
		for _, name := range append(troubled, others...) {
			if ctx.Err() == nil {
				g.Go(func() error { h.recheck(h.life, name); return nil }) // a slow load goes on, so that the next call has its result
			}
		}
		_ = g.Wait() // has no error
	}()
	h.own.checks.Refresh(ctx)
	select {
	case <-done:
	case <-ctx.Done():
	}
}

// recheck makes a store look for its conditions.
func (h *Host) recheck(ctx context.Context, name string) {
	ctx, cancel := context.WithTimeout(ctx, loadPatience)
	defer cancel()
	t, leave, err := h.visit(ctx, name)
	if err != nil {
		return // a failed load is a finding
	}
	defer leave()
	if t.watch.check(ctx) {
		t.watch.audit(ctx)
		for t.hosted.Healing() && !t.hosted.Backups().Failing() && wait.Sleep(ctx, visitCheck) {
		}
		t.watch.conditions() // updates the finding
	}
}
