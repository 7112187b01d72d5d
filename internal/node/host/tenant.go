package host

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/catalog"
	"github.com/keelson-io/keelson/internal/loss"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/server/listen"
)

const (
	// maxLoading is how many stores are loaded at a time.
	maxLoading = 8
	// loadTurn is how long one load counts against that limit.
	loadTurn = 5 * time.Second
	// loadPatience is how long a connection waits for its store. The load goes on afterwards, and the client connects again.
	loadPatience = time.Minute
	// A failed store is not loaded again for a pause that doubles, within these bounds.
	minPause, maxPause = 250 * time.Millisecond, 30 * time.Second
)

// tenant is a store from the start of its loading until the end of its unloading.
type tenant struct {
	entry *catalog.Store // what the store was loaded with
	// seen is what this host had served from the location before. epoch is the catalog's at the start of the load.
	seen  loss.Seen
	epoch string
	stop  context.CancelCauseFunc
	// loaded is closed when the next two fields are set, or when the load has failed.
	loaded  chan struct{}
	server  *listen.Server
	process *process.Process
	done    chan struct{}
	size    atomic.Pointer[measured]

	// Host.mu guards these fields.
	conns    map[*connection]struct{}
	idle     *time.Timer
	stopping bool
	resting  bool // the store stops because it is idle, and has not failed
	visited  bool // the store stays loaded for its backup
	weighing bool // hangUpIfHeavy runs
	// diverged is why the store refuses all requests. In a directory it stays loaded, because a new load would hide the loss of writes.
	diverged error
}

// failure is the last failure of a store on this host.
type failure struct {
	err   error
	until time.Time
	pause time.Duration
}

func tenantOf(s *catalog.Store) process.Tenant {
	return process.Tenant{Name: s.Name, ID: s.ID, Location: s.Location, Quota: s.Quota}
}

func (t *tenant) isLoaded() bool {
	select {
	case <-t.loaded:
		return t.server != nil
	default:
		return false
	}
}

func (t *tenant) await(ctx context.Context, event <-chan struct{}) error {
	select {
	case <-event:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(loadPatience):
		return fmt.Errorf("the store %s is still being loaded or unloaded", t.entry.Name)
	}
}

// startTenant begins to load a store. The caller holds h.mu.
func (h *Host) startTenant(s *catalog.Store) *tenant {
	ctx, stop := context.WithCancelCause(h.life)
	t := &tenant{entry: s, stop: stop, loaded: make(chan struct{}), done: make(chan struct{}), conns: map[*connection]struct{}{}}
	t.seen, t.epoch = h.memories[s.Location].seen, h.catalog.Epoch()
	t.idle = time.AfterFunc(h.opts.IdleTime, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		t.unloadIfIdle()
	})
	h.tenants[s.Name] = t
	h.running.Go(func() {
		defer close(t.done)
		defer stop(nil)
		started := time.Now()
		err := h.runTenant(ctx, t)
		if ctx.Err() != nil && errors.Is(err, context.Canceled) && !errors.As(err, new(*contain.Panic)) {
			err = nil
		}
		h.tenantEnded(t, err, time.Since(started))
		if t.server == nil {
			close(t.loaded)
		}
	})
	return t
}

// unloadIfIdle unloads a store that nobody needs. The caller holds Host.mu.
func (t *tenant) unloadIfIdle() {
	if len(t.conns) == 0 && t.diverged == nil && !t.visited {
		t.resting = t.resting || !t.stopping
		t.stop(process.ErrIdle)
		t.unload()
	}
}

// unload lets the store end its requests and stop. The caller holds Host.mu.
func (t *tenant) unload() {
	t.stopping = true
	t.idle.Stop()
	t.stop(nil)
}

// runTenant loads a store, and serves it until ctx ends or the store fails.
func (h *Host) runTenant(ctx context.Context, t *tenant) error {
	served := tenantOf(t.entry)
	served.Seen, served.Dormant = t.seen, !t.entry.Serves()
	return h.serve(ctx, served, events{
		ready: func(p *process.Process) {
			t.server, t.process = p.Clients(), p
			close(t.loaded)
		},
		diverged: func(why error) {
			h.mu.Lock()
			defer h.mu.Unlock()
			if h.database != nil { // the log has its mark by now
				t.diverged = why
				h.remember(t, why) // now, because the store may take long to stop
				t.cutOff()
				return
			}
			t.diverged = fmt.Errorf("%w. To go on with what the database has, suspend and resume the store", why)
		},
		panicked: func() {
			h.mu.Lock()
			defer h.mu.Unlock()
			t.cutOff()
		},
	})
}

// cutOff closes the store's connections, and unloads it. The caller holds Host.mu.
func (t *tenant) cutOff() {
	t.resting = false
	for c := range t.conns {
		c.hangUp()
	}
	t.unload()
}

func (h *Host) tenantEnded(t *tenant, err error, ran time.Duration) {
	name := t.entry.Name
	h.mu.Lock()
	defer h.mu.Unlock()
	t.cutOff()
	delete(h.tenants, name)
	h.remember(t, err)
	if err == nil || errors.Is(err, loss.ErrSettled) {
		delete(h.failures, name)
		h.logger.Info("the store is unloaded", "store", name)
		return
	}
	pause := minPause
	if last := h.failures[name]; last != nil && ran < maxPause {
		pause = min(2*last.pause, maxPause)
	}
	h.failures[name] = &failure{err: err, until: time.Now().Add(pause), pause: pause}
	h.logger.Error("the store has failed; the next connection loads it again", "store", name, "error", err, "pause", pause.String())
}
