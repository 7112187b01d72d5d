package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Members implements etcdv3.Members. It lists an absent member as a learner.
func (c *Cluster) Members() []*pb.Member {
	ix := c.store.Index()
	all, absent := mvcc.Messages(ix.Members()), c.absent(ix)
	for i, m := range all {
		if slices.Contains(absent, m.ID) {
			all[i] = proto.CloneOf(m)
			all[i].IsLearner = true
		}
	}
	return all
}

// Removing implements store.Replicated.
func (c *Cluster) Removing() bool {
	ix := c.store.Index()
	return slices.ContainsFunc(c.log.Members(), func(m raft.Member) bool { return ix.Removed(m.ID) })
}

// Progress implements etcdv3.Members.
func (c *Cluster) Progress(id uint64) (etcdv3.Progress, error) {
	ctx, cancel := context.WithTimeout(context.Background(), c.flags.RequestTimeout())
	defer cancel()
	s, err := c.log.Status(ctx)
	switch p, known := s.Progress[id]; {
	case err != nil:
		return etcdv3.Progress{}, err
	case s.Leader != s.ID:
		return etcdv3.Progress{}, drivers.ErrNotLeader
	case !known:
		return etcdv3.Progress{}, mvcc.ErrMemberNotFound
	default:
		return etcdv3.Progress{Match: p.Match, Last: s.Last}, nil
	}
}

// Change implements etcdv3.Members. It commits the change to the log, and then updates Raft's configuration.
func (c *Cluster) Change(ctx context.Context, request any) ([]*pb.Member, error) {
	if _, add := request.(*mvcc.AddMember); add {
		// Do not open the peer URLs for a request that will be refused.
		if _, results := mvcc.Evaluate(c.store.Index(), mvcc.Env{}, []any{request}); results[0].Err != nil {
			return nil, results[0].Err
		}
		if err := c.port.bind(); err != nil {
			return nil, fmt.Errorf("open the peer URLs for another member: %w", err)
		}
	}
	absent := c.absent(c.store.Index())
	if r, ok := request.(*mvcc.RemoveMember); ok && r.ID == c.Self().Member {
		// The partner of a member that has taken over lacks the newest writes. The removal would leave it as the only member.
		if runsAlone := len(absent) > 0 && !slices.Contains(absent, r.ID); runsAlone {
			return nil, errOnlyCopy
		}
	}
	resp, err := c.store.Do(ctx, request, 0)
	if errors.Is(err, mvcc.ErrMemberRemoved) { // this may repeat a removal that is not in effect yet
		return nil, cmp.Or(c.AwaitMembersInEffect(ctx), err)
	}
	if err != nil {
		return nil, err
	}
	members := mvcc.Messages(resp.([]*mvcc.Member))
	c.membersChanged(c.store.Index())
	err = c.configure(ctx)
	if errors.Is(err, drivers.ErrNotLeader) || errors.Is(err, drivers.ErrNoLeader) || errors.Is(err, drivers.ErrNoQuorum) {
		err = c.AwaitMembersInEffect(ctx) // the change is in the log, so the next leader completes it
	}
	if err != nil {
		return nil, err
	}
	return members, nil
}

var errOnlyCopy = status.Error(codes.FailedPrecondition, "keelson: this member has taken over, and has the only copy of the newest writes: start its partner first")

// AwaitMembersInEffect waits until Raft's configuration matches the members in the log. Until then Raft may need the vote of a removed
// member. So nobody must learn earlier that the member can be switched off.
func (c *Cluster) AwaitMembersInEffect(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, c.flags.RequestTimeout())
	defer cancel()
	for !c.membersInEffect() {
		if !wait.Sleep(ctx, c.flags.Heartbeat()/10) {
			return drivers.ErrNoQuorum
		}
	}
	return nil
}

func (c *Cluster) membersInEffect() bool {
	ix := c.store.Index()
	if want := c.wanted(ix, 0); len(want) == 0 || c.log.ConfigMatches(want) {
		return true
	}
	// A removed member may miss the commit. The others refuse it only after they have applied that.
	removed := ix.Removed(c.Self().Member)
	c.reports.mu.Lock()
	defer c.reports.mu.Unlock()
	return removed && len(c.reports.heard) > 0
}

// A lock is a mutex for which a context can end the wait. Its capacity must be 1.
type lock chan struct{}

// with calls fn while it holds the lock.
func (l lock) with(ctx context.Context, fn func() error) error {
	select {
	case l <- struct{}{}:
		defer func() { <-l }()
		return fn()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// configure makes Raft's configuration match the members in the log. Calls run one at a time, and a call makes no change after the Raft
// term has changed. Without these rules, a call with a stale member list could bring back a removed voter that no longer runs.
func (c *Cluster) configure(ctx context.Context) error { return c.configureWith(ctx, 0) }

// configureWith is like configure, and also promotes an absent member that has returned.
func (c *Cluster) configureWith(ctx context.Context, returned uint64) error {
	return c.whileConfiguring(ctx, func() error { return c.configureLocked(ctx, returned) })
}

func (c *Cluster) whileConfiguring(ctx context.Context, fn func() error) error {
	return c.configuring.with(ctx, fn)
}

func (c *Cluster) configureLocked(ctx context.Context, returned uint64) error {
	// If another goroutine has already made the change, return without waiting for a quorum. Waiting would block the MemberAdd of a
	// second member: the quorum needs that member, and the operator starts it only after MemberAdd has returned.
	if c.log.ConfigMatches(c.wanted(c.store.Index(), returned)) {
		return nil
	}
	_, term, leading, _ := c.log.Leader()
	if !leading {
		return drivers.ErrNotLeader
	}
	ix, err := c.store.Linearizable(ctx)
	if err != nil {
		return err
	}
	want := c.wanted(ix, returned)
	if len(want) == 0 {
		return nil
	}
	return c.log.ConfigureIn(ctx, term, want)
}

// wanted returns the Raft configuration that the log asks for. An absent member stays a learner until it has returned, because
// the only voter would need its vote at once.
func (c *Cluster) wanted(ix *mvcc.Index, returned uint64) []raft.Member {
	absent := c.absent(ix)
	var all []raft.Member
	for _, m := range ix.Members() {
		waits := slices.Contains(absent, m.ID) && m.ID != returned
		if waits && !c.witnessed { // --witness may have been removed while this member was alone
			waits = m.ID != c.Self().Member && c.ActiveSince(m.ID).IsZero()
		}
		all = append(all, raft.Member{ID: m.ID, Learner: m.IsLearner || waits})
	}
	return all
}

// MoveLeader implements etcdv3.Members.
func (c *Cluster) MoveLeader(ctx context.Context, id uint64) error {
	return c.log.Transfer(ctx, id)
}

// publish records this member's name and client URLs in the log. It retries until it succeeds or ctx ends.
func (c *Cluster) publish(ctx context.Context) error {
	urls := c.clientURLs()
	for {
		self := c.Self().Member
		m := c.store.Index().MemberByID(self)
		if m != nil && m.Name == c.flags.Name && slices.Equal(m.ClientURLs, urls) {
			return nil
		}
		_, conn, err := c.findLeader(ctx)
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil: // this member's disk hangs
		case c.log.AwaitsFirstEntry(), conn != nil && c.log.Applied() <= 1:
			// Do not publish before the first Raft entry arrives. Other members take published URLs as proof that this member has entries.
			// A member that joins waits too, because its copy may end at the marker with which the cluster began.
		case conn == nil:
			c.publishing.Store(true)
			if _, err = c.store.Do(ctx, &mvcc.PublishMember{ID: self, Name: c.flags.Name, ClientURLs: urls}, 0); err == nil {
				return nil
			}
		default:
			c.publishing.Store(true)
			_, err = peerpb.NewPeerClient(conn).Publish(ctx, &peerpb.PublishRequest{Name: c.flags.Name, ClientUrls: urls})
		}
		if err != nil {
			c.logger.Debug("this member is not published yet", "error", err)
		}
		if !wait.Sleep(ctx, memberRetry) {
			return nil
		}
	}
}

// errNotLeading is returned to a member that mistakes this server for the leader.
var errNotLeading = status.Error(codes.Unavailable, "this member is not the leader")
