package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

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

// removedBy is called when another member reports that this server was removed. The effect depends on the sender:
//   - A report from the leader stops this server.
//   - Reports from other members stop this server if it has had no leader for a while. A report from the leader may never arrive,
//     because the leader disconnects removed members.
//   - While a leader is connected, reports from other members are ignored. Such reports come from a second cluster,
//     which was created with --force-new-cluster.
//
// Before it stops, the server waits for leaveTime, so that it can receive the Raft entry that removes it. That entry prevents a restart.
//
// These rules do not apply to an initial member without Raft entries: it stops at once on any report. Such a member has lost its data,
// and must not bootstrap the cluster again together with other members that have no data.
func (c *Cluster) removedBy(id uint64) {
	leader, _, leading, _ := c.log.Leader()
	led := leading || leader != 0 && !c.ActiveSince(leader).IsZero()
	empty := c.log.AwaitsFirstEntry()
	delay := leaveTime
	if empty {
		delay = 0
	}
	c.reports.mu.Lock()
	fromLeader := !leading && leader == id
	shouldAct := empty || fromLeader
	if !shouldAct {
		shouldAct = c.reports.noteReport(led, time.Now(), c.leaderTimeout())
	}
	c.reports.heard[id] = true
	doubted := false
	if !shouldAct && led {
		doubted = c.reports.beginCheck(id)
	}
	c.reports.mu.Unlock()
	switch {
	case shouldAct:
		c.reports.believed.Do(func() { c.kind.believeRemoval(id, delay) })
	case doubted:
		go c.checkRemovalReport(id)
	}
}

// checkRemovalReport logs an error if the given member belongs to a second cluster. In an ordinary removal, a follower's report may
// merely arrive before the leader's. A linearizable read tells the cases apart: it sees every removal that this cluster has committed.
func (c *Cluster) checkRemovalReport(id uint64) {
	ctx, cancel := context.WithTimeout(context.Background(), c.flags.RequestTimeout())
	defer cancel()
	outcome := checked
	disproved := false
	if ix, err := c.store.Linearizable(ctx); err != nil {
		outcome = unchecked // the next report starts another check
	} else if disproved = !ix.Removed(c.Self().Member); disproved {
		c.logger.Error("a member says that this one was removed, but the leader does not: there are two clusters (split brain). "+
			"Keep the one that has your data. To see which one that is, read keys from a member of each (etcdctl get --consistency=s) before you delete anything", "says-member", fmt.Sprintf("%x", id))
	}
	c.reports.mu.Lock()
	defer c.reports.mu.Unlock()
	c.reports.checks[id] = outcome
	if disproved {
		c.reports.disproved = id
	}
}

// reportCheck says how far checkRemovalReport has come with a sender's reports.
type reportCheck int

const (
	unchecked reportCheck = iota
	checking
	checked
)

// removalReports tracks reports from followers that this server was removed.
type removalReports struct {
	believed sync.Once // makes removedBy schedule the stop only once

	mu    sync.Mutex
	since time.Time       // time of the first report since the leader was lost; zero while there is a leader
	last  time.Time       // time of the latest report; a long gap between reports restarts the wait
	heard map[uint64]bool // the senders

	checks    map[uint64]reportCheck // by sender
	disproved uint64                 // a sender that belongs to a second cluster, or 0
}

// beginCheck reports whether the caller should run checkRemovalReport for the sender.
func (h *removalReports) beginCheck(id uint64) bool {
	if h.checks[id] != unchecked {
		return false
	}
	if h.checks == nil {
		h.checks = map[uint64]reportCheck{}
	}
	h.checks[id] = checking
	return true
}

// noteReport records a report of this server's removal, and returns true if the server should act on it.
// That is the case once reports have kept arriving for the whole timeout, and there was no leader during that time.
func (h *removalReports) noteReport(led bool, now time.Time, timeout time.Duration) bool {
	switch {
	case led:
		h.since = time.Time{}
	case h.since.IsZero(), now.Sub(h.last) > timeout:
		h.since = now
	}
	h.last = now
	return !led && now.Sub(h.since) >= timeout
}

// withRemovalAdvice adds advice for the operator to raft.ErrRemoved.
func withRemovalAdvice(err error) error {
	if errors.Is(err, raft.ErrRemoved) {
		return fmt.Errorf("%w: its data directory cannot be used again. To add this server again, add a member (etcdctl member add) and start it with an empty data directory", err)
	}
	return err
}

var errRemoved = errors.New("this member was removed from the cluster: its data directory cannot be used again")
