package cluster

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// run reacts to leader changes and membership changes, until ctx ends or this member stops.
func (c *Cluster) run(ctx context.Context) error {
	leaving := false
	for {
		if c.log.Failure() == nil {
			c.handoverBackoff.reset()
		}
		leader, term, leading, moved := c.log.Leader()
		removed := c.log.Removed()
		if leaving {
			removed = nil
		}
		// Update the connections in every iteration, because Raft's configuration can change without a new entry in the store's log.
		c.connect(c.store.Index())
		check := time.After(leaderCheck)
		if !leading {
			c.lessor.Demote()
		} else if settled := c.actAsLeader(ctx, term); settled && c.small && c.log.Alone() {
			check = nil // one of many stores in a process saves the wakeups
		}
		c.logger.Debug("the lead", "leader", fmt.Sprintf("%x", leader), "term", term, "leading", leading)
		select {
		case <-ctx.Done():
		case <-moved:
		case <-c.changed:
		case <-check:
		case <-removed:
			// Wait before stopping: a removed leader must still tell the others that the removal is committed.
			leaving = true
			time.AfterFunc(leaveTime, c.kind.leave)
		case <-c.gone:
		}
		if ctx.Err() != nil || wait.Closed(c.gone) {
			return nil
		}
	}
}

// actAsLeader gives the leadership up if this member must not have it, and otherwise does a leader's tasks. It reports whether those
// tasks are done.
func (c *Cluster) actAsLeader(ctx context.Context, term uint64) (settled bool) {
	if steppedDown := c.stepDownIfUnfit(ctx); steppedDown {
		c.lessor.Demote()
		return false
	}
	if electing := c.leaveLowTerm(ctx, term); electing {
		return false
	}
	err := c.assumeLeadership(ctx, term)
	if err != nil && ctx.Err() == nil && !errors.Is(err, drivers.ErrNotLeader) {
		c.logger.Warn("this member has become the leader, but cannot finish the first tasks of a leader yet", "error", err)
	}
	return err == nil
}

// leaderCheck is how often the leader compares Raft's configuration with the members in the log.
const leaderCheck = 5 * time.Second

// leaveTime is how long a member keeps running after it learns of its removal, as in etcd.
const leaveTime = time.Second

// stepDownIfUnfit hands over the leadership if this member is corrupt or cannot write. It reports whether the member stepped down.
func (c *Cluster) stepDownIfUnfit(ctx context.Context) bool {
	id := c.Self()
	var why string
	hand := c.log.Resign
	switch err := c.log.Failure(); {
	case c.isCorrupt(id.Member):
		why = "a CORRUPT alarm is raised for it"
	case err != nil && c.handoverBackoff.over(time.Now()):
		// This member does not know which members have a working disk. So pass the leadership to each voter in order, until one can write.
		why = err.Error()
		hand = c.log.RotateLeadership
	default:
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, leaderCheck)
	defer cancel()
	c.logger.Warn("this member hands over the leadership, if another member can take it", "why", why)
	if err := hand(ctx, c.canLead); err != nil {
		c.logger.Warn("the leadership could not be handed over", "error", err)
	}
	_, _, leading, _ := c.log.Leader()
	return !leading
}

// handoverBackoff adds growing pauses between the leadership transfers of a member that cannot write. Without the pauses, the leadership
// would rotate rapidly if no member can write. That would keep leases from expiring, because each transfer extends all leases.
type handoverBackoff struct {
	last  time.Time // time of the last handover
	count int       // handovers in a row
}

const maxHandoverPause = time.Minute

// over reports whether the current pause has ended. If so, the method starts a longer pause.
func (p *handoverBackoff) over(now time.Time) bool {
	backoff := wait.Backoff{First: leaderCheck, Max: maxHandoverPause}
	if now.Sub(p.last) < backoff.Pause(p.count) {
		return false
	}
	p.last = now
	p.count++
	return true
}

// reset shortens the pause when the disk works again. A short pause remains, so that a flaky disk cannot cause rapid handovers.
func (p *handoverBackoff) reset() { p.count = min(p.count, 1) }

// assumeLeadership waits until all earlier commits are applied, and then does a new leader's first tasks. It is safe to call again.
func (c *Cluster) assumeLeadership(ctx context.Context, term uint64) error {
	ix, err := c.store.Linearizable(ctx)
	if err != nil {
		return err
	}
	if _, now, leading, _ := c.log.Leader(); !leading || now != term {
		return drivers.ErrNotLeader
	}
	c.lessor.Promote(term)
	if len(ix.Members()) == 0 {
		founders := c.founders
		if founders == nil {
			founders = c.singleFounder()
		}
		if _, err := c.store.Do(ctx, founders, 0); err != nil {
			return err
		}
	}
	if c.forcing != nil {
		if err := c.removeOthers(ctx); err != nil {
			return err
		}
	}
	if err := store.CompleteAuth(ctx, c.store); err != nil {
		return err
	}
	return c.configure(ctx)
}

// singleFounder returns the request that creates a cluster with this server as its only member.
func (c *Cluster) singleFounder() *mvcc.Bootstrap {
	id := c.Self()
	o := &c.flags
	return &mvcc.Bootstrap{ClusterID: id.Cluster, Members: []*pb.Member{
		{ID: id.Member, Name: o.Name, PeerURLs: o.AdvertisePeerURLs.Strings(), ClientURLs: c.clientURLs()},
	}}
}

// abandonOldLeaders fails the forwarded requests that still wait for a former leader. This happens one election timeout after the
// leader change. The delay lets the former leader learn and report the outcome of these requests.
func (c *Cluster) abandonOldLeaders(ctx context.Context) error {
	grace := c.flags.Election()
	var last uint64
	for {
		leader, _, _, moved := c.log.Leader()
		if old := last; old != 0 && leader != 0 && leader != old {
			time.AfterFunc(grace, func() {
				net := c.connections()
				if now, _, _, _ := c.log.Leader(); now != old && net != nil {
					net.GiveUp(old)
				}
			})
		}
		if leader != 0 {
			last = leader
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return nil
		}
	}
}

// leaderlessElections is how many election timeouts a member waits for a leader, as in etcd.
const leaderlessElections = 3

// detectNoLeader closes c.noLeader after three election timeouts without a leader. etcd uses the same delay.
func (c *Cluster) detectNoLeader(ctx context.Context) error {
	timeout := leaderlessElections * c.flags.Election()
	for {
		leader, leading, moved := c.leader()
		if leader == 0 && !leading {
			select {
			case <-moved:
			case <-ctx.Done():
			case <-time.After(timeout):
				close(*c.noLeader.Swap(new(make(chan struct{}))))
			}
		}
		// Wait for the next change. This returns at once if the change has already happened.
		select {
		case <-moved:
		case <-ctx.Done():
			return nil
		}
	}
}

// resign checkpoints the leases and transfers the leadership before the server stops.
// It skips both steps if there is no quorum, because they would time out.
func (c *Cluster) resign(ctx context.Context) {
	id := c.Self()
	if _, leading, _ := c.leader(); !leading {
		return
	}
	if !c.Quorate() {
		c.logger.Warn("the leadership is not handed over: too few members are connected", "member", fmt.Sprintf("%x", id.Member))
		return
	}
	c.lessor.Stop(ctx)
	if err := c.log.Resign(ctx, c.canLead); err != nil {
		c.logger.Warn("the leadership could not be handed over", "member", fmt.Sprintf("%x", id.Member), "error", err)
	}
}

func (c *Cluster) canLead(id uint64) bool { return !c.isCorrupt(id) && !c.ActiveSince(id).IsZero() }

// Quorate reports whether a majority of Raft's voters is connected, counting this member.
func (c *Cluster) Quorate() bool { return c.isMajority(c.connections().ActiveSince) }

// isMajority reports whether this member and the voters with an open connection are a majority.
func (c *Cluster) isMajority(activeSince func(id uint64) time.Time) bool {
	self := c.Self().Member
	voters, connected := 0, 0
	for _, m := range c.log.Members() {
		if m.Learner {
			continue
		}
		voters++
		if m.ID == self || !activeSince(m.ID).IsZero() {
			connected++
		}
	}
	return 2*connected > voters
}

// indexesTimeout is how long Indexes waits for Raft.
const indexesTimeout = time.Second

// Indexes implements store.Consensus. If Raft does not answer, both results are the applied index.
func (c *Cluster) Indexes() (index, applied uint64) {
	ctx, cancel := context.WithTimeout(context.Background(), indexesTimeout)
	defer cancel()
	if !c.stalled() && c.store.Durability().Syncing == 0 { // the Raft loop does not answer during a sync
		if s, err := c.log.Status(ctx); err == nil {
			return s.Last, s.Applied
		}
	}
	applied = c.log.Applied()
	return applied, applied
}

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
