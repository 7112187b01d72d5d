package standby

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/connectivity"

	"github.com/keelson-io/keelson/internal/etcdclient"
)

// pool has the connections on which the clients' calls go to one endpoint. It opens another connection whenever the others are at the
// source's limit of streams. Otherwise open watches would keep all later calls waiting. It is safe for concurrent use.
//
// A connection is checked once, when it opens. So one that has broken gets no more calls, although gRPC would connect it again.
type pool struct {
	dialer *etcdclient.Dialer
	url    string
	// limit is also set by the standby's own connection, so it is known before the first call.
	limit etcdclient.StreamLimit

	mu    sync.Mutex
	conns []*pooled // those that may get calls
}

// pooled is a connection of a pool.
type pooled struct {
	*etcdclient.Conn
	pool *pool
	// checked is closed when the connection has reached the source, or err is set.
	checked chan struct{}
	err     error

	// The pool's mutex guards these fields. A retired connection closes with its last call.
	calls    uint32
	lastUsed time.Time
	retired  bool
}

// take returns a connection to the cluster with room for one more call. The caller must call release after that call.
func (p *pool) take(ctx context.Context, cluster uint64) (*pooled, error) {
	c, err := p.reserve(cluster)
	if err != nil {
		return nil, err
	}
	select {
	case <-c.checked:
		err = c.err
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		c.release()
		return nil, err
	}
	return c, nil
}

func (p *pool) reserve(cluster uint64) (*pooled, error) {
	p.retire((*pooled).broken)
	p.mu.Lock()
	defer p.mu.Unlock()
	if i := slices.IndexFunc(p.conns, func(c *pooled) bool { return c.calls < p.limit.Get() }); i >= 0 {
		p.conns[i].calls++
		return p.conns[i], nil
	}
	conn, err := p.dialer.OpenWithLimit(p.url, &p.limit)
	if err != nil {
		return nil, err
	}
	c := &pooled{Conn: conn, pool: p, checked: make(chan struct{}), calls: 1}
	p.conns = append(p.conns, c)
	go c.check(cluster) // other calls may wait for it, so it must not end with this one
	return c, nil
}

// check refuses another cluster. The URL may lead elsewhere by now than the standby's own connection does.
func (c *pooled) check(cluster uint64) {
	defer close(c.checked)
	c.err = step(c.pool.url, plain(c.pool.dialer.Greet(context.Background(), c.pool.url, func(ctx context.Context) error {
		resp, err := pb.NewClusterClient(c).MemberList(ctx, &pb.MemberListRequest{})
		if found := resp.GetHeader().GetClusterId(); err == nil && found != cluster {
			return otherCluster(found, cluster)
		}
		return err
	})))
}

func (c *pooled) broken() bool {
	select {
	case <-c.checked:
		return c.err != nil || c.GetState() != connectivity.Ready
	default:
		return false
	}
}

func (c *pooled) release() {
	c.pool.mu.Lock()
	c.calls--
	c.lastUsed = time.Now()
	last := c.retired && c.calls == 0
	c.pool.mu.Unlock()
	if last {
		c.Close()
	}
}

// retire gives no more calls to the chosen connections. It calls chosen under the mutex.
func (p *pool) retire(chosen func(*pooled) bool) {
	var unused []*pooled
	p.mu.Lock()
	p.conns = slices.DeleteFunc(p.conns, func(c *pooled) bool {
		if c.retired = chosen(c); c.retired && c.calls == 0 {
			unused = append(unused, c)
		}
		return c.retired
	})
	p.mu.Unlock()
	for _, c := range unused {
		c.Close()
	}
}

// closeIdle closes the connections that have had no call for some time. gRPC does not ping those, so they can break unnoticed.
func (p *pool) closeIdle(d time.Duration) {
	p.retire(func(c *pooled) bool { return c.calls == 0 && time.Since(c.lastUsed) >= d })
}

// drain closes each connection after its last call.
func (p *pool) drain() { p.retire(func(*pooled) bool { return true }) }
