package simdb

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// These are the driver's defaults.
const (
	patience      = 5 * time.Second // for a database that cannot be reached
	answerTimeout = 15 * time.Second
)

const retryPause = 100 * time.Millisecond

// errBroken wraps an error that postgres.Await takes for an outage.
var errBroken = fmt.Errorf("the connection to the database has failed: %w", syscall.ECONNRESET)

// exchange runs a function in the backend of a connection. After errBroken the connection is closed, and the function may still run.
func exchange[T any](ctx context.Context, l *Log, conn net.Conn, run func(*backend) (T, error)) (none T, _ error) {
	type result struct {
		value T
		err   error
	}
	done := make(chan result, 1)
	var wire [8]byte
	l.db.locked(func() {
		l.db.sent++
		binary.BigEndian.PutUint64(wire[:], l.db.sent)
		l.db.requests[l.db.sent] = func(b *backend) {
			value, err := run(b)
			done <- result{value, err}
		}
	})
	l.client.Seam(BeforeRequest)
	keepForCaller, keepForLog := context.AfterFunc(ctx, func() { conn.Close() }), context.AfterFunc(l.open, func() { conn.Close() })
	_, err := conn.Write(wire[:])
	if err == nil {
		_, err = io.ReadFull(withDeadline(conn, time.Now().Add(answerTimeout)), wire[:1])
	}
	if keepForLog(); !keepForCaller() || err != nil {
		conn.Close()
		return none, fmt.Errorf("%w: %v", errBroken, cmp.Or(err, ctx.Err()))
	}
	l.client.Seam(AfterResponse)
	r := <-done
	return r.value, r.err
}

// usable returns the error for a call that must not begin.
func (l *Log) usable(ctx context.Context) error {
	if l.open.Err() != nil {
		return drivers.ErrClosed
	}
	return ctx.Err()
}

// retry repeats try while the database cannot be reached, for a while.
func (l *Log) retry(ctx context.Context, try func() error) error {
	for began := time.Now(); ; wait.Sleep(ctx, retryPause) {
		if err := l.usable(ctx); err != nil {
			return err
		}
		if err := try(); !errors.Is(err, errBroken) {
			return err
		} else if time.Since(began) > patience {
			return cmp.Or(l.usable(ctx), err)
		}
	}
}

// acquire returns an idle connection, or makes a new one.
func (l *Log) acquire(ctx context.Context) (net.Conn, error) {
	select {
	case conn := <-l.idle:
		return conn, nil
	default:
	}
	dialing, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	conn, err := l.client.Dial(dialing)
	if err != nil {
		return nil, fmt.Errorf("%w: %v", errBroken, err)
	}
	timeline, err := exchange(ctx, l, conn, func(b *backend) (timeline uint64, _ error) {
		b.db.locked(func() { timeline = b.db.timeline })
		return timeline, nil
	})
	l.observe(timeline)
	return conn, err
}

// release takes the error of a connection's last exchange. After a broken connection the idle ones are not trusted either.
func (l *Log) release(conn net.Conn, err error) {
	if errors.Is(err, errBroken) {
		l.closeIdle()
		return
	}
	select {
	case l.idle <- conn:
	default:
		conn.Close()
	}
}

func (l *Log) closeIdle() {
	for {
		select {
		case conn := <-l.idle:
			conn.Close()
		default:
			return
		}
	}
}

// ask runs a statement that is safe to repeat.
func ask[T any](ctx context.Context, l *Log, run func(*backend) (T, error)) (value T, err error) {
	err = l.retry(ctx, func() error {
		conn, err := l.acquire(ctx)
		if err == nil {
			value, err = exchange(ctx, l, conn, run)
			l.release(conn, err)
		}
		return err
	})
	return value, err
}

// do is like ask, for a statement without a result.
func (l *Log) do(ctx context.Context, run func(*backend) error) error {
	_, err := ask(ctx, l, func(b *backend) (any, error) { return nil, run(b) })
	return err
}
