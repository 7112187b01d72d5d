package simdb

import (
	"context"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
)

// Options configures a DB. All fields are optional.
type Options struct {
	// Poll is how often a waiting Log asks for the end of the log. Default: one second, as in the driver.
	Poll time.Duration
	// OnCommit is called before each append and scrub commits, with the lock held. It may block.
	OnCommit func(Write) Outcome
	// OnScrubbed is called after a scrub has committed. It must not block.
	OnScrubbed func()
}

// Write is a kind of transaction.
type Write string

// These are the kinds.
const (
	Append Write = "append"
	Scrub  Write = "scrub"
)

// Outcome is what becomes of a write.
type Outcome int

// A write is committed and answered, or its connection breaks just before or just after the commit.
const (
	Answered Outcome = iota
	BrokenBefore
	BrokenAfter
)

// State is the content of a database at one moment.
type State struct{ commits []commit }

// commit is an append, or a scrub of some positions.
type commit struct {
	batch     *drivers.Batch
	positions []int64
}

// DB is a database with one log.
type DB struct {
	opts Options
	lock chan struct{} // is full while a backend has the lock

	mu       sync.Mutex
	state    State
	store    *memory.Database // has the result of state
	timeline uint64
	moves    int64
	servers  []presence
	space    space
	backends map[*backend]bool
	requests map[uint64]func(*backend) // on their way, by the number on the wire
	sent     uint64
	notified chan struct{} // closed and replaced by each notification
	// These count the faults that have not ended.
	down, deaf, tableLocks int
}

// New returns an empty database.
func New(o Options) *DB {
	if o.Poll == 0 {
		o.Poll = time.Second
	}
	return &DB{
		opts: o, lock: make(chan struct{}, 1), store: memory.NewDatabase(), timeline: 1,
		backends: map[*backend]bool{}, requests: map[uint64]func(*backend){}, notified: make(chan struct{}),
	}
}

func (db *DB) locked(f func()) {
	db.mu.Lock()
	defer db.mu.Unlock()
	f()
}

// Serve takes the connections of a listener, until that is closed.
func (db *DB) Serve(l net.Listener) {
	for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
		b := &backend{db: db, conn: conn}
		b.ctx, b.end = context.WithCancel(context.Background())
		context.AfterFunc(b.ctx, func() { conn.Close() })
		db.locked(func() {
			if db.backends[b] = true; db.down > 0 {
				b.end()
			}
		})
		go b.serve()
	}
}

// State returns what a standby would have if it received nothing more.
func (db *DB) State() (s State) {
	db.locked(func() { s.commits = slices.Clip(db.state.commits) })
	return s
}

// WithoutLastScrubs returns the state right after the last append. It reports whether that differs.
func (s State) WithoutLastScrubs() (State, bool) {
	n := len(s.commits)
	for n > 0 && s.commits[n-1].batch == nil {
		n--
	}
	return State{slices.Clip(s.commits[:n])}, n < len(s.commits)
}

// Move makes Log.Home show that the database is another one. A real failover always does that. But a start may then raise the
// revision, which the history of an era has no room for. So only the disasters call Move.
func (db *DB) Move() { db.locked(func() { db.moves++ }) }

// FailOver replaces the database by a promoted standby. The argument gets the present state, and returns the standby's.
// All transactions end. So do all connections, unless a pooler keeps the idle ones.
func (db *DB) FailOver(standby func(State) State, pooled bool) {
	db.mu.Lock()
	defer db.mu.Unlock()
	commits := standby(db.state).commits
	db.state, db.store, db.space, db.servers = State{}, memory.NewDatabase(), space{}, nil
	for _, c := range commits {
		if err := db.apply(c); err != nil {
			panic(err) // each has been applied to the same state before
		}
	}
	db.timeline++
	for b := range db.backends {
		if !pooled || b.inTransaction {
			b.end()
		}
	}
}

// Crash ends all connections, and refuses new ones until end is called. The list of servers is lost, as an unlogged table is.
func (db *DB) Crash() (end func()) {
	end = db.count(&db.down)
	db.locked(func() {
		db.servers = nil
		for b := range db.backends {
			b.end()
		}
	})
	return end
}

// LoseNotifications drops all notifications until end is called.
func (db *DB) LoseNotifications() (end func()) { return db.count(&db.deaf) }

// LockTable makes all reads and writes of the log wait until end is called, as a rewrite does.
func (db *DB) LockTable() (end func()) { return db.count(&db.tableLocks) }

func (db *DB) count(faults *int) (end func()) {
	db.locked(func() { *faults++ })
	return func() { db.locked(func() { *faults-- }) }
}

// Reader returns a direct view of the present log, without faults. It must not be written to.
func (db *DB) Reader() (l *memory.Log) {
	db.locked(func() { l = db.store.Open() })
	return l
}

// apply is called with the lock held.
func (db *DB) apply(c commit) error {
	if c.batch != nil {
		if _, err := db.store.AppendForeign(c.batch); err != nil {
			return err
		}
		db.space.add(db.store.Bounds().End.Position, c.batch.Entries)
	} else {
		if err := db.store.Open().Scrub(context.Background(), c.positions); err != nil {
			return err
		}
		db.space.remove(c.positions)
	}
	db.state.commits = append(db.state.commits, c)
	return nil
}

// notify is called with the lock held.
func (db *DB) notify() {
	if db.deaf == 0 {
		close(db.notified)
		db.notified = make(chan struct{})
	}
}
