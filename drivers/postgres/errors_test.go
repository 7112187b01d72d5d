package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// Only two codes mean damage. The driver retries after a pooler's errors.
func TestPoolerErrorsAreNoDamage(t *testing.T) {
	for code, damage := range map[string]bool{"XX000": false, "58000": false, "08P01": false, "XX001": true, "XX002": true} {
		var log testlog.Log
		o := place(t)
		o.URL, o.Patience = pg.RunRefuser(t, sharedServer(t), code, "no").URL("postgres"), 20*time.Millisecond
		o.Logger = slog.New(slog.NewTextHandler(&log, nil))
		_, err := Open(t.Context(), o)
		retried := strings.Contains(log.String(), "trying again")
		if err == nil || errors.Is(err, drivers.ErrCorrupt) != damage || retried == damage {
			t.Errorf("%s: got %v, retried: %v", code, err, retried)
		}
	}
}

// A pooler may lose its connection after the commit, and report that as an ordinary error. The append's outcome is then unknown.
func TestPoolerErrorAfterCommit(t *testing.T) {
	for _, code := range []string{"XX000", "58000", "08P01", "08006"} {
		var armed atomic.Bool
		o := place(t)
		o.dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			c, err := new(net.Dialer).DialContext(ctx, network, address)
			return &lyingConn{Conn: c, armed: &armed, code: code}, err
		}
		l := open(t, o)
		armed.Store(true)
		if err := l.Append(t.Context(), drivers.End{}, batch(1)); !errors.Is(err, drivers.ErrUncertain) {
			t.Errorf("%s: got %v, want ErrUncertain", code, err)
		}
		if got := end(t, l); got.Position != 1 {
			t.Errorf("%s: the log ends at %v, want the batch in it", code, got)
		}
	}
}

// lyingConn delivers an INSERT, and replaces the database's answer by an error. It does so once, after "armed" was set.
type lyingConn struct {
	net.Conn
	armed *atomic.Bool
	code  string
	lying atomic.Bool
}

func (c *lyingConn) Write(b []byte) (int, error) {
	if bytes.Contains(b, []byte("INSERT")) && c.armed.Swap(false) {
		c.lying.Store(true)
	}
	return c.Conn.Write(b)
}

func (c *lyingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil || !c.lying.Swap(false) {
		return n, err
	}
	if err := awaitReady(io.MultiReader(bytes.NewReader(b[:n]), c.Conn)); err != nil {
		return 0, fmt.Errorf("the real answer: %w", err)
	}
	lie, _ := (&pgproto3.ErrorResponse{Severity: "ERROR", SeverityUnlocalized: "ERROR", Code: c.code, Message: "lost"}).Encode(nil)
	lie, _ = (&pgproto3.ReadyForQuery{TxStatus: 'I'}).Encode(lie)
	return copy(b, lie), nil
}
