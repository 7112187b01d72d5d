package pg

import (
	"bytes"
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

// Balancer imitates a pooler that sends chosen requests to a standby, whatever their comments say. The client must wait for each
// response, and must use neither TLS nor prepared statements.
type Balancer struct {
	// Standby has the state that the primary had at NewBalancer, and replays nothing more.
	Standby *Server
	text    atomic.Pointer[[]byte]
}

// NewBalancer starts a standby of the primary, and closes it when the test ends.
func NewBalancer(tb testing.TB, primary *Server) *Balancer {
	tb.Helper()
	return &Balancer{Standby: RunLateStandby(tb, primary)}
}

// RunLateStandby starts a standby that receives the primary's commits, but does not replay them. It is closed when the test ends.
func RunLateStandby(tb testing.TB, primary *Server) *Server {
	tb.Helper()
	standby, err := primary.Standby(tb.Context())
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = standby.Close() })
	_, err = standby.Query(tb.Context(), "SELECT pg_wal_replay_pause()")
	if err := errors.Join(err, standby.Await(tb.Context(), "SELECT pg_get_wal_replay_pause_state()", "paused")); err != nil {
		tb.Fatal(err)
	}
	return standby
}

// Divert sends the requests that contain a text to the standby from now on.
func (b *Balancer) Divert(text string) { b.text.Store(new([]byte(text))) }

// Dial is a pgconn.DialFunc for the primary's database "postgres".
func (b *Balancer) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	standby, err := pgconn.Connect(ctx, b.Standby.URL(Superuser))
	if err != nil {
		return nil, err
	}
	primary, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, errors.Join(err, standby.Close(ctx))
	}
	return &balanced{Conn: primary, standby: standby.Conn(), balancer: b}, nil
}

// balanced is a connection to both servers.
type balanced struct {
	net.Conn
	standby  net.Conn
	balancer *Balancer
	diverted atomic.Bool // the last request went to the standby
}

func (c *balanced) current() net.Conn {
	if c.diverted.Load() {
		return c.standby
	}
	return c.Conn
}

func (c *balanced) Write(request []byte) (int, error) {
	text := c.balancer.text.Load()
	c.diverted.Store(text != nil && bytes.Contains(request, *text))
	return c.current().Write(request)
}

func (c *balanced) Read(p []byte) (int, error) { return c.current().Read(p) }

func (c *balanced) SetDeadline(t time.Time) error {
	return errors.Join(c.Conn.SetDeadline(t), c.standby.SetDeadline(t))
}

func (c *balanced) Close() error { return errors.Join(c.Conn.Close(), c.standby.Close()) }
