package load

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/await"
)

// errTooFast means that a write has bypassed the proxy, or was answered before it was durable on another machine.
var errTooFast = errors.New("load: a write was faster than the network and the disk allow")

const (
	farValue   = 2000
	farClients = 100
	farSamples = 4 // each sample costs up to three round trips
	slowSync   = 5 * time.Millisecond
)

// traffic is the kind of requests in a load across a network.
type traffic int

const (
	randomCreates traffic = iota // at random times: see driveOpen
	randomGets
	busyCreates // by farClients clients without a pause
)

// far describes a load across a network.
type far struct {
	name, title string
	servers     int
	at          target
	traffic     traffic
	syncDelay   time.Duration
	roundTrip   time.Duration
}

// FarRaft lists the loads for members with a network between them. Their names are like "leader-10ms" and "pair-gets-2ms".
func FarRaft() []Load {
	var loads []Load
	for _, cluster := range []far{
		{servers: 3},
		{name: "pair-", title: "pair, ", servers: 2},
		{name: "sync-", title: "5 ms fsync, ", servers: 3, syncDelay: slowSync},
	} {
		for _, f := range []far{
			{name: "leader", title: "creates at the leader", at: atLeader},
			{name: "writes", title: "creates at all members"},
			{name: "gets", title: "gets at all members", traffic: randomGets},
			{name: "busy", title: "100 writers at all members", traffic: busyCreates},
		} {
			f.name = cluster.name + f.name
			f.title = cluster.title + f.title
			f.servers = cluster.servers
			f.syncDelay = cluster.syncDelay
			loads = append(loads, f.loads(2, 10, 40)...)
		}
	}
	return loads
}

// FarPostgres lists the loads for servers with a network between them and Postgres.
func FarPostgres() []Load {
	return slices.Concat(
		far{name: "one", title: "creates at one server", servers: 1}.loads(2, 10),
		far{name: "writes", title: "creates at three servers", servers: 3}.loads(2, 10),
		far{name: "gets", title: "gets at three servers", servers: 3, traffic: randomGets}.loads(2, 10),
		far{name: "busy-one", title: "100 writers at one server", servers: 1, traffic: busyCreates}.loads(10),
		far{name: "busy", title: "100 writers at three servers", servers: 3, traffic: busyCreates}.loads(2, 10),
	)
}

// loads returns a load for each round trip.
func (f far) loads(milliseconds ...int) []Load {
	var loads []Load
	for _, ms := range milliseconds {
		one := f
		one.name = fmt.Sprintf("%s-%dms", f.name, ms)
		one.roundTrip = time.Duration(ms) * time.Millisecond
		title := fmt.Sprintf("%s, %d ms RTT", f.title, ms)
		measures := []Measure{{one.name + ".median", title + ": median latency", Seconds}}
		if f.traffic == busyCreates {
			measures = []Measure{{one.name + ".rate", title + ": throughput", PerSecond}, {one.name + ".median", title + ": median latency", Seconds}}
		}
		measures = append(measures, Measure{one.name + ".p99", title + ": p99 latency", Seconds})
		if f.at == atLeader {
			measures = append(measures, Measure{one.name + ".disk", title + ": disk writes per create and member", Bytes})
		}
		loads = append(loads, Load{Name: one.name, Timeout: 2 * time.Minute, run: one.run, Measures: measures})
	}
	return loads
}

func (f far) run(ctx context.Context, r *Run) (Figures, error) {
	// Each attempt has its own copy of r.
	r.Spec.Processes = f.servers
	r.Spec.RoundTrip = f.roundTrip
	r.Spec.SyncDelay = f.syncDelay
	n, err := r.fresh(ctx, f.at)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	if r.Spec.Postgres {
		if err := r.fillPools(ctx, n); err != nil {
			return nil, err
		}
	}
	before, err := n.ioCounters()
	if err != nil {
		return nil, err
	}
	out, err := f.measure(ctx, r, n)
	if err != nil {
		return nil, err
	}
	figures := Figures{f.name + ".rate": out.rate(), f.name + ".median": out.hist.Quantile(0.5).Seconds(), f.name + ".p99": out.p99()}
	if f.at == atLeader {
		after, err := n.stop(ctx) // so deferred writes count too
		if err != nil {
			return nil, err
		}
		figures[f.name+".disk"] = float64(after.WriteBytes-before.WriteBytes) / float64(out.done*f.servers)
	}
	return figures, nil
}

// fillPools makes the servers open their connections to Postgres. Requests at a fixed rate would pile up behind an empty pool.
func (r *Run) fillPools(ctx context.Context, n *node) error {
	const perServer = 20 // kine needs two connections for each writer
	ws := &writes{keys: keyspace{resource: "leases", namespaces: 1}, size: smallValue, clients: perServer * len(n.procs)}
	_, err := r.drive(ctx, n, plan{clients: ws.clients, ops: 8}, ws.create(r.Values))
	return err
}

func (f far) measure(ctx context.Context, r *Run, n *node) (*outcome, error) {
	before, err := n.revision(ctx)
	if err != nil {
		return nil, err
	}
	ws := &writes{keys: pods, size: farValue, clients: farClients, samples: farSamples}
	op := noFasterThan(f.roundTrip+f.syncDelay, ws.create(r.Values))
	drive := r.driveOpen
	switch f.traffic {
	case randomCreates:
		ws.clients = 1
	case busyCreates:
		drive = r.drive
	case randomGets:
		if _, err := r.drive(ctx, n, plan{clients: farClients, ops: 1}, op); err != nil {
			return nil, err
		}
		op = ws.get(r.Values, farClients)
	}
	// The warm-up is not scaled, because it must last many round trips.
	p := plan{clients: ws.clients, warm: warmTime, measure: r.time(writeTime)}
	profiled := r.profile(ctx, n, p)
	out, err := drive(ctx, n, p, op)
	if err := firstError(err, profiled()); err != nil || f.traffic == randomGets {
		return out, err
	}
	return out, ws.verify(ctx, n, r.Values, result{before, out})
}

// noFasterThan returns an operation that fails if op succeeds in less than the given time.
func noFasterThan(least time.Duration, op operation) operation {
	return func(ctx context.Context, w *worker) error {
		begin := time.Now()
		err := op(ctx, w)
		if took := time.Since(begin); err == nil && took < least {
			return fmt.Errorf("%w: %v, want at least %v", errTooFast, took, least)
		}
		return err
	}
}

// awaitPair waits until both members vote, and have agreed on their witness.
func (n *node) awaitPair(ctx context.Context) error {
	return await.Poll(ctx, "the members to form a pair", func(ctx context.Context) error {
		for at, p := range n.procs {
			list, err := n.first(at).MemberList(ctx)
			if err != nil {
				return err
			}
			if len(list.Members) != len(n.procs) || slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner) {
				return errors.New("a member does not vote")
			}
			if err := checkFailover(ctx, p.Client); err != nil {
				return err
			}
		}
		return nil
	})
}

// checkFailover returns an error unless a member's metrics show that the condition no_failover is clear.
func checkFailover(ctx context.Context, address string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/metrics", nil)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	metrics, err := io.ReadAll(resp.Body)
	for line := range strings.Lines(string(metrics)) {
		if strings.Contains(line, `"no_failover"`) && strings.HasSuffix(line, " 0\n") {
			return nil
		}
	}
	return firstError(err, errors.New("the members have not agreed on their witness"))
}
