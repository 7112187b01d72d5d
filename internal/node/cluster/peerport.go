package cluster

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// This file has the peer port of a server that is no member yet: a Vacancy or a Newcomer.

// callInterval is longer than the time between two calls of a running member, which dials every second.
var callInterval = 5 * time.Second

var errListening = errors.New("the server listens for a few seconds, in case members of a running cluster call it")

// peerPortStopTimeout is short, because the callers of a server that is no member ask again.
const peerPortStopTimeout = time.Millisecond

// servePeerPort serves the peer URLs until closePort is called. The handler gets the calls of all services that are not registered.
func servePeerPort(ctx context.Context, o Options, others grpc.StreamHandler, register func(*grpc.Server)) (closePort func(), _ error) {
	listeners, err := o.Listen()
	if err != nil {
		return nil, err
	}
	g := grpc.NewServer(append(peer.ServerOptions(), grpc.Creds(peer.Credentials(listen.Credentials())), grpc.UnknownServiceHandler(others))...)
	register(g)
	server := listen.NewServer(listen.ServerOptions{Listeners: listeners, Name: "peer", Log: o.Logger, GRPC: g, StopTimeout: peerPortStopTimeout})
	ctx, stop := context.WithCancel(ctx)
	var serving sync.WaitGroup
	serving.Go(func() {
		if err := server.Run(ctx); err != nil && ctx.Err() == nil {
			o.Logger.Error("the peer port has failed", "error", err)
		}
	})
	return func() { stop(); serving.Wait() }, nil
}

// memberCalls remembers the last call of a running member. It is safe for concurrent use.
type memberCalls struct {
	mu   sync.Mutex
	from string
	at   time.Time
}

// note records a call that opens a stream of Raft's messages.
func (c *memberCalls) note(stream grpc.ServerStream) {
	if method, _ := grpc.MethodFromServerStream(stream); method == peerpb.Peer_Messages_FullMethodName {
		c.noteFrom(stream.Context())
	}
}

func (c *memberCalls) noteFrom(ctx context.Context) {
	if from, ok := grpcpeer.FromContext(ctx); ok {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.from = from.Addr.String()
		c.at = time.Now()
	}
}

// recent returns the caller's address, if a member has called within callInterval.
func (c *memberCalls) recent() (from string, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.from, time.Since(c.at) < callInterval
}
