package cluster

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Leader implements etcdv3.LeaderFinder.
func (c *Cluster) Leader(ctx context.Context) (etcdv3.Leader, error) {
	id, conn, err := c.findLeader(ctx)
	if err != nil || conn == nil {
		return nil, err
	}
	return remoteLeader{c.connections(), id, conn}, nil
}

// findLeader waits for a reachable leader and returns the connection to it, or nil if this server is the leader. The error is
// drivers.ErrNoLeader if this server's disk hangs.
func (c *Cluster) findLeader(ctx context.Context) (uint64, *grpc.ClientConn, error) {
	for {
		leader, leading, changed := c.leader()
		switch {
		case c.stalled():
			return 0, nil, drivers.ErrNoLeader
		case leading:
			return 0, nil, nil
		}
		if conn := c.Conn(leader); conn != nil {
			return leader, conn, nil
		}
		moved, cancel := context.WithCancel(ctx)
		go func() {
			select {
			case <-changed:
				cancel()
			case <-moved.Done():
			}
		}()
		conn := c.awaitConn(moved, leader)
		if conn == nil && leader == 0 {
			<-moved.Done()
		}
		cancel()
		if conn != nil {
			return leader, conn, nil
		}
		if err := ctx.Err(); err != nil {
			return 0, nil, err
		}
	}
}

// memberRetry is the pause between attempts to find or call a member.
const memberRetry = 100 * time.Millisecond

type remoteLeader struct {
	net  *peer.Network
	id   uint64
	conn *grpc.ClientConn
}

// Answer implements etcdv3.Leader.
func (l remoteLeader) Answer(ctx context.Context, method string, request []byte) (etcdv3.Answer, error) {
	span := spans.RemoteOf(ctx)
	a, err := l.net.Forward(ctx, l.id, &peerpb.Call{
		Method: method, Request: request, Caller: callerMessage(sqllog.CallerOf(ctx)), Certificate: sqllog.CertificateOf(ctx),
		Traceparent: span.Parent, Tracestate: span.State,
	})
	switch {
	case errors.Is(err, peer.ErrNotSent):
		return etcdv3.Answer{}, etcdv3.ErrNotSent
	case errors.Is(err, peer.ErrLost):
		return etcdv3.Answer{}, etcdv3.ErrLost
	case err != nil:
		return etcdv3.Answer{}, err
	}
	return etcdv3.Answer{
		Response: a.GetResponse(), Err: status.Error(codes.Code(a.GetCode()), a.GetText()), NotLeader: a.GetNotLeader(), Position: a.GetPosition(),
	}, nil
}

// Renew implements etcdv3.Leader.
func (l remoteLeader) Renew(ctx context.Context, lease int64) (ttl, position int64, err error) {
	resp, err := peerpb.NewPeerClient(l.conn).Renew(ctx, &peerpb.RenewRequest{Lease: lease})
	return resp.GetTtl(), resp.GetPosition(), err
}

// callerMessage converts a client's identity to the protobuf message that is sent to the leader with a forwarded request.
func callerMessage(c *mvcc.Caller) *peerpb.Caller {
	if c == nil {
		return nil
	}
	return &peerpb.Caller{User: c.User, Password: c.Password, LoginRevision: c.LoginRev}
}
