package host

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/catalog"
)

const (
	// pollInterval is how often a host reads the catalog and the files of the authorities.
	pollInterval = 500 * time.Millisecond
	pollTimeout  = 10 * time.Second
	// unloadPatience is how long a change waits for a store whose connections are closed. One store must not hold up all commands.
	unloadPatience = 15 * time.Second
	sweepInterval  = 5 * time.Minute
)

// follow takes up the changes of the catalog and of the authorities, until ctx ends.
func (h *Host) follow(ctx context.Context) error {
	var reasons logging.Reminder
	warn := func(text string, err error) {
		if err != nil && ctx.Err() == nil && reasons.Due(err.Error()) {
			h.logger.Warn(text, "error", err)
		}
	}
	for wait.Sleep(ctx, pollInterval) {
		warn("the CA files cannot be used; the earlier ones stay in use", h.rereadTrust())
		warn("the catalog cannot be read; soon no new connection is admitted", h.readCatalog(ctx))
	}
	return nil
}

func (h *Host) rereadTrust() error {
	h.applying.Lock()
	defer h.applying.Unlock()
	next, err := h.trust.reread(h.settings.trust)
	if err == nil && next != h.trust {
		h.trust = next
		h.logger.Info("the CA files have changed")
	}
	return err
}

func (h *Host) readCatalog(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	began := time.Now()
	listing, err := h.catalog.Read(ctx, h.applied())
	if !errors.Is(ctx.Err(), context.Canceled) {
		h.own.catalogErr.Store(&err)
	}
	if err != nil {
		return fmt.Errorf("read the catalog: %w", err)
	}
	h.install(listing)
	h.readAt.Store(&began)
	return nil
}

// outOfDate reports whether the other hosts may have stopped waiting for this one. It must then admit no connection, because
// a store may have been suspended or restored without its knowledge.
func (h *Host) outOfDate() bool {
	return h.database != nil && time.Since(*h.readAt.Load()) > catalog.HostTTL
}

// ending is a tenant that a version of the catalog has told to stop.
type ending struct {
	*tenant
	version  int64
	deadline time.Time
}

// applied returns the version up to which this host has carried all changes out.
func (h *Host) applied() int64 {
	h.applying.Lock()
	defer h.applying.Unlock()
	h.ending = slices.DeleteFunc(h.ending, func(e ending) bool {
		if wait.Closed(e.done) {
			return true
		}
		if time.Now().Before(e.deadline) {
			return false
		}
		h.logger.Error("the store has no connections any more, but has not stopped", "store", e.entry.Name)
		return true
	})
	switch r := h.rules.Load(); {
	case len(h.ending) > 0:
		return h.ending[0].version - 1
	case r != nil:
		return r.listing.Version
	}
	return 0
}

// appliedCheck is how often Apply checks whether its listing is in effect.
const appliedCheck = 10 * time.Millisecond

// Apply implements admin.Host.
func (h *Host) Apply(ctx context.Context, listing *catalog.Listing) error {
	h.install(listing)
	for h.applied() < listing.Version {
		if !wait.Sleep(ctx, appliedCheck) {
			return ctx.Err()
		}
	}
	return nil
}

// install puts a listing into effect. It closes the connections that the listing would not admit, so that a client whose access was
// withdrawn cannot keep using an open one. It does not wait for the stores that it stops. An older listing changes nothing.
func (h *Host) install(listing *catalog.Listing) {
	h.applying.Lock()
	defer h.applying.Unlock()
	old := h.rules.Load()
	var previous *catalog.Router
	if old != nil {
		if listing.Version <= old.listing.Version {
			listing = old.listing
		}
		if listing == old.listing && h.trust == old.trust {
			return
		}
		previous = old.router
	}
	next := &rules{listing: listing, trust: h.trust, router: catalog.NewRouter(listing, h.trust.Trust, previous)}
	stopping, doubtful := h.switchRules(old, next)
	for c, t := range doubtful {
		if !next.stillLeads(c, t) {
			c.hangUp()
		}
	}
	for _, t := range stopping {
		h.ending = append(h.ending, ending{t, listing.Version, time.Now().Add(unloadPatience)})
	}
}

// stillLeads reports whether the rules lead an open connection to the same store as before. t is nil for an administrator's connection.
func (r *rules) stillLeads(c *connection, t *tenant) bool {
	route, err := r.routeAt(c.state, c.since) // an open connection outlives its certificate, as in etcd
	switch {
	case err != nil:
		return false
	case t == nil:
		return route.Store == nil
	}
	return route.Store != nil && route.Store.ID == t.entry.ID
}

// switchRules installs new rules. It returns the tenants that must end, and the connections that the new rules may refuse.
func (h *Host) switchRules(old, next *rules) (stopping []*tenant, doubtful map[*connection]*tenant) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.rules.Store(next)
	if old == nil {
		return nil, nil
	}
	changed := func(name string) bool { return old.listing.Stores[name] != next.listing.Stores[name] }
	maps.DeleteFunc(h.failures, func(name string, _ *failure) bool { return changed(name) })
	doubtful = map[*connection]*tenant{}
	doubt := func(conns map[*connection]struct{}, t *tenant) {
		for c := range conns {
			doubtful[c] = t
		}
	}
	if old.trust != next.trust {
		doubt(h.adminConns, nil)
	}
	for name, t := range h.tenants {
		was, now := old.listing.Stores[name], next.listing.Stores[name]
		switch {
		case !changed(name):
		case now == nil || !now.Serves() || !t.entry.Serves() || now.Location != t.entry.Location:
			// The loaded data must take no more writes, or the store was loaded only for a visit.
			t.disconnectAndUnload()
			stopping = append(stopping, t)
			continue
		case now.Quota != t.entry.Quota && t.diverged == nil:
			t.unload() // the clients connect again, and load it with the new quota
			stopping = append(stopping, t)
		}
		clientsChanged := was != now && (was == nil || was.ClientCA != now.ClientCA || !slices.Equal(was.ClientNames, now.ClientNames))
		if clientsChanged || old.trust != next.trust {
			doubt(t.conns, t)
		}
	}
	return stopping, doubtful
}

// firstSweepDelay is the time from the start to the first sweep.
const firstSweepDelay = time.Second

// sweep drops the data whose time is over, until ctx ends.
func (h *Host) sweep(ctx context.Context) error {
	for pause := firstSweepDelay; wait.Sleep(ctx, pause); pause = sweepInterval {
		if err := h.service.Sweep(ctx); err != nil && ctx.Err() == nil {
			h.logger.Warn("the data of deleted stores could not be dropped", "error", err)
		}
	}
	return nil
}

var errOutOfDate = status.Error(codes.Unavailable, "keelson: this host cannot read its list of stores in the database, so the outcome is unknown: try again")

var errWithdrawn = status.Error(codes.Unavailable, "keelson: the store was suspended, deleted or restored, so the outcome is unknown: connect again")

// fence guards the calls of one loaded store on Postgres. The other hosts stop waiting for a host that is cut off or paused, and may then
// restore the store into a new location. A write that this host acknowledged after that would go to the old data, and be lost.
type fence struct {
	*Host
	name, location string
}

// intercept checks after the call too, because the host may have been paused meanwhile.
func (f fence) intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if !needsCatalog(req) {
		return next(ctx, req)
	}
	if err := f.check(ctx); err != nil {
		return nil, err
	}
	resp, err := next(ctx, req)
	if err == nil {
		err = f.check(ctx)
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// check returns an error unless a recent catalog lets the store serve. A call may outlive its closed connection.
func (f fence) check(ctx context.Context) error {
	if err := f.awaitCatalog(ctx); err != nil {
		return err
	}
	if s := f.Listing().Stores[f.name]; s == nil || !s.Serves() || s.Location != f.location {
		return errWithdrawn
	}
	return nil
}

// needsCatalog is false for the calls that a server answers from its own state, also while the database is away.
func needsCatalog(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return !r.Serializable
	case *pb.MemberListRequest:
		return r.Linearizable
	case *pb.StatusRequest:
		return false
	}
	return true
}

// catalogCheck is how often a waiting call checks whether the catalog was read.
const catalogCheck = 50 * time.Millisecond

// awaitCatalog waits until the host is up to date. By then it has closed the connections that the catalog no longer admits.
func (h *Host) awaitCatalog(ctx context.Context) error {
	if !h.outOfDate() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, h.settings.requestTimeout)
	defer cancel()
	for h.outOfDate() {
		if !wait.Sleep(ctx, catalogCheck) {
			return errOutOfDate
		}
	}
	return nil
}
