package host

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/host/catalog"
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
)

// reloadBackoff says for how long a failed store is not loaded again.
var reloadBackoff = wait.Backoff{First: 250 * time.Millisecond, Max: 30 * time.Second}

// tenant is a store from the start of its loading until the end of its unloading.
type tenant struct {
	entry *catalog.Entry // what the store was loaded with
	// seen is what this host had served from the location before. epoch is the catalog's at the start of the load.
	seen    loss.Seen
	epoch   string
	started time.Time
	stop    context.CancelCauseFunc
	// loaded is closed when the next three fields are set, or when the load has failed.
	loaded chan struct{}
	server *listen.Server
	hosted *process.HostedStore
	watch  *storeWatch
	done   chan struct{}
	size   atomic.Pointer[sizeSample]

	// Host.mu guards these fields.
	conns          map[*connection]struct{}
	idle           *time.Timer
	stopping       bool
	resting        bool // the store stops because it is idle, and has not failed
	visitors       int  // tasks of the host for which the store stays loaded
	unwanted       bool // only they keep it loaded
	checkingMemory bool // hangUpIfOverRoom runs
	// diverged is why the store refuses all requests. In a directory it stays loaded, because a new load would hide the loss of writes.
	diverged error
}

// failure is the last failure of a store on this host.
type failure struct {
	err   error
	until time.Time
	count int // failures in a row
}

func tenantOf(s *catalog.Entry) process.Tenant {
	return process.Tenant{Name: s.Name, ID: s.ID, Location: s.Location, Quota: s.Quota}
}

func (t *tenant) isLoaded() bool {
	return wait.Closed(t.loaded) && t.server != nil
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
func (h *Host) startTenant(s *catalog.Entry) *tenant {
	ctx, stop := context.WithCancelCause(h.life)
	t := &tenant{entry: s, stop: stop, loaded: make(chan struct{}), done: make(chan struct{}), conns: map[*connection]struct{}{}}
	t.started = time.Now()
	t.seen = h.lastServed[s.Location].seen
	t.epoch = h.catalog.Epoch()
	t.idle = time.AfterFunc(h.settings.idleTime, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		t.unloadIfIdle()
	})
	h.tenants[s.Name] = t
	h.running.Go(func() {
		defer close(t.done)
		defer stop(nil)
		err := h.runTenant(ctx, t)
		if ctx.Err() != nil && errors.Is(err, context.Canceled) && !errors.As(err, new(*contain.Panic)) {
			err = nil
		}
		h.tenantEnded(t, err, time.Since(t.started))
		if t.server == nil {
			close(t.loaded)
		}
	})
	return t
}

// unloadIfIdle unloads a store that nobody needs. The caller holds Host.mu.
func (t *tenant) unloadIfIdle() {
	t.unwanted = len(t.conns) == 0
	switch {
	case !t.unwanted, t.visitors > 0:
	case t.diverged != nil: // a new load would serve the older data, and hide the loss of writes
	case !t.stopping && t.isLoaded() && t.entry.Serves() && t.watch.mustStay():
		t.idle.Reset(signsInterval)
	default:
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
	served.Seen = t.seen
	served.Dormant = !t.entry.Serves()
	// A store that is ready stops only after its last check.
	running, stop := context.WithCancelCause(context.WithoutCancel(ctx))
	defer stop(nil)
	end := func() { stop(context.Cause(ctx)) }
	delayEnd := context.AfterFunc(ctx, end)
	defer func() {
		if t.watch != nil {
			t.watch.finish()
		}
	}()
	return h.serve(running, served, events{
		ready: func(p *process.HostedStore) {
			t.server = p.Clients()
			t.hosted = p
			t.watch = h.newStoreWatch(t.entry.Location, p)
			if delayEnd() {
				context.AfterFunc(ctx, func() { time.AfterFunc(2*lastCheckTime, end) }) // a check may hang on the disk
				go func() {
					defer end()
					t.watch.run(ctx)
				}()
			} else {
				t.watch.stop()
			}
			close(t.loaded)
		},
		diverged: func(why error) {
			h.mu.Lock()
			defer h.mu.Unlock()
			if h.database != nil { // the log has its mark by now
				t.diverged = why
				h.remember(t, why) // now, because the store may take long to stop
				t.disconnectAndUnload()
				return
			}
			t.diverged = fmt.Errorf("%w. To continue with what the database has, suspend and resume the store", why)
		},
		panicked: func() {
			h.mu.Lock()
			defer h.mu.Unlock()
			t.disconnectAndUnload()
		},
	})
}

// disconnectAndUnload closes the store's connections, and unloads it. The caller holds Host.mu.
func (t *tenant) disconnectAndUnload() {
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
	t.disconnectAndUnload()
	delete(h.tenants, name)
	h.remember(t, err)
	if err == nil || errors.Is(err, loss.ErrSettled) {
		delete(h.failures, name)
		h.logger.Info("the store is unloaded", "store", name)
		return
	}
	if t.diverged == nil && !errors.As(err, new(*loss.Error)) { // those are writes_lost
		h.findings.add(t.entry.Location, h.providerOf(t.entry).failed(err))
	}
	count := 1
	if last := h.failures[name]; last != nil && ran < reloadBackoff.Max {
		count = last.count + 1
	}
	pause := reloadBackoff.Pause(count)
	h.failures[name] = &failure{err: err, until: time.Now().Add(pause), count: count}
	h.logger.Error("the store has failed; the next connection loads it again", "store", name, "error", err, "pause", pause.String())
}
