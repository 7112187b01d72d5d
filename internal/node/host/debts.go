package host

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/process"
)

// This file implements rule H15.

const (
	// The pause between two visits to a store doubles, within these bounds.
	minVisitPause, maxVisitPause = time.Second, 2 * time.Minute
	// chargeTime is how long a visit waits for this host to become the one that writes the backup.
	chargeTime = 3 * time.Second
	visitCheck = 50 * time.Millisecond
)

// debt says that the continuous backup may lack writes at a location. Host.mu guards it.
type debt struct {
	name   string
	failed bool // an attempt has failed, so the debt is a condition
	due    time.Time
	pause  time.Duration
}

func backupBehind() condition.Condition {
	return condition.Condition{
		Name: condition.BackupBehind, Text: "the store was unloaded, and its continuous backup may lack its last writes",
		Remedy: "Mend what the host's log names as the cause. The host tries again by itself, and must keep the store's data until then",
	}
}

// findDebts is called at the start. Each store without a receipt has a debt.
func (h *Host) findDebts() (err error) {
	if h.opts.BackupContinuous == 0 {
		h.receipts, err = openReceipts(h.opts.DataDir, "")
		return err
	}
	o := &h.opts
	if h.receipts, err = openReceipts(o.DataDir, fmt.Sprintln(o.BackupDir, o.BackupS3Endpoint, o.BackupS3Bucket, o.BackupS3Prefix)); err != nil {
		return err
	}
	for name, e := range h.Listing().Stores {
		if e.Location != "" && !h.receipts.has(e.Location) {
			h.debts[e.Location] = &debt{name: name}
		}
	}
	return nil
}

// runOnCredit runs a store. That ends with a receipt or with a debt.
func (h *Host) runOnCredit(ctx context.Context, t process.Tenant, p *process.Process) error {
	if h.opts.BackupContinuous == 0 {
		return p.Run(ctx)
	}
	if err := h.receipts.withdraw(t.Location); err != nil {
		h.logger.Error("after a crash the host would not know that this store's backup is behind; check --data-dir", "store", t.Name, "error", err)
	}
	defer func() {
		paid := p.Store().StoppedBackedUp()
		if paid {
			h.receipts.issue(t.Location)
		}
		h.mu.Lock()
		defer h.mu.Unlock()
		switch d := h.debts[t.Location]; {
		case paid:
			delete(h.debts, t.Location)
		case d == nil:
			h.debts[t.Location] = &debt{name: t.Name, failed: !t.New, due: time.Now().Add(minVisitPause)}
		default:
			d.failed = true
		}
	}()
	return p.Run(ctx)
}

func (h *Host) owes(location string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.debts[location] != nil
}

// payDebts visits the stores that have a debt, one at a time, until ctx ends.
func (h *Host) payDebts(ctx context.Context) error {
	for wait.Sleep(ctx, pollInterval) {
		for t := h.beginVisit(); t != nil; t = h.beginVisit() {
			h.endVisit(ctx, t, t.awaitBackup(ctx))
		}
	}
	return nil
}

// beginVisit returns the tenant of the debt that has been due longest, or nil. It starts that tenant if needed.
func (h *Host) beginVisit() *tenant {
	h.mu.Lock()
	defer h.mu.Unlock()
	var next *debt
	stores := h.Listing().Stores
	for location, d := range h.debts {
		switch e, t := stores[d.name], h.tenants[d.name]; {
		case e == nil || e.Location != location:
			if time.Since(d.due) > maxVisitPause { // a new store needs a while to appear in the listing
				delete(h.debts, location)
			}
		case e.Held(), e.Replacing.Location != "", t != nil && t.stopping, time.Now().Before(d.due):
		case next == nil || d.due.Before(next.due):
			next = d
		}
	}
	if next == nil || h.life.Err() != nil || h.outOfDate() {
		return nil
	}
	t := h.tenants[next.name]
	if t == nil {
		t = h.startTenant(stores[next.name])
	}
	t.visited = true
	return t
}

// awaitBackup reports whether the backup has caught up with the store, or is in the hands of another host.
func (t *tenant) awaitBackup(ctx context.Context) bool {
	if t.await(ctx, t.loaded) != nil || t.server == nil {
		return false
	}
	s, began := t.process.Store(), time.Now()
	for end := s.Data.Index().End.Position; ; {
		switch covered, failing := s.BackupCovers(end); {
		case covered, failing:
			return covered
		case !s.Group.InCharge() && time.Since(began) > chargeTime:
			return true
		}
		select {
		case <-t.done:
			return false
		case <-ctx.Done():
			return false
		case <-time.After(visitCheck):
		}
	}
}

// endVisit unloads the store, unless it has clients. A store that stays loaded reports on its backup itself.
func (h *Host) endVisit(ctx context.Context, t *tenant, caughtUp bool) {
	h.mu.Lock()
	t.visited = false
	// A slow load goes on, and a later visit finds it. A condition of an active store must last long enough for an alert.
	if t.isLoaded() && (!t.entry.Serves() || len(t.process.Conditions().All()) == 0) {
		t.unloadIfIdle()
	} else if !t.stopping {
		t.idle.Reset(h.opts.IdleTime)
	}
	stopping := t.stopping
	if caughtUp && !stopping {
		delete(h.debts, t.entry.Location)
	}
	h.mu.Unlock()
	if stopping {
		_ = t.await(ctx, t.done) // otherwise the debt stays
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if d := h.debts[t.entry.Location]; d != nil {
		d.failed, d.pause = true, min(max(2*d.pause, minVisitPause), maxVisitPause)
		d.due = time.Now().Add(d.pause)
	}
}
