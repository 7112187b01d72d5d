package pg

import (
	"context"
	"net"
	"net/url"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/keelson-io/keelson/test/kit/relay"
)

// Refuser stands in for a pooler that has no connection to its database. It answers each login with an error, until Admit is called.
type Refuser struct {
	target   Target
	listener net.Listener
	refusal  pgproto3.ErrorResponse
	admitted chan struct{}
}

// RunRefuser starts a Refuser that answers with the given SQLSTATE and message. It stops when the test ends.
func RunRefuser(tb testing.TB, target Target, code, message string) *Refuser {
	tb.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		tb.Fatal(err)
	}
	r := &Refuser{target, l, pgproto3.ErrorResponse{Severity: "FATAL", Code: code, Message: message}, make(chan struct{})}
	var accepting sync.WaitGroup
	accepting.Go(func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go r.serve(c)
		}
	})
	tb.Cleanup(func() {
		_ = l.Close()
		accepting.Wait()
	})
	return r
}

// Address returns the host and port that the Refuser listens on.
func (r *Refuser) Address() string { return r.listener.Addr().String() }

// URL returns the target's URL, with the host and port replaced by those of the Refuser.
func (r *Refuser) URL(database string) string {
	u, _ := url.Parse(r.target.URL(database)) // this package has made the URL
	u.Host = r.Address()
	return u.String()
}

// Admit forwards all later connections to the target. Call it only once.
func (r *Refuser) Admit() { close(r.admitted) }

func (r *Refuser) serve(client net.Conn) {
	defer client.Close()
	select {
	case <-r.admitted:
		(&relay.Relay{Dial: relay.To(r.target.Address())}).Pass(context.Background(), client)
	default:
		b := pgproto3.NewBackend(client, client)
		if _, err := b.ReceiveStartupMessage(); err == nil {
			refusal := r.refusal
			b.Send(&refusal)
			_ = b.Flush()
		}
	}
}
