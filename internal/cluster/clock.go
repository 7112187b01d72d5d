package cluster

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/server/peer"
)

const (
	// clockKey is the metadata in which two members tell each other their time, on a call of MemberList.
	clockKey = "keelson-clock"
	// clockGrace bounds the wait for the other members after the first has answered.
	clockGrace = 200 * time.Millisecond
)

// SyncClock implements store.Roster.
func (c *Cluster) SyncClock(ctx context.Context) {
	if c.exchangeClocks(ctx) || c.InCharge() {
		c.clock.Agree()
	}
}

// exchangeTime advances the clock to the time in md, if there is one. It returns the metadata that tells the resulting time.
func (c *Cluster) exchangeTime(md metadata.MD) metadata.MD {
	var millis int64
	if values := md.Get(clockKey); len(values) == 1 {
		if parsed, err := strconv.ParseInt(values[0], 10, 64); err == nil {
			millis = parsed
		}
	}
	return metadata.Pairs(clockKey, strconv.FormatInt(c.clock.Advance(millis), 10))
}

// answerClock is the interceptor that serves exchangeClocks. It must run after the peer.Guard.
func (c *Cluster) answerClock(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if told := metadata.ValueFromIncomingContext(ctx, clockKey); len(told) > 0 && peer.From(ctx) != 0 {
		if err := grpc.SetHeader(ctx, c.exchangeTime(metadata.MD{clockKey: told})); err != nil {
			return nil, err
		}
	}
	return next(ctx, req)
}

// exchangeClocks tells the other members this member's time, and learns theirs. It reports whether any member has answered.
func (c *Cluster) exchangeClocks(ctx context.Context) bool {
	net := c.connections()
	if net == nil {
		return false
	}
	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(ctx, c.exchangeTime(nil)))
	defer cancel()
	var calls sync.WaitGroup
	var answered atomic.Bool
	for _, m := range c.store.Index().Members() {
		conn, err := net.Conn(m.ID)
		if err != nil {
			continue // this member itself, or one that is not connected yet
		}
		calls.Go(func() {
			var header metadata.MD
			if _, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}, grpc.Header(&header)); err == nil {
				c.exchangeTime(header)
				answered.Store(true)
				time.AfterFunc(clockGrace, cancel)
			}
		})
	}
	calls.Wait()
	return answered.Load()
}
