package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Postgres may lose acknowledged writes in a failover. A loaded store notices that itself, but an unloaded one would come back with the
// older data, and give out the same revisions again. So the host remembers what it has served, compares that with the database, and holds
// a store that has lost writes until an operator decides.

// servedState is what this host has served from a location that it has unloaded since.
type servedState struct {
	name string
	seen loss.Seen
	// epoch is the catalog's epoch in which the location was last found to have that state.
	epoch string
	// lost is the revision of a loss that the catalog must still be told of, or 0.
	lost int64
}

// remember is called when a tenant has diverged or ended with err. The caller holds h.mu.
func (h *Host) remember(t *tenant, err error) {
	m := h.lastServed[t.entry.Location]
	m.name = t.entry.Name
	if t.hosted != nil {
		data := t.hosted.Store().Data
		m.seen = loss.SeenIn(data.Index())
		m.epoch = t.epoch
		err = errors.Join(err, data.Failure())
	}
	if marked, ok := errors.AsType[*loss.Error](err); ok {
		m.lost = marked.Revision
	} else if t.diverged != nil {
		m.epoch = "" // compare again: the loss may be settled
	}
	h.lastServed[t.entry.Location] = m
}

// lastWordTime is how long a stopping host looks for a loss that it has not noticed yet. Its knowledge ends with it.
const lastWordTime = 2 * time.Second

// watchForLostWrites compares the unloaded stores with what this host has served whenever the database may have gone back, until ctx ends.
func (h *Host) watchForLostWrites(ctx context.Context) error {
	var reasons logging.Reminder
	for wait.Sleep(ctx, pollInterval) {
		if err := h.compareAll(ctx); err != nil && ctx.Err() == nil && reasons.Due(err.Error()) {
			h.logger.Warn("some stores cannot be checked for lost writes; trying again", "error", err)
		}
	}
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastWordTime)
	defer cancel()
	if h.readCatalog(last) == nil {
		h.conditions()         // for the log
		_ = h.compareAll(last) // the database may be away, and the host must stop
	}
	return nil
}

// compareAll compares the doubtful memories. It returns the error of one store, the same as long as that fails.
func (h *Host) compareAll(ctx context.Context) (first error) {
	epoch := h.catalog.Epoch()
	due := h.dueForComparison(epoch)
	for _, location := range slices.Sorted(maps.Keys(due)) {
		m := due[location]
		if err := contain.Call(ctx, func() error { return h.compare(ctx, location, m) }); err != nil {
			first = cmp.Or(first, fmt.Errorf("the store %s: %w", m.name, err))
			continue
		}
		h.mu.Lock()
		// The store may have run during the comparison. Its newer state must then be compared anew.
		if h.lastServed[location] == m {
			m.epoch = epoch
			m.lost = 0
			h.lastServed[location] = m
		}
		h.mu.Unlock()
	}
	return first
}

// dueForComparison returns the states that must be compared. It forgets those of the locations that their stores have left.
func (h *Host) dueForComparison(epoch string) map[string]servedState {
	h.mu.Lock()
	defer h.mu.Unlock()
	stores := h.Listing().Stores
	due := map[string]servedState{}
	for location, m := range h.lastServed {
		switch e, t := stores[m.name], h.tenants[m.name]; {
		case e != nil && e.LostLocation() == location:
			// The catalog has lost the restore that led here. So all that was served from this location is lost too.
			if m.seen.Revision > e.Lost {
				m.lost = m.seen.Revision
				h.lastServed[location] = m
				due[location] = m
			}
		case e == nil || e.Location != location:
			delete(h.lastServed, location)
		case t != nil && t.diverged == nil: // a loaded store watches its log itself
		case m.lost > 0 || m.epoch != epoch:
			due[location] = m
		}
	}
	return due
}

// compare marks a location that lacks what this host has served, and holds its store.
func (h *Host) compare(ctx context.Context, location string, m servedState) (err error) {
	if m.lost == 0 && h.database != nil {
		m.lost, err = h.hosting.MarkLostWrites(ctx, server.Tenant{Name: m.name, Location: location, Seen: m.seen})
		if errors.Is(err, fs.ErrNotExist) {
			// A dump may be on its way in. So only the catalog can tell that the data are gone for good.
			if e := h.Listing().Stores[m.name]; e != nil && e.WentBack != nil {
				m.lost = m.seen.Revision
				err = nil
			}
		}
	}
	if m.lost == 0 || err != nil {
		return err
	}
	return h.service.NoteLoss(ctx, m.name, location, m.lost)
}

// Listing implements admin.Host.
func (h *Host) Listing() *catalog.Listing { return h.rules.Load().listing }

// Raise implements admin.Host. The new revision is above all that clients may have seen, so that they list again, and no cache keeps a lost
// write.
func (h *Host) Raise(ctx context.Context, s *catalog.Entry) (int64, error) {
	t := tenantOf(s)
	seen := h.lostRevision(ctx, s)
	if h.database != nil {
		a, err := h.hosting.Accept(ctx, t, seen)
		return a.Revision, err
	}
	if _, err := os.Stat(datadir.Database.In(h.hosting.DataDir(t))); err != nil || seen == 0 {
		return 0, err
	}
	// A store in a directory has a Raft log, so it must run to take a write.
	running, stop := context.WithCancel(ctx)
	defer stop()
	revision := int64(0)
	failed := errors.New("the store has stopped")
	raise := func(p *server.HostedStore) {
		defer stop()
		data := p.Store().Data
		kept := data.Index().Rev
		revision = lineage.FirstRevision(lineage.CauseRestored, max(kept, seen), h.hosting.Now())
		_, failed = data.Do(sqllog.WithCaller(running, mvcc.ServerItself), &mvcc.Bump{By: revision - kept}, 0)
	}
	if err := h.serve(running, t, events{ready: raise, diverged: func(error) {}, panicked: stop}); err != nil || failed != nil {
		return 0, fmt.Errorf("raise the revision: %w", errors.Join(err, failed))
	}
	return revision, nil
}

// lostRevision returns the highest revision that clients may have seen in data which a store has lost, or 0.
func (h *Host) lostRevision(ctx context.Context, s *catalog.Entry) int64 {
	location := s.LostLocation()
	if location == "" {
		return s.Lost
	}
	// The lost restore had raised the revision at least as far as one without a clock, and the hosts that have served it may be gone.
	var kept int64
	t := tenantOf(s)
	if ix, err := h.hosting.Index(ctx, t); err == nil {
		kept = ix.Rev
	}
	revision := max(s.Lost, lineage.FirstRevision(lineage.CauseRestored, kept, time.Time{}))
	t.Location = location
	if ix, err := h.hosting.Index(ctx, t); err == nil {
		revision = max(revision, ix.Rev)
	}
	return revision
}
