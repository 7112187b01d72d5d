package simdb

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// These are the timeouts that the driver sets in Postgres.
const (
	idleInTransaction = 2 * time.Second
	lockTimeout       = 5 * time.Second
)

// tableCheck is how often a backend looks whether the table is free again.
const tableCheck = 20 * time.Millisecond

var errLockTimeout = &pgconn.PgError{Severity: "ERROR", Code: "55P03", Message: "canceling statement due to lock timeout"}

// backend is the database's end of a connection. The wire carries only the number of a request, and one byte for its response.
type backend struct {
	db   *DB
	conn net.Conn
	ctx  context.Context
	end  context.CancelFunc
	// inTransaction is set while the backend has the lock, or waits for it. DB.mu guards it.
	inTransaction bool
	hasLock       bool
}

func (b *backend) serve() {
	db := b.db
	defer db.locked(func() { delete(db.backends, b) })
	defer b.rollBack()
	defer b.end()
	for {
		var deadline time.Time
		if b.hasLock {
			deadline = time.Now().Add(idleInTransaction)
		}
		var wire [8]byte
		if _, err := io.ReadFull(withDeadline(b.conn, deadline), wire[:]); err != nil || b.ctx.Err() != nil {
			return
		}
		var run func(*backend)
		db.locked(func() {
			number := binary.BigEndian.Uint64(wire[:])
			run = db.requests[number]
			delete(db.requests, number)
		})
		if run(b); b.ctx.Err() != nil {
			return
		}
		if _, err := b.conn.Write(wire[:1]); err != nil {
			return
		}
	}
}

func withDeadline(c net.Conn, deadline time.Time) net.Conn {
	_ = c.SetReadDeadline(deadline) // the read reports a closed connection
	return c
}

// awaitTable waits until nobody locks the table.
func (b *backend) awaitTable(ctx context.Context) error {
	for !b.db.tableIsFree() {
		if !wait.Sleep(ctx, tableCheck) {
			return errLockTimeout
		}
	}
	return nil
}

func (db *DB) tableIsFree() (free bool) {
	db.locked(func() { free = db.tableLocks == 0 })
	return free
}

// read returns the log for a statement that only reads.
func (b *backend) read() (*memory.Log, error) {
	err := b.awaitTable(b.ctx)
	return b.db.Reader(), err
}

// begin takes the lock, unless a turn has done so.
func (b *backend) begin() error {
	if b.hasLock {
		return nil
	}
	ctx, cancel := context.WithTimeout(b.ctx, lockTimeout)
	defer cancel()
	b.db.locked(func() { b.inTransaction = true })
	err := b.awaitTable(ctx)
	if err == nil {
		select {
		case b.db.lock <- struct{}{}:
			b.hasLock = true
			return nil
		case <-ctx.Done():
			err = errLockTimeout
		}
	}
	b.rollBack()
	return err
}

func (b *backend) rollBack() {
	b.db.locked(func() { b.inTransaction = false })
	if b.hasLock {
		b.hasLock = false
		<-b.db.lock
	}
}

// write commits a change, if its condition holds under the lock. The condition is called with DB.mu held.
func (b *backend) write(c commit, condition func() error) (err error) {
	if err := b.begin(); err != nil {
		return err
	}
	defer b.rollBack()
	db, kind, outcome := b.db, Append, Answered
	if c.batch == nil {
		kind = Scrub
	}
	if db.locked(func() { err = condition() }); err != nil {
		return err
	}
	if db.opts.OnCommit != nil {
		outcome = db.opts.OnCommit(kind)
	}
	if outcome == BrokenBefore {
		b.end()
	}
	db.locked(func() {
		if err = b.ctx.Err(); err == nil { // a failover may have ended the transaction
			err = db.apply(c)
		}
		if err == nil && kind == Append {
			db.notify()
		}
	})
	if outcome == BrokenAfter {
		b.end()
	}
	if err == nil && kind == Scrub && db.opts.OnScrubbed != nil {
		db.opts.OnScrubbed()
	}
	return err
}
