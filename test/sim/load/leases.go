package load

import (
	"bytes"
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/conformance/history"
)

// lease is one whose grant was acknowledged.
type lease struct {
	id      int64
	ttl     time.Duration
	renewed time.Time // when the last acknowledged grant or renewal was sent
	revoked time.Time // when a revocation was sent, or zero
	// ended is when a client has first seen that it is gone, and evidence says how.
	ended    time.Time
	evidence string
	// lock says what the lock service may do with the key of this lease.
	lock struct {
		mayPut, granted bool
		released        time.Time
	}
}

func (l *lease) mayEnd(at time.Time) bool {
	return !l.revoked.IsZero() && !at.Before(l.revoked) || !at.Before(l.renewed.Add(l.ttl))
}

func call[Q, A any](ctx context.Context, method func(context.Context, Q, ...grpc.CallOption) (A, error), request Q) (A, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return method(ctx, request)
}

func (e *Era) noteEnd(l *lease, at time.Time, evidence string) {
	if !l.mayEnd(at) {
		e.broken(Leases, "lease %d was renewed for %v at %s, but at %s %s", l.id, l.ttl, clock(l.renewed), clock(at), evidence)
	}
	if l.ended.IsZero() {
		l.ended, l.evidence = at, evidence
	}
}

// leaseEndedAt returns the lease of which a revision deletes all keys and no others, or nil.
func (e *Era) leaseEndedAt(rev int64) *lease {
	before, events := e.State(rev-1), e.at(rev).events
	id := before[string(events[0].Kv.Key)].GetLease()
	switch {
	case id == 0 || !history.SameEvents(history.Execute(before, &pb.LeaseRevokeRequest{ID: id}, rev, nil).Events, events):
		return nil
	case e.leases[id] == nil: // of an earlier era
		return &lease{id: id}
	}
	return e.leases[id]
}

func (e *Era) grant(ctx context.Context, conn int, seconds int64) (*lease, error) {
	l := &lease{id: e.serial.Add(1), ttl: time.Duration(seconds) * time.Second, renewed: time.Now()}
	_, err := call(ctx, pb.NewLeaseClient(e.opts.Conns[conn]).LeaseGrant, &pb.LeaseGrantRequest{ID: l.id, TTL: seconds})
	if err == nil {
		e.locked(func() { e.leases[l.id] = l })
	}
	return l, err
}

func (e *Era) revoke(ctx context.Context, conn int, l *lease) {
	e.locked(func() { l.revoked = time.Now() })
	resp, err := call(ctx, pb.NewLeaseClient(e.opts.Conns[conn]).LeaseRevoke, &pb.LeaseRevokeRequest{ID: l.id})
	if err != nil {
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.noteEnd(l, time.Now(), "its revocation was acknowledged")
	rev := max(resp.Header.Revision, e.first)
	e.when(rev, func() {
		if e.State(rev).Holds(l.id) {
			e.broken(Leases, "lease %d is revoked at revision %d, but has keys there", l.id, rev)
		}
	})
}

// renew reports whether the lease may still exist.
func (c *client) renew(ctx context.Context, l *lease) bool {
	ctx, cancel := context.WithTimeout(ctx, pick(c.rng, time.Second, patience, patience))
	defer cancel()
	sent := time.Now()
	stream, err := pb.NewLeaseClient(c.opts.Conns[c.conn]).LeaseKeepAlive(ctx)
	if err != nil || stream.Send(&pb.LeaseKeepAliveRequest{ID: l.id}) != nil {
		return true
	}
	resp, err := stream.Recv()
	c.mu.Lock()
	defer c.mu.Unlock()
	switch c.requests++; {
	case err != nil:
	case resp.TTL <= 0:
		c.noteEnd(l, time.Now(), fmt.Sprint("machine ", c.conn, " refuses to renew it"))
		return false
	case !l.ended.IsZero() && !sent.Before(l.ended):
		c.broken(Leases, "machine %d renews lease %d at %s, but at %s %s", c.conn, l.id, clock(sent), clock(l.ended), l.evidence)
	default:
		l.renewed = sent
	}
	return true
}

// askTimeToLive checks that no machine calls a living lease gone.
func (c *client) askTimeToLive(ctx context.Context, l *lease) {
	resp, err := call(ctx, pb.NewLeaseClient(c.opts.Conns[c.conn]).LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: l.id})
	if err == nil && resp.GrantedTTL == 0 {
		c.locked(func() { c.noteEnd(l, time.Now(), fmt.Sprint("machine ", c.conn, " knows no time to live for it")) })
	}
}

// useLease keeps a lease with keys for a while, as Kubernetes does for its events. Some renewals come at the last moment.
func (c *client) useLease(ctx context.Context) {
	l, err := c.grant(ctx, c.conn, pick[int64](c.rng, 3, 8, 15, longestTTL))
	if err != nil {
		return
	}
	for i := range 1 + c.rng.IntN(6) {
		if i == 0 || c.oneIn(3) {
			put := c.put(fmt.Append(nil, "/registry/events/shop/", c.rng.IntN(8)))
			put.Lease = pick(c.rng, l.id, l.id, l.id, 0)
			c.send(ctx, c.conn, put)
		}
		if c.oneIn(5) {
			c.roam()
			c.askTimeToLive(ctx, l)
		}
		if c.oneIn(3) {
			c.pause(ctx)
		} else {
			wait.Sleep(ctx, pick(c.rng, c.upTo(l.ttl), l.ttl-c.upTo(time.Second)))
		}
		if c.roam(); !c.renew(ctx, l) {
			return
		}
	}
	if c.oneIn(3) {
		c.revoke(ctx, c.conn, l)
	}
}

// revokeAndRenew offers a revoked lease to all machines at once. A leader that was replaced meanwhile still has it.
func (c *client) revokeAndRenew(ctx context.Context) {
	l, err := c.grant(ctx, c.conn, 600) // a short lease soon has a checkpoint, and its renewal then needs a write
	if err != nil || !wait.Sleep(ctx, c.upTo(15*time.Second)) {
		return
	}
	c.roam()
	c.revoke(ctx, c.conn, l)
	for conn := range c.opts.Conns {
		other := c.fork()
		other.conn = conn
		c.writers.Go(func() { other.renew(ctx, l) })
	}
}

const (
	longestTTL = 30
	lockName   = "/locks/leader"
	// lastingKey has a lease that outlasts the era, so that backups and recoveries have one.
	lastingKey = "/lasting"
)

func (c *client) useLock(ctx context.Context) {
	l, err := c.grant(ctx, c.conn, 8)
	if err != nil {
		return
	}
	c.locked(func() { l.lock.mayPut = true })
	locks := v3lockpb.NewLockClient(c.opts.Conns[c.conn])
	resp, err := call(ctx, locks.Lock, &v3lockpb.LockRequest{Name: []byte(lockName), Lease: l.id})
	if history.Is(err, rpctypes.ErrGRPCLeaseNotFound) {
		c.locked(func() { c.noteEnd(l, time.Now(), "a lock does not find it") })
	}
	if err != nil {
		return
	}
	c.opts.Reached(pathLock)
	c.locked(func() {
		l.lock.granted = true
		c.when(resp.Header.Revision, func() { c.checkHolder(resp) })
	})
	wait.Sleep(ctx, c.upTo(4*time.Second))
	if !c.oneIn(4) {
		c.locked(func() { l.lock.released = time.Now() })
		_, _ = call(ctx, locks.Unlock, &v3lockpb.UnlockRequest{Key: resp.Key}) // otherwise the lease ends the lock
	}
	wait.Sleep(ctx, c.upTo(10*time.Second))
}

// byLockService reports whether a call of Lock or Unlock explains a revision. A Lock that fails deletes its key.
func (e *Era) byLockService(r *revision) bool {
	var id int64
	if _, err := fmt.Sscanf(string(r.events[0].Kv.Key), lockName+"/%x", &id); err != nil || len(r.events) > 1 || e.leases[id] == nil {
		return false
	}
	lock := &e.leases[id].lock
	if r.events[0].Type == mvccpb.Event_DELETE {
		return !lock.granted || !lock.released.IsZero() && !lock.released.After(r.arrived)
	}
	first := lock.mayPut
	lock.mayPut = false
	return first
}

func (e *Era) checkHolder(resp *v3lockpb.LockResponse) {
	rev := max(resp.Header.Revision, e.first)
	own := e.State(rev)[string(resp.Key)]
	if own == nil {
		e.broken(Locks, "%s gets the lock at revision %d, and does not exist there", resp.Key, rev)
		return
	}
	for _, kv := range e.State(rev) {
		if bytes.HasPrefix(kv.Key, []byte(lockName)) && kv.CreateRevision < own.CreateRevision {
			e.broken(Locks, "%s gets the lock at revision %d, while %s has it", resp.Key, rev, kv.Key)
		}
	}
}

// endLeases returns nil once the keys of all short leases are gone.
func (e *Era) endLeases(ctx context.Context, conn int) error {
	for _, r := range [][2]string{{"/locks/", "/locks0"}, {"/registry/events/", "/registry/events0"}} {
		o := e.send(ctx, conn, &pb.RangeRequest{Key: []byte(r[0]), RangeEnd: []byte(r[1])})
		if o.err != nil {
			return o.err
		}
		for _, kv := range o.response.(*pb.RangeResponse).Kvs {
			if kv.Lease != 0 {
				return fmt.Errorf("nobody renews lease %d, but %s stays", kv.Lease, kv.Key)
			}
		}
	}
	return nil
}

func (e *Era) leaveLease(ctx context.Context, conn int) error {
	l, err := e.grant(ctx, conn, 1_000_000)
	if err != nil {
		return err
	}
	return e.send(ctx, conn, &pb.PutRequest{Key: []byte(lastingKey), Value: e.value(0), Lease: l.id}).err
}
