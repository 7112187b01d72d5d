package postgres

import (
	"context"
	"errors"
	"net"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// stopping is a dialer that simulates a frozen process. By default it freezes in the middle of the first large write. If the field
// "reading" is set, it freezes in the first large response. If the field "before" is set, it freezes before sending that text.
type stopping struct {
	reading bool
	before  string
	stopped chan struct{} // closed when the process stops
	resume  chan struct{} // close this to resume the process
	once    sync.Once
}

func (s *stopping) dial(ctx context.Context, network, address string) (net.Conn, error) {
	s.standStill()
	c, err := new(net.Dialer).DialContext(ctx, network, address)
	if err == nil {
		err = c.(*net.TCPConn).SetReadBuffer(large) // keep the kernel from buffering much of the unread response
	}
	return &stoppingConn{Conn: c, s: s}, err
}

// standStill blocks while the process is stopped.
func (s *stopping) standStill() {
	select {
	case <-s.stopped:
		<-s.resume
	default:
	}
}

func (s *stopping) stop() {
	s.once.Do(func() { close(s.stopped) })
	<-s.resume
}

// during returns once the process has stopped in a call. The channel gets the result of that call. On a busy machine a call may fail
// before it gets that far, because Postgres ends a transaction that is idle for two seconds. It is then repeated.
func (s *stopping) during(t *testing.T, call func() error) <-chan error {
	t.Helper()
	result := make(chan error, 1)
	for range 10 {
		go func() { result <- call() }()
		select {
		case <-s.stopped:
			return result
		case err := <-result:
			if err == nil {
				t.Fatal("the call has succeeded without a stop")
			}
			t.Logf("the call has failed before the stop: %v", err)
		}
	}
	t.Fatal("no call gets as far as the stop")
	return nil
}

type stoppingConn struct {
	net.Conn
	s    *stopping
	read atomic.Int64
}

// large is the number of bytes at which a stoppingConn freezes. Open sends and receives less, so Open does not freeze.
const large = 100_000

func (c *stoppingConn) Write(b []byte) (int, error) {
	c.s.standStill()
	if c.s.before != "" && strings.Contains(string(b), c.s.before) {
		c.s.stop()
	}
	if c.s.reading || len(b) < large {
		return c.Conn.Write(b)
	}
	n, err := c.Conn.Write(b[:len(b)/2])
	if err != nil {
		return n, err
	}
	c.s.stop()
	m, err := c.Conn.Write(b[n:])
	return n + m, err
}

func (c *stoppingConn) Read(b []byte) (int, error) {
	c.s.standStill()
	if c.s.reading && c.read.Load() > large {
		c.s.stop()
	}
	n, err := c.Conn.Read(b)
	c.read.Add(int64(n))
	return n, err
}

// asOwner returns the URL of a login role whose sessions switch to a separate role, the owner of the tables. This setup is common where
// credentials are rotated often.
func asOwner(t *testing.T, s *pg.Server) string {
	t.Helper()
	if _, err := s.Query(t.Context(), `CREATE ROLE owning; GRANT CREATE ON DATABASE postgres TO owning;
CREATE ROLE acting LOGIN PASSWORD 'acting' IN ROLE owning; ALTER ROLE acting SET role = owning`); err != nil {
		t.Fatal(err)
	}
	u, err := url.Parse(s.URL("postgres"))
	if err != nil {
		t.Fatal(err)
	}
	u.User = url.UserPassword("acting", "acting")
	return u.String()
}

// A writer must end a frozen server's connection before its own wait for the lock is over.
func TestProbesPrecedeLockTimeout(t *testing.T) {
	limit, err := time.ParseDuration(writeWait)
	if err != nil {
		t.Fatal(err)
	}
	if last := stoppedAfter + 2*probeInterval; last >= limit {
		t.Errorf("the probes need up to %v, but a writer waits only %v", last, limit)
	}
}

// A server that freezes in the middle of a message must not block other writers, even while holding the head row's lock. When the
// server resumes, it must learn that its append failed.
func TestStoppedHolder(t *testing.T) {
	slow.Test(t)
	big := &drivers.Batch{ID: drivers.BatchID{99}, Time: time.Now(), Entries: []drivers.Entry{{Kind: 1, Meta: []byte("m"), Value: make([]byte, 20<<20)}}}
	bouncer, err := pg.StartBouncer(t.Context(), sharedServer(t), pg.BouncerOptions{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = bouncer.Close() })
	for name, write := range map[string]func(l drivers.Shared, after drivers.End) error{
		"append":             func(l drivers.Shared, after drivers.End) error { return l.Append(context.Background(), after, big) },
		"append as an owner": func(l drivers.Shared, after drivers.End) error { return l.Append(context.Background(), after, big) },
		"pooled append":      func(l drivers.Shared, after drivers.End) error { return l.Append(context.Background(), after, big) },
		"append in a turn": func(l drivers.Shared, after drivers.End) error {
			if _, err := l.Hold(context.Background()); err != nil {
				return err
			}
			return l.Append(context.Background(), after, big)
		},
		"hold": func(l drivers.Shared, after drivers.End) error {
			turn, err := l.Hold(context.Background()) // Hold may retry and succeed
			if err == nil {
				turn.Release()
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			o := place(t)
			if name == "pooled append" {
				o.URL = bouncer.URL("postgres")
			}
			if name == "append as an owner" {
				o.URL = asOwner(t, sharedServer(t))
			}
			other := open(t, o)
			after := put(t, other, 1)
			s := &stopping{reading: name == "hold", stopped: make(chan struct{}), resume: make(chan struct{})}
			o.dial = s.dial
			l, err := Open(t.Context(), o)
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			if s.reading { // Hold's response includes new entries, so a large batch makes the response large
				if err := other.Append(t.Context(), after, big); err != nil {
					t.Fatal(err)
				}
				after = drivers.End{Position: after.Position + 1, Batch: big.ID}
			}
			wrote := s.during(t, func() error {
				if !s.reading {
					if _, err := l.ReadIndex(t.Context()); err != nil { // resolves an earlier attempt
						return err
					}
				}
				return write(l, after)
			})
			// This append waits for the lock, and must terminate the stopped server's connection. On a busy machine the lock timeout
			// of 5 s can come first.
			for range 4 {
				err = other.Append(t.Context(), after, batch(2))
				if pgErr, ok := errors.AsType[*pgconn.PgError](err); !ok || pgErr.Code != "55P03" {
					break
				}
			}
			if err != nil {
				t.Errorf("append beside a server that has stopped: %v", err)
			}
			close(s.resume)
			if err := <-wrote; err == nil && !s.reading {
				t.Error("the stopped server's append succeeded")
			}
			got, err := l.ReadIndex(t.Context())
			if want := (drivers.End{Position: after.Position + 1, Batch: drivers.BatchID{2}}); err != nil || got.End != want {
				t.Errorf("the log ends at %v, want %v (error %v)", got.End, want, err)
			}
			if err := l.Append(t.Context(), after, batch(3)); !errors.Is(err, drivers.ErrConflict) {
				t.Errorf("append where the log ended before: got %v, want ErrConflict", err)
			}
			put(t, l, 4)
		})
	}
}

// A server that freezes while it creates its tables does not block the creation of other logs.
func TestStoppedDuringMigration(t *testing.T) {
	slow.Test(t)
	s := &stopping{before: "CREATE TABLE", stopped: make(chan struct{}), resume: make(chan struct{})}
	o := place(t)
	o.dial = s.dial
	opened := s.during(t, func() error {
		l, err := Open(context.Background(), o)
		if err == nil {
			err = l.Close()
		}
		return err
	})
	put(t, open(t, place(t)), 1)
	close(s.resume)
	if err := <-opened; err != nil { // Open may have timed out
		t.Logf("Open on the stopped server: %v", err)
	}
	o.dial = nil
	put(t, open(t, o), 1)
}
