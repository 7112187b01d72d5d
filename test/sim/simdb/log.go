package simdb

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/cluster/equals"
)

// Client is what a Log needs of its process.
type Client struct {
	// Dial opens a connection to the listener of DB.Serve.
	Dial func(context.Context) (net.Conn, error)
	// Seam is called at each Moment, and may block. Optional.
	Seam func(Moment)
}

// Moment is a point in a call of the database.
type Moment string

// A call passes the first two moments in each round trip. Hold also passes the third, when it has the lock.
const (
	BeforeRequest Moment = "a request to the database"
	AfterResponse Moment = "a response of the database"
	InTurn        Moment = "a turn"
)

const connections = 8

var errFenced = errors.New("the write was given up before it arrived")

// Log is one server's driver.
type Log struct {
	db     *DB
	client Client
	open   context.Context // ends with Close
	close  context.CancelFunc
	idle   chan net.Conn
	// fenced is the number of the last write that must no longer land. It is a row of the database, so DB.mu guards it.
	fenced uint64

	mu         sync.Mutex
	writes     uint64 // numbers the writes
	unresolved uint64 // the number of the last write with an unknown outcome, or 0
	epoch      uint64
	own        drivers.End // of the last append
	turn       *turn
}

var _ equals.Remote = (*Log)(nil)

// Open makes a first connection.
func (db *DB) Open(ctx context.Context, c Client) (*Log, error) {
	if c.Seam == nil {
		c.Seam = func(Moment) {}
	}
	l := &Log{db: db, client: c, idle: make(chan net.Conn, connections)}
	l.open, l.close = context.WithCancel(context.Background())
	conn, err := l.acquire(ctx)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	l.release(conn, nil)
	return l, nil
}

// Close ends all calls.
func (l *Log) Close() error {
	l.close()
	l.closeIdle()
	return nil
}

// Run has no work, because each waiting call polls by itself.
func (l *Log) Run(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func (l *Log) locked(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

func (l *Log) observe(timeline uint64) { l.locked(func() { l.epoch = max(l.epoch, timeline) }) }

// Epoch implements drivers.Shared.
func (l *Log) Epoch() (epoch uint64) {
	l.locked(func() { epoch = l.epoch })
	return epoch
}

// writable returns the error for a write that must not begin.
func (l *Log) writable(ctx context.Context) (err error) {
	l.locked(func() {
		if err = l.usable(ctx); err == nil && l.unresolved != 0 {
			err = drivers.ErrUnresolved
		}
	})
	return err
}

// write sends a transaction once. conn is that of a turn, or nil.
func (l *Log) write(ctx context.Context, conn net.Conn, c commit, condition func() error) error {
	if conn == nil {
		err := l.retry(ctx, func() (err error) {
			if err = l.writable(ctx); err == nil {
				conn, err = l.acquire(ctx)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	var number uint64
	l.locked(func() {
		l.writes++
		number = l.writes
	})
	_, err := exchange(context.WithoutCancel(ctx), l, conn, func(b *backend) (any, error) {
		return nil, b.write(c, func() error {
			if number <= l.fenced {
				return errFenced
			}
			return condition()
		})
	})
	if l.release(conn, err); errors.Is(err, errBroken) {
		l.locked(func() { l.unresolved = max(l.unresolved, number) })
		return fmt.Errorf("%w: %w", drivers.ErrUncertain, err)
	}
	return err
}

// Append implements drivers.Log.
func (l *Log) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	var t *turn
	l.locked(func() { t = l.turn })
	if err := errors.Join(batch.Validate(), l.writable(ctx)); err != nil {
		t.Release()
		return err
	}
	sent := *batch
	sent.Entries = slices.Clone(batch.Entries)
	for i, e := range sent.Entries {
		sent.Entries[i].Meta, sent.Entries[i].Value = bytes.Clone(e.Meta), bytes.Clone(e.Value)
	}
	var before drivers.End
	l.locked(func() {
		before, l.own = l.own, drivers.End{Position: after.Position + int64(len(sent.Entries)), Batch: sent.ID}
	})
	err := l.write(ctx, t.take(), commit{batch: &sent}, func() error {
		if l.db.store.Bounds().End != after {
			return drivers.ErrConflict
		}
		return nil
	})
	if err != nil {
		l.locked(func() { l.own = before })
	}
	return err
}

// Scrub implements drivers.Log.
func (l *Log) Scrub(ctx context.Context, positions []int64) error {
	return l.write(ctx, nil, commit{positions: slices.Clone(positions)}, func() error { return nil })
}

// ScrubIn implements drivers.Shared.
func (l *Log) ScrubIn(ctx context.Context, epoch uint64, positions []int64) error {
	if epoch != l.Epoch() {
		return drivers.ErrEpoch
	}
	var found atomic.Uint64
	defer func() { l.observe(found.Load()) }()
	return l.write(ctx, nil, commit{positions: slices.Clone(positions)}, func() error {
		if found.Store(l.db.timeline); l.db.timeline != epoch {
			return drivers.ErrEpoch
		}
		return nil
	})
}

// turn is a transaction that has the lock, until the database ends it.
type turn struct {
	log    *Log
	conn   net.Conn
	bounds drivers.Bounds
}

// Hold implements drivers.Shared.
func (l *Log) Hold(ctx context.Context) (drivers.Turn, error) {
	t := &turn{log: l}
	err := l.retry(ctx, func() (err error) {
		if err = l.writable(ctx); err != nil {
			return err
		}
		if t.conn, err = l.acquire(ctx); err != nil {
			return err
		}
		t.bounds, err = exchange(ctx, l, t.conn, func(b *backend) (drivers.Bounds, error) {
			if err := b.begin(); err != nil {
				return drivers.Bounds{}, err
			}
			return b.db.Reader().ReadIndex(b.ctx)
		})
		if err != nil {
			l.release(t.conn, err)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	l.locked(func() { l.turn = t })
	l.client.Seam(InTurn)
	return t, nil
}

func (t *turn) Bounds() drivers.Bounds { return t.bounds }

// take ends the turn, and returns its connection. It returns nil for a turn that is nil, or has ended.
func (t *turn) take() (conn net.Conn) {
	if t != nil {
		t.log.locked(func() {
			if t.log.turn == t {
				t.log.turn, conn = nil, t.conn
			}
		})
	}
	return conn
}

func (t *turn) Release() {
	if conn := t.take(); conn != nil {
		_, err := exchange(context.Background(), t.log, conn, func(b *backend) (any, error) {
			b.rollBack()
			return nil, nil
		})
		t.log.release(conn, err)
	}
}
