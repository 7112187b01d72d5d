// Package load has the simulator's clients, and checks all that they see. It knows the servers only by their API.
//
// An era begins on a store in any state. From then on only its clients, and the ends of leases, may change keys.
// The watchers' events form the model: the keys at each revision. Every answer names a revision, so no check must search for an order.
//
//   - An answer follows from the model at its revision. A write's events are those of that revision.
//   - A request sees each revision that any client had seen before it was sent, unless it is serializable.
//   - Each revision comes from one request, or from the end of a lease. A request without an answer makes at most one.
//   - A watcher gets exactly its events, in order and in whole revisions. Progress is never ahead of them.
//   - A lease lasts for its TTL after each renewal was sent, and then ends with all its keys.
//   - A lock is granted only to the first in its queue.
//
// The package must run in a testing/synctest bubble, whose clock the servers share. Era.mu guards all records, and nobody waits with it.
package load

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// These are the promises that Options.Broken may get.
const (
	Linearizable = "requests are linearizable"
	Watches      = "a watch has each event once, in order"
	Leases       = "a lease lasts for its time, and then ends"
	Locks        = "a lock has one holder"
	OneCluster   = "all answers come from one cluster"
	Progress     = "the clients can finish"
)

const (
	pathUnknownDone    = "a write without an answer was done"
	pathConflict       = "an update met a conflict"
	pathRefused        = "a write was refused for space or a quota"
	pathReadCompacted  = "a read met a compaction"
	pathStale          = "a serializable read was old"
	pathWatchOld       = "a watch began in the past"
	pathWatchCompacted = "a watch met a compaction"
	pathWatchFlood     = "a watcher slept through a flood"
	pathProgress       = "a watch reported progress"
	pathEager          = "a watch reported progress between two requests"
	pathExpiry         = "a lease expired with keys"
	pathLock           = "a lock was granted"
)

// Paths lists what Options.Reached may get.
var Paths = []string{
	pathUnknownDone, pathConflict, pathRefused, pathReadCompacted, pathStale, pathWatchOld, pathWatchCompacted, pathWatchFlood,
	pathProgress, pathEager, pathExpiry, pathLock,
}

// Options configures an era.
type Options struct {
	// Seed chooses the kinds of client, their pace and their requests.
	Seed uint64
	// Conns has a connection to each machine. A machine may be down, or no member.
	Conns []grpc.ClientConnInterface
	// FloodBytes adds floods of values of this size. Optional.
	FloodBytes int
	// Damage reports whether an error about damaged data is allowed now. Optional.
	Damage func() bool
	// Moves allows answers from several clusters, because the store moves from one to the next. Optional.
	Moves bool
	// Reached counts a rare path. Broken reports a broken promise. Neither may wait, except for Progress.
	Reached func(path string)
	Broken  func(promise string, err error)
}

// Era is a span of time with one linearizable history.
type Era struct {
	opts             Options
	kinds            []string
	pace             time.Duration // the longest pause of a client without a hurry
	writers, readers group
	serial           atomic.Int64 // makes values and lease IDs unique
	flooding         atomic.Bool
	bursts           chan burst
	updating         chan struct{} // nudged before each update; it has no buffer

	mu sync.Mutex
	Record
	cluster uint64
	seen    int64 // the highest revision that a client has seen
	// No compaction has passed mayCompact. One has reached compacted.
	mayCompact, compacted int64
	othersCompact         int
	explained             int64              // the last revision that explainRevisions has seen
	due                   map[int64][]func() // the checks that wait for a revision of the model
	unanswered            []*op
	leases                map[int64]*lease
	watchers              map[*watcher]bool
	hurryUntil            time.Time
	hurried               chan struct{} // closed and replaced by Hurry
}

// group is some clients that stop together.
type group struct {
	sync.WaitGroup
	cancel   context.CancelFunc
	stopping <-chan struct{}
}

func (g *group) stop() {
	g.cancel()
	g.Wait()
}

func everything() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte("/"), RangeEnd: []byte("0")} }

// Begin reads the store through the first connection, and starts the clients. All keys must begin with a slash.
func Begin(ctx context.Context, o Options) (*Era, error) {
	var base *pb.RangeResponse
	err := retry(func() (err error) {
		ctx, cancel := context.WithTimeout(ctx, patience)
		defer cancel()
		base, err = pb.NewKVClient(o.Conns[0]).Range(ctx, everything())
		return err
	})
	if err != nil {
		return nil, err
	}
	e := &Era{
		opts: o, Record: newRecord(base), cluster: base.Header.ClusterId, seen: base.Header.Revision, mayCompact: base.Header.Revision,
		due: map[int64][]func(){}, leases: map[int64]*lease{}, watchers: map[*watcher]bool{}, hurried: make(chan struct{}),
		bursts: make(chan burst), updating: make(chan struct{}),
	}
	rng := rand.New(rand.NewPCG(o.Seed, 0))
	e.serial.Store(rng.Int64N(1e6) * 1e6)
	e.pace = pick(rng, 4*time.Second, 10*time.Second, 20*time.Second)
	e.startClients(ctx, rng)
	return e, nil
}

func (e *Era) String() string {
	return fmt.Sprintf("revision %d; %s; pauses up to %v", e.first, strings.Join(e.kinds, ", "), e.pace)
}

// Hurry makes the clients fast for a while.
func (e *Era) Hurry(d time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if until := time.Now().Add(d); d > 0 && until.After(e.hurryUntil) {
		e.hurryUntil = until
		close(e.hurried)
		e.hurried = make(chan struct{})
	}
}

// Probe writes and reads through one connection.
func (e *Era) Probe(ctx context.Context, conn int) error {
	key := []byte("/probe")
	if err := e.send(ctx, conn, &pb.PutRequest{Key: key, Value: e.value(0)}).err; err != nil {
		return err
	}
	return e.send(ctx, conn, &pb.RangeRequest{Key: key}).err
}

// stray stands for a connection that is not among Options.Conns.
const stray = -1

// Stray writes through a connection to a store that may be fenced. A write that succeeds must fit into the history.
func (e *Era) Stray(ctx context.Context, conn grpc.ClientConnInterface) error {
	return e.sendBy(ctx, conn, &op{conn: stray, request: &pb.PutRequest{Key: []byte("/stray"), Value: e.value(0)}}).err
}

// Compact compacts at the last revision that clients have seen. It fails while the model lacks events.
func (e *Era) Compact(ctx context.Context, conn int) error {
	if err := e.checkModelIsWhole(); err != nil {
		return err
	}
	return e.newClient(conn).compactUpTo(ctx, 0)
}

// AllowCompaction lets the caller compact at any revision, until end is called. It fails while the model lacks events.
func (e *Era) AllowCompaction() (end func(), err error) {
	if err := e.checkModelIsWhole(); err != nil {
		return nil, err
	}
	e.locked(func() { e.othersCompact++ })
	return func() {
		time.AfterFunc(finishBound, func() { // a request without an answer may still be done
			e.locked(func() {
				e.othersCompact--
				e.mayCompact = max(e.mayCompact, e.seen)
			})
		})
	}, nil
}

// Finish stops the clients, and runs the last checks. The given connections must lead to sound members. The store then stands still.
func (e *Era) Finish(ctx context.Context, serving []int) *Record {
	e.writers.stop()
	// Write first: the server may still be committing a request that its client has given up, such as one for a lock.
	e.demand(Progress, func() error { return e.leaveLease(ctx, serving[0]) })
	e.demand(Leases, func() error { return e.endLeases(ctx, serving[0]) })
	for _, conn := range serving {
		e.demand(Progress, func() error { return e.send(ctx, conn, everything()).err })
	}
	e.demand(Watches, func() error { return errors.Join(e.checkModelIsWhole(), e.checkWatchersAreCurrent(serving)) })
	e.readers.stop()
	e.locked(e.explainRevisions)
	return &e.Record
}

// Audit replaces Finish in a run that has stalled. It checks all data that the servers give out, before and after an attempt to revive
// them. The result is the number of servers that have answered.
func (e *Era) Audit(ctx context.Context, revive func()) int {
	e.writers.stop()
	answered := map[int]bool{}
	for _, prepare := range []func(){func() {}, revive} {
		prepare()
		for conn := range e.opts.Conns {
			local := everything()
			local.Serializable = true
			if e.send(ctx, conn, local).err == nil {
				answered[conn] = true
			}
			if e.send(ctx, conn, everything()).err == nil {
				_ = retry(e.checkModelIsWhole) // the watchers may stall too
			}
		}
	}
	e.locked(e.explainRevisions)
	return len(answered)
}

// finishBound is how long each last step may take. It is longer than a short lease, or a watcher's sleep.
const finishBound = 2 * time.Minute

func retry(try func() error) error {
	for began := time.Now(); ; time.Sleep(time.Second) {
		if err := try(); err == nil || time.Since(began) > finishBound {
			return err
		}
	}
}

func (e *Era) demand(promise string, try func() error) {
	if err := retry(try); err != nil {
		e.opts.Broken(promise, err)
	}
}

func (e *Era) broken(promise, format string, args ...any) {
	e.opts.Broken(promise, fmt.Errorf(format, args...))
}

func (e *Era) locked(f func()) {
	e.mu.Lock()
	defer e.mu.Unlock()
	f()
}

func pick[T any](rng *rand.Rand, from ...T) T { return from[rng.IntN(len(from))] }

func clock(t time.Time) string { return t.UTC().Format("15:04:05.000") }
