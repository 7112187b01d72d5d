package host

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/catalog"
)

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
		for !t.watch.settled() && !t.hosted.Backups().Failing() && wait.Sleep(ctx, visitCheck) {
		}
	}
}
