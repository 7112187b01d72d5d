package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/crash/lab"
	"github.com/keelson-io/keelson/test/kit/launch"
)

const (
	// perMember is the number of clients that are pinned to each member.
	perMember = 2
	// roaming is the number of clients that switch between members with every request.
	roaming = 2
	// Clients that generate load have IDs below this number. This ID and higher ones are for requests that the test sends directly.
	clients = 100
	keys    = 6
	// pause is the longest pause between a client's requests. The pauses keep the history small enough to check.
	pause = 20 * time.Millisecond
	// requestTimeout is the longest time that a request may take, even during a fault.
	requestTimeout = 40 * time.Second
	// waitTimeout limits every wait for a condition.
	waitTimeout = time.Minute
	// progressRevisions is the number of new revisions that count as progress.
	progressRevisions = 25
	// compactBehind is the number of revisions by which compactions stay behind the slowest watcher.
	compactBehind = 50
)

// drill is one test run on one cluster. Members are identified by their index. A member that replaces another gets the same address.
type drill struct {
	t        *testing.T
	seed     uint64
	rng      *rand.Rand // used only by the test's goroutine
	net      *lab.Network
	members  []*member
	recorder *history.Recorder
	links    []*link // link i leads to member i % len(members)
	asked    atomic.Int64
	began    [][]time.Duration // when each member's processes were started
	rounds   int
	stale    bool // make the reads of drill.probe serializable, so they can be stale
	full     bool // "no space" errors are expected
	views    []*history.View
	watching sync.WaitGroup
	ctx      context.Context // cancelled to stop the watchers and the lease renewals
	stop     context.CancelFunc

	mu        sync.Mutex
	broken    []int // broken watch streams per member
	breaks    []error
	cancelled []error
	keepers   []*keeper
}

// link is a connection for the clients that generate load. While link.closed is set, their requests fail without being sent.
type link struct {
	*grpc.ClientConn
	closed atomic.Bool
}

func (l *link) Invoke(ctx context.Context, method string, request, response any, opts ...grpc.CallOption) error {
	if l.closed.Load() {
		return status.Error(codes.Unavailable, "the member is closed to the load")
	}
	return l.ClientConn.Invoke(ctx, method, request, response, opts...)
}

// newDrill prepares the members without starting them.
func newDrill(t *testing.T, members int) *drill {
	t.Helper()
	s := *seed
	t.Logf("-seed=%d", s)
	d := &drill{t: t, seed: s, rng: rand.New(rand.NewPCG(s, 0)), recorder: history.NewRecorder(), broken: make([]int, members), began: make([][]time.Duration, members)}
	d.net = lab.NewNetwork(t)
	d.ctx, d.stop = context.WithCancel(t.Context())
	for i := range members {
		h, err := d.net.Add()
		if err != nil {
			t.Fatal(err)
		}
		d.members = append(d.members, newMember(t, fmt.Sprintf("m%d", i), h))
	}
	t.Cleanup(d.close) // runs before the directories of the members are removed
	for i := range 2 * members {
		d.links = append(d.links, &link{ClientConn: d.members[i%members].Dial(t, launch.FailFast)})
		d.links[i].closed.Store(true)
	}
	return d
}

// close stops everything. After a failure it saves the history and the logs.
func (d *drill) close() {
	d.stop()
	d.watching.Wait()
	for _, m := range d.members {
		if err := errors.Join(m.kill(), m.unmount()); err != nil {
			d.t.Error(err)
		}
	}
	if d.t.Failed() {
		d.saveArtifacts()
	}
}

// conn returns a connection to member n for requests that the test sends directly. It works even while link.closed blocks the load.
func (d *drill) conn(n int) *grpc.ClientConn { return d.links[n].ClientConn }

// admit sets whether the clients that generate load may send requests to the given members.
func (d *drill) admit(open bool, members ...int) {
	for _, n := range members {
		for i := n; i < len(d.links); i += len(d.members) {
			d.links[i].closed.Store(!open)
		}
	}
}

// begin starts member n. It records the start time, so that goesBack knows which of the member's processes answered a request.
func (d *drill) begin(n int) error {
	d.began[n] = append(d.began[n], d.recorder.Now())
	return d.members[n].start()
}

// form starts the first n members as a new cluster.
func (d *drill) form(n int) {
	d.t.Helper()
	for _, m := range d.members[:n] {
		m.configure("new", d.members[:n])
	}
	d.startCluster(n)
}

// startCluster starts the first n members and allows client load on them. It also starts the watchers and the lease renewals.
func (d *drill) startCluster(n int) {
	d.t.Helper()
	var all []int
	for i := range n {
		if err := d.begin(i); err != nil {
			d.t.Fatal(err)
		}
		all = append(all, i)
	}
	if err := d.serve(all...); err != nil {
		d.t.Fatal(err)
	}
	d.admit(true, all...)
	for i := range d.members {
		d.follow(fmt.Sprintf("of %d", i), 0, i)
		d.follow(fmt.Sprintf("of %d, that reconnects at random", i), time.Second, i)
	}
	d.follow("that changes members", time.Second, all...)
	for _, n := range all {
		d.keepLease(n, all)
	}
}

// follow starts a watcher of all keys. The watcher connects to one of the given members at random, and reconnects when the stream breaks.
// If maxAge is positive, the watcher also reconnects after a random time below maxAge.
func (d *drill) follow(name string, maxAge time.Duration, members ...int) {
	v := history.NewViewFrom(name, []byte("k"), []byte("l"), 1)
	d.views = append(d.views, v)
	rng := rand.New(rand.NewPCG(d.seed, uint64(len(d.views))))
	d.watching.Go(func() {
		for d.ctx.Err() == nil {
			ctx, cancel := context.WithCancel(d.ctx)
			if maxAge > 0 { // use a timer, not a context deadline, because gRPC would send the deadline to the server
				time.AfterFunc(time.Duration(rng.Int64N(int64(maxAge))), cancel)
			}
			n := members[rng.IntN(len(members))]
			err := v.Watch(ctx, d.conn(n))
			own := ctx.Err() != nil
			cancel()
			d.mu.Lock()
			if !own {
				d.broken[n]++
				d.breaks = append(d.breaks, fmt.Errorf("a watch %s: %w", name, err))
			}
			if errors.Is(err, history.ErrCancelled) {
				d.cancelled = append(d.cancelled, err)
			}
			d.mu.Unlock()
			time.Sleep(20 * time.Millisecond)
		}
	})
}

// reached returns the highest revision that all watchers have seen.
func (d *drill) reached() int64 {
	rev := d.views[0].Reached()
	for _, v := range d.views {
		rev = min(rev, v.Reached())
	}
	return rev
}

// load starts the clients. The returned function stops them and waits for their pending requests.
func (d *drill) load() (stop func()) {
	var conns []grpc.ClientConnInterface
	for _, l := range d.links {
		conns = append(conns, l)
	}
	stopping, stopped := make(chan struct{}), make(chan struct{})
	l := &history.Load{
		Seed: d.seed, Round: d.rounds, Clients: roaming + perMember*len(d.members), Roaming: roaming, Pinned: true,
		Keys: keys, Pause: pause, Patience: requestTimeout, Stop: stopping, Persistent: true, CompactTo: func() int64 { return d.reached() - compactBehind }, Recorder: d.recorder,
	}
	d.rounds++
	go func() {
		defer close(stopped)
		l.Run(d.ctx, conns, -1, nil)
	}()
	return sync.OnceFunc(func() {
		close(stopping)
		<-stopped
	})
}

// during calls inject while the cluster is under load. Then it repairs the network and checks that the cluster recovers.
func (d *drill) during(inject func() error) error {
	stop := d.load()
	defer stop()
	var took []string
	began := time.Now()
	for _, step := range []struct {
		name string
		do   func() error
	}{
		{"load", func() error { return d.awaitProgress(d.up()...) }},
		{"fault", inject},
		{"heal", d.net.Heal},
		{"serve", func() error { return errors.Join(d.serve(d.up()...), d.alive()) }},
		{"load", func() error { return d.awaitProgress(d.up()...) }},
		{"end of requests", func() error { stop(); return nil }},
		{"settle", d.settle},
	} {
		from := time.Now()
		if err := step.do(); err != nil {
			return err
		}
		took = append(took, fmt.Sprintf("%s %.1f s", step.name, time.Since(from).Seconds()))
	}
	d.t.Logf("round %d, %.1f s: %s", d.rounds, time.Since(began).Seconds(), strings.Join(took, ", "))
	return nil
}

// up returns the members that are expected to run.
func (d *drill) up() []int {
	var up []int
	for i, m := range d.members {
		if m.up {
			up = append(up, i)
		}
	}
	return up
}

// others returns the running members except the given ones.
func (d *drill) others(but ...int) []int { return without(d.up(), but...) }

func without(members []int, but ...int) []int {
	return slices.DeleteFunc(slices.Clone(members), func(n int) bool { return slices.Contains(but, n) })
}

// alive returns an error for each member that exited unexpectedly.
func (d *drill) alive() error {
	var errs []error
	for _, m := range d.members {
		errs = append(errs, m.checkAlive())
	}
	return errors.Join(errs...)
}

func (d *drill) pick(members []int) int { return members[d.rng.IntN(len(members))] }

// value returns a put request with a unique value.
func (d *drill) value(key string) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: fmt.Appendf(nil, "asked %d", d.asked.Add(1))}
}

// once sends a request to member n and records the outcome. It returns nil if the request was never sent.
func (d *drill) once(ctx context.Context, n int, request proto.Message) *history.Op {
	op := &history.Op{Client: clients + n, Server: n, Request: request}
	if !d.recorder.Do(ctx, d.conn(n), op, requestTimeout) {
		return nil
	}
	return op
}
