package shared

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/sqllog/verify"
	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/crash/linear"
	"github.com/keelson-io/keelson/test/kit/launch"
)

const (
	clients = 8
	// roaming is the number of clients that switch between servers with every request.
	roaming = 3
	keys    = 6
	// pause is the longest pause between a client's requests. The pauses keep the history small enough to check.
	pause = 10 * time.Millisecond
	// lulls is the number of phases per round in which only one client sends requests (see drill.lull).
	lulls = 3
	// requestTimeout is the longest time that a request may take, even during a fault.
	requestTimeout = 20 * time.Second
	// recoveryTimeout is the longest time that a server may take to serve again after a fault.
	recoveryTimeout = 20 * time.Second
	// catchUpTimeout is the longest time that the watchers may take to see all events.
	catchUpTimeout = 30 * time.Second
	// compactBehind is the safety margin, in revisions, between the compact revision and the slowest watcher.
	compactBehind = 20
)

// drill is one test run: several rounds of load and faults on a deployment.
type drill struct {
	*deployment
	t        *testing.T
	seed     uint64
	rng      *rand.Rand
	recorder *history.Recorder
	conns    []*grpc.ClientConn // connection i leads to server i % len(servers)
	views    []*history.View
	asked    int
	slowest  time.Duration // the longest recovery so far
	pause    time.Duration // the longest pause between a client's requests
	// wrap lets a test intercept the clients' requests.
	wrap     func(grpc.ClientConnInterface) grpc.ClientConnInterface
	verdict  *linear.Verdict
	watching sync.WaitGroup
	ctx      context.Context // the watchers run until it is cancelled
	stop     context.CancelFunc

	mu        sync.Mutex
	cancelled []error // errors of watches that a server cancelled
}

func unwrapped(c grpc.ClientConnInterface) grpc.ClientConnInterface { return c }

// newDrill connects to the servers and starts the watchers.
func newDrill(t *testing.T, d *deployment, seed uint64) *drill {
	t.Helper()
	r := &drill{deployment: d, t: t, seed: seed, rng: rand.New(rand.NewPCG(seed, 0)), recorder: history.NewRecorder(), pause: pause, wrap: unwrapped}
	for i := range 2 * len(d.servers) {
		r.conns = append(r.conns, d.servers[i%len(d.servers)].Dial(t, launch.FailFast))
	}
	r.ctx, r.stop = context.WithCancel(t.Context())
	var all []int
	for i := range d.servers {
		all = append(all, i)
		r.follow(everything(fmt.Sprintf("of server %d", i), 1), 0, i)
		r.follow(everything(fmt.Sprintf("of server %d, that reconnects at random", i), 1), time.Second, i)
		r.follow(history.NewView(fmt.Sprintf("of some keys of server %d", i), []byte("k1"), []byte("k3")), time.Second, i)
	}
	r.follow(everything("that changes servers", 1), time.Second, all...)
	return r
}

func everything(name string, from int64) *history.View {
	return history.NewViewFrom(name, []byte("k"), []byte("l"), from)
}

// follow starts the watcher v. The watcher connects to one of the given servers at random, and reconnects when the stream breaks.
// If maxAge is positive, the watcher also reconnects after a random time below maxAge.
func (d *drill) follow(v *history.View, maxAge time.Duration, servers ...int) {
	d.views = append(d.views, v)
	d.watch(v, rand.New(rand.NewPCG(d.seed, uint64(len(d.views)))), maxAge, servers...)
}

// watch runs the watcher v until d.ctx ends.
func (d *drill) watch(v *history.View, rng *rand.Rand, maxAge time.Duration, servers ...int) {
	d.watching.Go(func() {
		for d.ctx.Err() == nil {
			ctx, cancel := context.WithCancel(d.ctx)
			if maxAge > 0 {
				ctx, cancel = context.WithTimeout(d.ctx, time.Duration(rng.Int64N(int64(maxAge))))
			}
			err := v.Watch(ctx, d.conns[servers[rng.IntN(len(servers))]])
			cancel()
			if errors.Is(err, history.ErrCancelled) {
				d.mu.Lock()
				d.cancelled = append(d.cancelled, err)
				d.mu.Unlock()
			}
			time.Sleep(20 * time.Millisecond)
		}
	})
}

// compactTo returns a revision that is safe to compact, because all watchers are well past it.
func (d *drill) compactTo() int64 {
	rev := d.views[0].Reached()
	for _, v := range d.views {
		rev = min(rev, v.Reached())
	}
	return rev - compactBehind
}

// round injects a fault under load and checks that the servers recover.
func (d *drill) round(n int, f fault) error {
	var conns []grpc.ClientConnInterface
	for _, c := range d.conns {
		conns = append(conns, d.wrap(c))
	}
	stop, stopped := make(chan struct{}), make(chan struct{})
	load := &history.Load{
		Seed: d.seed, Round: n, Clients: clients, Roaming: roaming, Keys: keys, Pause: d.pause, Patience: requestTimeout,
		Stop: stop, Persistent: true, CompactTo: d.compactTo, Recorder: d.recorder,
	}
	go func() {
		defer close(stopped)
		load.Run(d.t.Context(), conns, -1, nil)
	}()
	time.Sleep(d.randomMillis(200, 1500))
	began := time.Now()
	err := f.inject(d.t.Context(), d)
	faultTime := time.Since(began)
	if err == nil {
		err = d.awaitRecovery()
	}
	recoveryTime := time.Since(began) - faultTime
	time.Sleep(d.randomMillis(200, 1500))
	close(stop)
	<-stopped
	d.t.Logf("round %d: %s, for %v; everybody served %v later", n, f.name, faultTime.Round(time.Millisecond), recoveryTime.Round(time.Millisecond))
	if err != nil {
		return err
	}
	for range lulls {
		d.lull()
	}
	return d.settle()
}

// awaitRecovery waits until each server has acknowledged a write, and checks that none has exited.
func (d *drill) awaitRecovery() error {
	began := time.Now()
	ctx, cancel := context.WithTimeout(d.t.Context(), recoveryTimeout)
	defer cancel()
	var all sync.WaitGroup
	errs := make([]error, len(d.servers))
	for i, p := range d.servers {
		d.asked++
		value := fmt.Sprintf("goes on %d", d.asked)
		all.Go(func() {
			_, errs[i] = d.ask(ctx, i, func(try int) proto.Message {
				return &pb.PutRequest{Key: []byte("k0"), Value: fmt.Appendf(nil, "%s.%d", value, try)}
			})
			select {
			case <-p.Exited():
				errs[i] = errors.Join(errs[i], fmt.Errorf("server %d has ended by itself", i))
			default:
			}
		})
	}
	all.Wait()
	d.slowest = max(d.slowest, time.Since(began))
	return errors.Join(errs...)
}

// ask retries a request until it succeeds or ctx ends. It records every attempt.
func (d *drill) ask(ctx context.Context, server int, request func(try int) proto.Message) (*history.Op, error) {
	for try := 0; ; try++ {
		op := &history.Op{Client: clients + server, Server: server, Request: request(try)}
		if d.recorder.Do(ctx, d.conns[server], op, requestTimeout) && op.Err == nil {
			return op, nil
		}
		select {
		case <-ctx.Done():
			return nil, fmt.Errorf("server %d does not serve: %v", server, op.Err)
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// settle reads all keys from each server. Then it waits until the watchers have caught up with those reads.
func (d *drill) settle() error {
	ctx, cancel := context.WithTimeout(d.t.Context(), catchUpTimeout)
	defer cancel()
	var rev int64
	for i := range d.servers {
		op, err := d.ask(ctx, i, func(int) proto.Message { return &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")} })
		if err != nil {
			return err
		}
		rev = max(rev, op.Revision())
	}
	var errs []error
	for _, v := range d.views {
		errs = append(errs, v.Await(ctx, rev))
	}
	return errors.Join(errs...)
}

// finish replays the history with new watchers and compares the servers' hashes.
// Then it stops the watchers and verifies the log table in Postgres.
func (d *drill) finish() error {
	for i := range d.servers {
		d.follow(everything(fmt.Sprintf("of server %d, late", i), d.compacted()+1), 0, i)
	}
	err := errors.Join(d.settle(), d.checkHashes())
	d.stop()
	d.watching.Wait()
	d.recorder.Served()
	return errors.Join(append(d.cancelled, err, d.check())...)
}

// check stops the servers and verifies the invariants of the log in Postgres, as keelson check does.
func (d *drill) check() error {
	if d.database == nil {
		return nil
	}
	var errs []error
	for i, p := range d.servers {
		if err := p.Stop(); err != nil {
			errs = append(errs, fmt.Errorf("server %d: %w", i, err))
		}
	}
	return errors.Join(append(errs, d.verifyLog(""))...)
}

// verifyLog walks the log with the given name. The empty name stands for the default.
func (d *drill) verifyLog(name string) error {
	var errs []error
	ctx, cancel := context.WithTimeout(context.WithoutCancel(d.t.Context()), requestTimeout)
	defer cancel()
	log, err := postgres.Open(ctx, postgres.Options{URL: d.database.URL(database), Name: name, ReadOnly: true, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	defer log.Close()
	sum, err := verify.Walk(ctx, log, verify.Options{Report: func(f verify.Finding) { errs = append(errs, errors.New(f.String())) }})
	d.t.Logf("the log, at the end: %+v", sum)
	return errors.Join(append(errs, err)...)
}

// compacted returns the highest revision that may have been compacted.
func (d *drill) compacted() int64 {
	var rev int64
	for _, op := range d.recorder.Ops() {
		if r, ok := op.Request.(*pb.CompactionRequest); ok && (op.Err == nil || op.Unknown) {
			rev = max(rev, r.Revision)
		}
	}
	return rev
}

// checkHashes compares the servers' hashes at one revision.
func (d *drill) checkHashes() error {
	ctx, cancel := context.WithTimeout(d.t.Context(), requestTimeout)
	defer cancel()
	var first *pb.HashKVResponse
	for i := range d.servers {
		h, err := pb.NewMaintenanceClient(d.conns[i]).HashKV(ctx, &pb.HashKVRequest{Revision: d.views[0].Reached()})
		if err != nil {
			return fmt.Errorf("the hash of server %d: %w", i, err)
		}
		if first == nil {
			first = h
		}
		if h.Hash != first.Hash || h.CompactRevision != first.CompactRevision || h.HashRevision != first.HashRevision {
			return fmt.Errorf("server %d has the hash %v, server 0 %v", i, h, first)
		}
	}
	return nil
}
