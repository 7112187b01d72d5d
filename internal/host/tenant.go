package host

import (
	"context"
	"errors"
	"fmt"
	"runtime/metrics"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/server"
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
	hosted *server.HostedStore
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

func tenantOf(s *catalog.Entry) server.Tenant {
	return server.Tenant{Name: s.Name, ID: s.ID, Location: s.Location, Quota: s.Quota}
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
		t.stop(server.ErrIdle)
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
		ready: func(p *server.HostedStore) {
			t.server = p.Clients()
			t.hosted = p
			t.watch = &storeWatch{host: h, hosted: p, location: t.entry.Location, began: time.Now(), inherited: h.findings.of(t.entry.Location)}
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
		h.findings.add(t.entry.Location, provider{t.entry, h}.failed(err))
	}
	count := 1
	if last := h.failures[name]; last != nil && ran < reloadBackoff.Max {
		count = last.count + 1
	}
	pause := reloadBackoff.Pause(count)
	h.failures[name] = &failure{err: err, until: time.Now().Add(pause), count: count}
	h.logger.Error("the store has failed; the next connection loads it again", "store", name, "error", err, "pause", pause.String())
}

// stopAfterPanicTime is how long a store may take to stop after a panic. The panic may have left a lock held, so it may never stop.
const stopAfterPanicTime = 10 * time.Second

// events tells what happens to a store that runs. All fields are required.
type events struct {
	// ready is called once the store takes connections.
	ready    func(*server.HostedStore)
	diverged func(error)
	// panicked must end the context of serve. Any goroutine of the store may call it.
	panicked func()
}

// serve runs a store until ctx ends or the store fails. A panic in one of its goroutines ends only this store, and not the host.
func (h *Host) serve(ctx context.Context, t server.Tenant, on events) error {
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
	opened := make(chan *server.HostedStore, 1)
	ended := make(chan error, 1)
	go func() { ended <- contain.Call(ctx, func() error { return h.loadAndRun(ctx, t, opened) }) }()
	var p *server.HostedStore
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

func (h *Host) loadAndRun(ctx context.Context, t server.Tenant, opened chan<- *server.HostedStore) (err error) {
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

// disarmIfRoom is called when a store has been loaded, as after each change of its quota. A provider has no certificate of the store, and
// cannot disarm NOSPACE as a client would.
func (h *Host) disarmIfRoom(ctx context.Context, name string, p *server.HostedStore) {
	disarm := func() (ended bool) {
		err := contain.Call(ctx, func() (err error) {
			ended, err = p.Store().DisarmIfRoom(ctx)
			return err
		})
		if err != nil && ctx.Err() == nil {
			h.logger.Warn("the alarm NOSPACE stays until the store is loaded again", "store", name, "error", err)
		}
		return ended
	}
	if !disarm() || h.database == nil {
		return
	}
	h.running.Go(func() { // a host that still has the old quota may raise the alarm again
		if h.catalog.AwaitHosts(ctx, h.Listing().Version) == nil {
			_, _ = p.Store().Data.Linearizable(ctx) // after a failure the last known state must do
			disarm()
		}
	})
}

const (
	memoryCheck = 200 * time.Millisecond
	// The memory is tight when the heap has a quarter of it after a garbage collection, or half of it at any time. The collector lets the
	// heap double, and SQLite needs some too.
	livePart, usedPart = 4, 2
	// overdraft is how many times its room a store may hold while the memory is tight. Calls that were admitted can go beyond the room.
	overdraft = 2
)

// guardMemory runs until ctx ends. While the memory is tight, it closes the connections of each store whose clients hold too much of it.
// Otherwise one store's large requests or unread responses could get the whole host killed.
func (h *Host) guardMemory(ctx context.Context) {
	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/objects:bytes"}, {Name: "/memory/classes/heap/stacks:bytes"}}
	for wait.Sleep(ctx, memoryCheck) {
		metrics.Read(samples)
		live := int64(samples[0].Value.Uint64())
		used := int64(samples[1].Value.Uint64())
		stacks := int64(samples[2].Value.Uint64())
		if live+stacks > h.hosting.Memory/livePart || used+stacks > h.hosting.Memory/usedPart {
			h.checkStores()
		}
	}
}

// checkStores looks at each store in a goroutine of its own, because a store that has panicked may hold its locks for ever.
func (h *Host) checkStores() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, t := range h.tenants {
		if t.isLoaded() && !t.stopping && len(t.conns) > 0 && !t.checkingMemory {
			t.checkingMemory = true
			go h.hangUpIfOverRoom(t)
		}
	}
}

func (h *Host) hangUpIfOverRoom(t *tenant) {
	held := t.hosted.Store().ClientBytes()
	h.mu.Lock()
	defer h.mu.Unlock()
	t.checkingMemory = false
	if held <= overdraft*h.hosting.Room || len(t.conns) == 0 {
		return
	}
	for c := range t.conns {
		c.hangUp()
	}
	h.logger.Warn("the host's memory is tight, and this store's clients hold too much of it; their connections are closed",
		"store", t.entry.Name, "bytes", held, "connections", len(t.conns))
}
