package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/keelson-io/keelson/drivers/drivertest"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// running is a log whose Run method is active.
type running struct {
	*Log
	faults *faults
	cancel context.CancelFunc
	ended  chan struct{}
	once   sync.Once
}

func runLog(l *Log) *running {
	ctx, cancel := context.WithCancel(context.Background())
	r := &running{Log: l, cancel: cancel, ended: make(chan struct{})}
	go func() {
		defer close(r.ended)
		_ = l.Run(ctx)
	}()
	return r
}

func (r *running) Close() error {
	r.once.Do(func() {
		r.cancel()
		<-r.ended
	})
	return r.Log.Close()
}

// TestMain stops the shared database servers after all tests have run.
func TestMain(m *testing.M) {
	code := m.Run()
	for _, close := range slices.Backward(atEnd) {
		if err := close(); err != nil {
			fmt.Println("--- FAIL: the cleanup after all tests:", err)
			code = 1
		}
	}
	os.Exit(code)
}

var (
	atEnd  []func() error
	shared struct {
		sync.Mutex
		server *pg.Server
		n      atomic.Int64
	}
)

// sharedServer returns a server for all tests that do not stop or reconfigure it.
func sharedServer(t *testing.T) *pg.Server {
	t.Helper()
	shared.Lock()
	defer shared.Unlock()
	if shared.server == nil {
		// Autovacuum's snapshot would keep deleted rows, and its lock would postpone an upgrade.
		s, err := pg.Start(context.Background(), pg.Options{Settings: map[string]string{"autovacuum": "off"}})
		if err != nil {
			t.Fatal(err)
		}
		shared.server = s
		atEnd = append(atEnd, s.Close)
	}
	return shared.server
}

// place returns options for a new log with a unique name.
func place(t *testing.T) Options {
	t.Helper()
	return Options{URL: sharedServer(t).URL("postgres"), Name: fmt.Sprintf("log_%d_%d", os.Getpid(), shared.n.Add(1)), Logger: slog.New(slog.DiscardHandler)}
}

func TestContract(t *testing.T) { runContract(t, place, childrenThere) }

// The contract also holds for logs that share a Database.
func TestContractDatabase(t *testing.T) {
	sweep.Repeats(t, "TestContract")
	f := new(faults)
	o := place(t)
	o.dial = f.dial
	db := host(t, o)
	drivertest.Run(t, drivertest.Harness{
		Shared: true,
		New:    func(t *testing.T) string { return place(t).Name },
		Open: func(name string) (drivertest.Log, error) {
			l, err := Open(context.Background(), Options{Database: db, Name: name})
			if err != nil {
				return nil, err
			}
			return runLog(l), nil
		},
		Doubt: func(_ *testing.T, _ drivertest.Log, d drivertest.Doubt) {
			f.arm(fault{at: atCommit, forward: d.Done})
		},
	})
}

// The contract also holds behind pgbouncer in transaction mode, in a database with the worst possible defaults.
func TestContractBouncer(t *testing.T) {
	sweep.Repeats(t, "TestContract")
	var mu sync.Mutex
	var bouncer *pg.Bouncer
	database := fmt.Sprintf("hostile_%d", shared.n.Add(1))
	runContract(t, func(t *testing.T) Options {
		mu.Lock()
		defer mu.Unlock()
		o := place(t)
		if bouncer == nil {
			b, err := pg.StartBouncer(context.Background(), sharedServer(t), pg.BouncerOptions{PoolMode: "transaction"})
			if err != nil {
				t.Fatal(err)
			}
			bouncer = b
			atEnd = append(atEnd, b.Close)
			hostileDatabase(t, sharedServer(t), database)
		}
		o.URL = bouncer.URL(database)
		return o
	}, childrenThere+" AND state <> 'idle'") // pgbouncer keeps idle connections open
}

// runContract runs the suite. The parameter "left" is a query that counts the remaining sessions of killed processes.
func runContract(t *testing.T, place func(*testing.T) Options, left string) {
	drivertest.Run(t, drivertest.Harness{
		Durable: true,
		Shared:  true,
		New: func(t *testing.T) string {
			o := place(t)
			return o.URL + " " + o.Name
		},
		Open: func(place string) (drivertest.Log, error) {
			f := new(faults)
			url, name, _ := strings.Cut(place, " ")
			if shared.server == nil {
				url += "&application_name=" + child
			} else if err := shared.server.Await(context.Background(), left, "0"); err != nil {
				return nil, err
			}
			l, err := Open(context.Background(), Options{URL: url, Name: name, Logger: slog.New(slog.DiscardHandler), dial: f.dial})
			if err != nil {
				return nil, err
			}
			r := runLog(l)
			r.faults = f
			return r, nil
		},
		Doubt: func(t *testing.T, l drivertest.Log, d drivertest.Doubt) {
			l.(*running).faults.arm(fault{at: atCommit, forward: d.Done})
		},
	})
}

const (
	// child is the application_name of the processes that the crash test kills.
	child = "child"
	// childrenThere counts the sessions of child processes. Tests wait until the count is 0, because the session of a killed child may
	// still write.
	childrenThere = "SELECT count(*) FROM pg_stat_activity WHERE application_name = '" + child + "'"
)

// fault cuts a connection at the first write that contains the given bytes.
type fault struct {
	at      []byte
	forward bool // deliver that write, but drop the response
}

// atCommit matches the statement COMMIT. Without its last byte it would also match the READ COMMITTED of a Database's rounds, which run in
// the background.
var atCommit = []byte(commitSQL + "\x00")

// faults is a dialer that injects faults. The fault passed to faults.arm fires once, on the first connection with a matching write.
type faults struct{ next atomic.Pointer[fault] }

func (f *faults) arm(next fault) { f.next.Store(&next) }

func (f *faults) dial(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &faultyConn{Conn: c, faults: f}, nil
}

type faultyConn struct {
	net.Conn
	faults *faults
	cut    atomic.Bool
}

// Read fails once the fault has cut the connection. pgconn starts to read during a slow Write, so without this check it could get the
// response that the test wants to drop.
func (c *faultyConn) Read(b []byte) (int, error) {
	if c.cut.Load() {
		return 0, net.ErrClosed
	}
	return c.Conn.Read(b)
}

func (c *faultyConn) Write(b []byte) (int, error) {
	next := c.faults.next.Load()
	if next == nil || !bytes.Contains(b, next.at) || !c.faults.next.CompareAndSwap(next, nil) {
		return c.Conn.Write(b)
	}
	c.cut.Store(true)
	n, err := len(b), error(nil)
	if next.forward {
		if n, err = c.Conn.Write(b); err == nil {
			err = awaitReady(c.Conn)
		}
	}
	return n, errors.Join(err, c.Conn.Close())
}

// awaitReady reads a whole response. The first bytes do not prove that the transaction has ended, because pgbouncer answers
// some messages itself.
func awaitReady(r io.Reader) error {
	for f := pgproto3.NewFrontend(r, nil); ; {
		m, err := f.Receive()
		if err != nil {
			return err
		}
		if _, ok := m.(*pgproto3.ReadyForQuery); ok {
			return nil
		}
	}
}

// test/sim/simdb stands in for this driver, and passes the same cases.
func TestContractRemote(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	service := pg.RunService(t)
	drivertest.RunRemote(t, drivertest.RemoteHarness{
		Harness: drivertest.Harness{
			Shared: true,
			New:    func(*testing.T) string { return fmt.Sprint("log_", shared.n.Add(1)) },
			Open: func(name string) (drivertest.Log, error) {
				l, err := Open(context.Background(), Options{URL: service.URL(), Name: name, Logger: slog.New(slog.DiscardHandler)})
				if err != nil {
					return nil, err
				}
				return runLog(l), nil
			},
		},
		Fork: func(*testing.T, string) func() { return service.Fork() },
	})
}
