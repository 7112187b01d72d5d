package server

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/server/peer"
)

// storeClock is the time on which the servers of one store agree, even if their own clocks differ by hours. It dates simple tokens.
//
// On Postgres it is the database's clock. In a cluster it is the clock of the member that is furthest ahead. That choice does not
// depend on who leads, and never sets the time back while a member runs. So an expired token stays expired.
//
// A server asks the database or the members each time it reads the clock. If nobody answers, it counts on from the last answer.
type storeClock struct {
	// skew is added to this machine's clock. Only tests set it.
	skew time.Duration

	mu     sync.Mutex
	millis int64     // the last reading, since 1970
	at     time.Time // when that reading was taken, by the monotonic clock; zero before the first
	agreed bool      // a reading has come from the database or from the members
}

const (
	// clockKey is the metadata in which two members tell each other their time, on a call of MemberList. Older versions ignore it.
	clockKey = "keelson-clock"
	// clockTimeout bounds the wait for the first answer. clockGrace bounds the wait for the other members after that.
	clockTimeout = 2 * time.Second
	clockGrace   = 200 * time.Millisecond
)

var errNoClock = errors.New("neither the database nor a member has told this server the time")

// storeTime implements token.Clock.
func (n *Node) storeTime() (time.Time, error) {
	ctx, cancel := context.WithTimeout(context.Background(), clockTimeout)
	defer cancel()
	database, shared := n.log.(interface {
		Now(context.Context) (time.Time, error)
	})
	if shared {
		if now, err := database.Now(ctx); err == nil {
			n.clock.set(now.UnixMilli())
		}
	} else if c, ok := n.group.(*cluster); !ok || c.exchangeClocks(ctx) || c.inCharge() {
		n.clock.agree()
	}
	return n.clock.read()
}

func (c *storeClock) read() (time.Time, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.agreed {
		return time.Time{}, errNoClock
	}
	return time.UnixMilli(c.millis).Add(time.Since(c.at)), nil
}

// set takes the database's time.
func (c *storeClock) set(millis int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.millis, c.at, c.agreed = millis, time.Now(), true
}

// advance moves the clock forward to another member's time, or to this machine's. It returns the new time.
func (c *storeClock) advance(millis int64) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	millis = max(millis, now.Add(c.skew).UnixMilli())
	if counted := c.millis + now.Sub(c.at).Milliseconds(); !c.at.IsZero() && counted >= millis {
		return counted
	}
	c.millis, c.at = millis, now
	return millis
}

// agree records that the clock has heard all that it can from the other members.
func (c *storeClock) agree() {
	c.advance(0)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.agreed = true
}

// exchange advances the clock to the time in md, if there is one. It returns the metadata that tells the resulting time.
func (c *storeClock) exchange(md metadata.MD) metadata.MD {
	var millis int64
	if values := md.Get(clockKey); len(values) == 1 {
		if parsed, err := strconv.ParseInt(values[0], 10, 64); err == nil {
			millis = parsed
		}
	}
	return metadata.Pairs(clockKey, strconv.FormatInt(c.advance(millis), 10))
}

// answer is the interceptor that serves exchangeClocks. It must run after the peer.Guard.
func (c *storeClock) answer(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if told := metadata.ValueFromIncomingContext(ctx, clockKey); len(told) > 0 && peer.From(ctx) != 0 {
		if err := grpc.SetHeader(ctx, c.exchange(metadata.MD{clockKey: told})); err != nil {
			return nil, err
		}
	}
	return next(ctx, req)
}

// exchangeClocks tells the other members this member's time, and learns theirs. It reports whether any member has answered.
func (c *cluster) exchangeClocks(ctx context.Context) bool {
	net, clock := c.connections(), &c.node.clock
	if net == nil {
		return false
	}
	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(ctx, clock.exchange(nil)))
	defer cancel()
	var calls sync.WaitGroup
	var answered atomic.Bool
	for _, m := range c.node.store.Index().Members() {
		conn, err := net.Conn(m.ID)
		if err != nil {
			continue // this member itself, or one that is not connected yet
		}
		calls.Go(func() {
			var header metadata.MD
			if _, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}, grpc.Header(&header)); err == nil {
				clock.exchange(header)
				answered.Store(true)
				time.AfterFunc(clockGrace, cancel)
			}
		})
	}
	calls.Wait()
	return answered.Load()
}
