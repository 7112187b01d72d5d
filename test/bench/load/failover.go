package load

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/test/bench/server"
	"github.com/keelson-io/keelson/test/bench/stats"
)

const (
	failoverKills   = 10
	failoverClients = 9                      // three per member
	failoverAttempt = 100 * time.Millisecond // the timeout after which a client tries the next member
	failoverPause   = 5 * time.Millisecond   // a client's pause after each attempt
	failoverRest    = 2 * time.Second        // how long the cluster runs with all members before the next kill
)

// failover repeatedly kills and restarts the leader while clients create keys. It measures the time without a successful write.
// A client sends each create to its own member first, and tries the next member after an error or a timeout.
func failover(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	before, err := n.revision(ctx)
	if err != nil {
		return nil, err
	}
	f := newFailoverRun(r, n)
	gaps, err := f.run(ctx, r.number(failoverKills, 1))
	if err != nil {
		return nil, err
	}
	out := &outcome{least: slices.Min(f.done)}
	for _, done := range f.done {
		out.done += done
	}
	if err := f.writes.verify(ctx, n, r.Values, result{before, out}); err != nil {
		return nil, err
	}
	spread := stats.Of(gaps)
	return Figures{"failover.gap": spread.Median, "failover.longest": spread.Max}, nil
}

// failoverRun is the state of one run of the failover load.
type failoverRun struct {
	*Run
	n       *node
	members []*clientv3.Client // one connection per member, shared by the clients
	writes  *writes
	stop    chan struct{} // closed to stop the clients after their current create
	done    []int         // number of keys that each client has created; a client updates only its own element
	gap     gap
}

func newFailoverRun(r *Run, n *node) *failoverRun {
	f := &failoverRun{
		Run: r, n: n, stop: make(chan struct{}), done: make([]int, failoverClients),
		writes: &writes{keys: pods, size: valueSize, clients: failoverClients},
	}
	for at := range n.procs {
		f.members = append(f.members, n.first(at).Client)
	}
	return f
}

// run kills the leader the given number of times under load. For each kill, it returns the time without writes, in seconds.
func (f *failoverRun) run(ctx context.Context, kills int) ([]float64, error) {
	group, ctx := errgroup.WithContext(ctx)
	for client := range failoverClients {
		group.Go(func() error { return f.create(ctx, client) })
	}
	var gaps []float64
	group.Go(func() error {
		defer close(f.stop)
		for i := range kills {
			d, err := f.kill(ctx)
			if err != nil {
				return fmt.Errorf("kill %d: %w", i+1, err)
			}
			gaps = append(gaps, d.Seconds())
		}
		return nil
	})
	err := group.Wait()
	return gaps, err
}

// create runs one client, which creates keys until f.stop is closed.
func (f *failoverRun) create(ctx context.Context, client int) error {
	for {
		i := f.done[client]*failoverClients + client
		if err := f.createOne(ctx, client, i); err != nil {
			return err
		}
		f.gap.success()
		f.done[client]++
		select {
		case <-f.stop:
			return nil
		default:
		}
		if err := pause(ctx); err != nil {
			return err
		}
	}
}

// createOne tries the members in turn until one of them acknowledges the create of key i.
func (f *failoverRun) createOne(ctx context.Context, client, i int) error {
	key, value := f.writes.keys.key(i), f.Values.at(i, 0, valueSize)
	for attempt := 0; ; attempt++ {
		err := try(ctx, f.members[(client+attempt)%len(f.members)], known{key, value}, attempt > 0)
		if err == nil || errors.Is(err, ErrWrong) {
			return err
		}
		if stopped := pause(ctx); stopped != nil {
			return fmt.Errorf("create %s: %w, at last %w", key, stopped, err)
		}
	}
}

// try makes one attempt to create a key. The last argument is true for a retry. A retry also succeeds if the key already has the
// expected value, because an earlier attempt may have written it.
func try(ctx context.Context, c *clientv3.Client, k known, again bool) error {
	ctx, cancel := context.WithTimeout(ctx, failoverAttempt)
	defer cancel()
	resp, err := c.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(k.key), "=", 0)).
		Then(clientv3.OpPut(k.key, k.value)).
		Else(clientv3.OpGet(k.key)).
		Commit()
	switch {
	case err != nil:
		return err
	case resp.Succeeded:
		return nil
	case len(resp.Responses) != 1 || !again:
		return fmt.Errorf("%w: the create of %s, a new key, was refused", ErrWrong, k.key)
	}
	kvs := resp.Responses[0].GetResponseRange().GetKvs()
	if len(kvs) != 1 || string(kvs[0].Value) != k.value {
		return fmt.Errorf("%w: the create of %s was refused, and it has not the value of an earlier attempt", ErrWrong, k.key)
	}
	return nil
}

func pause(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(failoverPause):
		return nil
	}
}

// kill kills the leader, and restarts it once the other members accept writes. The result is the time without writes.
func (f *failoverRun) kill(ctx context.Context) (time.Duration, error) {
	if err := f.n.rest(ctx, f.time(failoverRest)); err != nil {
		return 0, err
	}
	old, err := f.n.awaitLeader(ctx, f.n.all())
	if err != nil {
		return 0, err
	}
	if err := f.awaitWrite(ctx); err != nil { // the measurement must start at a successful write
		return 0, err
	}
	f.gap.begin()
	if err := f.n.procs[old.leader].Kill(); err != nil {
		return 0, err
	}
	others := slices.DeleteFunc(f.n.all(), func(at int) bool { return at == old.leader })
	if _, err := f.n.awaitLeader(ctx, others); err != nil {
		return 0, err
	}
	if err := f.awaitWrite(ctx); err != nil { // wait for a write under the new leader
		return 0, err
	}
	longest := f.gap.end()
	f.Log.Debug("the leader was killed", "server", f.Spec.Name, "without writes", longest)
	return longest, f.n.restart(ctx, old.leader)
}

// awaitWrite waits for the next acknowledged write.
func (f *failoverRun) awaitWrite(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-f.gap.next():
		return nil
	}
}

// restart starts a stopped server, and waits until it serves and all members agree on a leader.
func (n *node) restart(ctx context.Context, at int) error {
	p, err := server.Start(n.spec, n.opts[at])
	if err != nil {
		return err
	}
	n.procs[at] = p
	if err := n.awaitOne(ctx, at, known{key: probe}); err != nil {
		return fmt.Errorf("wait until a member serves again: %w", err)
	}
	_, err = n.awaitLeader(ctx, n.all())
	return err
}

// gap measures the longest time between two consecutive successful writes. It is safe for concurrent use.
type gap struct {
	mu          sync.Mutex
	last        time.Time     // the last success
	longest     time.Duration // the longest gap that has ended since gap.begin was called
	nextSuccess chan struct{} // closed by the next success; nil when nobody waits
}

func (g *gap) success() {
	g.mu.Lock()
	defer g.mu.Unlock()
	now := time.Now()
	if !g.last.IsZero() {
		g.longest = max(g.longest, now.Sub(g.last))
	}
	g.last = now
	if g.nextSuccess != nil {
		close(g.nextSuccess)
		g.nextSuccess = nil
	}
}

// begin starts a new measurement. The first gap is measured from the last successful write before this call.
func (g *gap) begin() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.longest = 0
}

// next returns a channel that the next success closes.
func (g *gap) next() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.nextSuccess == nil {
		g.nextSuccess = make(chan struct{})
	}
	return g.nextSuccess
}

// end returns the longest gap since gap.begin was called.
func (g *gap) end() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.longest
}
