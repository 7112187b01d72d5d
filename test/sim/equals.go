package sim

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/test/sim/simdb"
	"github.com/keelson-io/keelson/test/sim/simnet"
)

// This file has what only equal servers on one log need, as on Postgres. checks_equals.go has their checks, and disasters_equals.go the
// failover that loses writes.

const (
	sharedLog    = "a shared log"
	databaseHost = "postgres"

	pathLostScrubs  = "database: a failover loses scrubs"
	pathStalledTurn = "database: a server stalls in its turn"
)

func onSharedLog(p *plan) bool { return p.shared }

// alsoOnSharedLog names the rows of the other tables that need neither Raft nor a disk.
var alsoOnSharedLog = []string{
	"continuous backup", "snapshots", "encryption", "share", "small buffers", "floods", "small quota", "small quota in a database", history, "patrol", "progress notifications",
	seamRead, seamShare, seamDatabase,
	"delay", "broken connections", "pause", "restart", "kill", "power cut", "power cut of all", "starved process", clockJump, startInFuture,
	flakyBucket, "cut from the bucket",
	"rolling restart", "defragment", setQuota, "turn authentication on", "paste the remedies",
}

// sharedLogRows has the names of all that a plan with a shared log may have.
var sharedLogRows []string

func init() { // the tables' functions lead back to this variable
	sharedLogRows = slices.Concat(alsoOnSharedLog, namesOf(shareFaults), namesOf(databaseFaults), namesOf(databaseDisasters))
}

var databaseFaults = []fault{
	cutFromDatabase,
	heldResponses,
	{kind{"uncertain commits", onSharedLog}, (*world).breakCommits},
	{kind{"stalled commits", onSharedLog}, func(w *world, _ *node) func() { return w.db.stall.shut() }},
	{kind{"lost notifications", onSharedLog}, func(w *world, _ *node) func() { return w.db.LoseNotifications() }},
	crashedDatabase,
	{kind{"failover without a lost write", onSharedLog}, (*world).failOverWhole},
	stalledHolder,
	lockedTable,
}

var (
	cutFromDatabase = fault{kind{"cut from the database", onSharedLog}, (*world).isolate}
	heldResponses   = fault{kind{"responses of the database are held", onSharedLog}, func(w *world, n *node) func() { return w.net.Cut(w.net.Host(databaseHost), n.host) }}
	crashedDatabase = fault{kind{"the database crashes", onSharedLog}, func(w *world, _ *node) func() { return w.db.Crash() }}
	stalledHolder   = fault{kind{"stalled lock holder", onSharedLog}, (*world).stallInTurn}
	lockedTable     = fault{kind{"locked table", onSharedLog}, func(w *world, _ *node) func() { return w.db.LockTable() }}
)

// database is the one that the servers share, with its faults.
type database struct {
	*simdb.DB
	stall    gate
	breaking atomic.Int64 // the percentage of commits whose connection breaks
	scrubs   trap[simdb.Write]
	turns    trap[*node]
}

func (w *world) serveDatabase() {
	db := new(database)
	db.DB = simdb.New(simdb.Options{
		OnCommit: func(simdb.Write) simdb.Outcome {
			w.dice.sleep(w.plan.syncTime)
			if db.stall.Yield(); w.dice.chance(int(db.breaking.Load())) {
				return pick(w.dice, simdb.BrokenBefore, simdb.BrokenAfter)
			}
			return simdb.Answered
		},
		OnScrubbed: func() { db.scrubs.pass(simdb.Scrub) },
	})
	l, err := w.net.Host(databaseHost).Start().Listen(context.Background(), nil, "tcp", ":5432")
	w.must(err)
	w.db = db
	go db.Serve(l)
}

func (w *world) openDatabase(ctx context.Context, from *simnet.Process, seam func(simdb.Moment)) (*simdb.Log, error) {
	dial := func(ctx context.Context) (net.Conn, error) { return from.Connect(ctx, databaseHost+":5432") }
	return w.db.Open(ctx, simdb.Client{Dial: dial, Seam: seam})
}

// connect implements server.Environment.Connect.
func (l *life) connect(ctx context.Context) (equals.Remote, error) {
	w := l.node.w
	log, err := w.openDatabase(ctx, l.net, func(at simdb.Moment) {
		if _ = l.pass(seamDatabase, string(at)); at == simdb.InTurn && !l.killed.Load() { // it is given no error to return
			w.db.turns.pass(l.node)
		}
		l.pause.Yield()
	})
	if err != nil {
		return nil, err
	}
	return log, nil
}

// equalFlags bind the machine's own address. All servers are in one process, and could not tell their seats apart otherwise.
func equalFlags(n *node) []string {
	return []string{"--name=" + n.name, "--datastore=postgres://" + databaseHost + "/keelson", "--listen-client-urls=http://" + n.host.IP().String() + ":2379"}
}

func (w *world) breakCommits(*node) func() {
	percent := pick[int64](w.dice, 10, 50)
	w.db.breaking.Add(percent)
	w.hurry(3 * time.Second)
	return func() { w.db.breaking.Add(-percent) }
}

func anything[T any](T) bool { return true }

// stallInTurn pauses the next server that has the database's lock, or the given one if none takes a turn.
func (w *world) stallInTurn(n *node) (end func()) {
	w.hurry(3 * time.Second)
	if !w.db.turns.spring(1, 3*time.Second, anything, func(holder *node) {
		w.tell("  %s stalls in its turn", holder)
		w.reach(pathStalledTurn)
		w.stalled.Store(holder)
		end = w.pause(holder)
	}) {
		w.stalled.Store(n)
		end = w.pause(n)
	}
	return end
}

// failOverWhole promotes a standby that has every append. It often waits for a scrub, which the standby then lacks.
func (w *world) failOverWhole(*node) func() {
	failOver := func(simdb.Write) {
		w.db.FailOver(func(primary simdb.State) simdb.State {
			standby, lacksScrubs := primary.WithoutLastScrubs()
			if lacksScrubs {
				w.reach(pathLostScrubs)
			}
			return standby
		}, w.dice.chance(50))
	}
	if !w.db.scrubs.spring(1+w.dice.intN(2), pick(w.dice, 0, 30*time.Second), anything, failOver) {
		failOver("")
	}
	return func() {}
}
