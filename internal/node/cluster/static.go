package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// static is the kind of a cluster without --peers. The operator changes its members. A single server is of this kind too.
type static struct {
	*replica
	member  member
	rivalry *rivalry
	reports *removalReports
}

func (*static) tune(*raft.Options)                                      {}
func (*static) loaded(*mvcc.Index)                                      {}
func (*static) started(context.Context) error                           { return nil }
func (*static) tasks() []store.Task                                     { return nil }
func (*static) register(*grpc.Server)                                   {}
func (*static) awaitReady(context.Context) bool                         { return true }
func (*static) handOver(context.Context)                                {}
func (*static) routes(known map[uint64][]string) map[uint64][]string    { return known }
func (*static) currentURLs(urls []string) []string                      { return urls }
func (s *static) leave()                                                { s.member.end(errRemoved) }
func (*static) refuseRemoved(cause error) error                         { return withRemovalAdvice(cause) }
func (*static) beginFork(bool) error                                    { return nil }
func (*static) fork(_ context.Context, removeOthers func() error) error { return removeOthers() }
func (*static) RefusesAdd() error                                       { return nil }
func (*static) WantedMembers() int                                      { return 0 }

func (*static) resize(context.Context, int) (selfmanage.Size, error) {
	return selfmanage.Size{}, selfmanage.ErrUnmanaged
}

func (s *static) role() role {
	if m := s.store.Index().MemberByID(s.Self().Member); m != nil && m.IsLearner {
		return learner
	}
	return voter
}

func (s *static) believeRemoval(by uint64, delay time.Duration) {
	s.logger.Error("this member was removed from the cluster", "says-member", fmt.Sprintf("%x", by))
	time.AfterFunc(delay, s.leave)
}

// fetchMembers asks the other servers in --initial-cluster.
func (s *static) fetchMembers(ctx context.Context) (*peer.ClusterView, error) {
	urls, err := s.flags.asConfig().Founders()
	if err != nil {
		return nil, err
	}
	delete(urls, s.flags.Name)
	return s.dialing.Members(ctx, slices.Concat(slices.Collect(maps.Values(urls))...).Strings())
}

const keepOne = "Find the cluster that has your data, stop the members of the other, and replace them (keelson member remove, keelson member add): " +
	`see "If another member comes back" in docs/emergencies/no-leader.md`

func (s *static) findRivals(ctx context.Context) {
	s.rivalry.set(byReport, s.falseRemoval())
	s.rivalry.set(byRemoved, s.removedButLed(ctx))
}

// falseRemoval returns the condition while the reports go on that checkRemovalReport has disproved.
func (s *static) falseRemoval() *condition.Condition {
	h := s.reports
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.disproved == 0 {
		return nil
	}
	if time.Since(h.last) > 2*rivalInterval {
		delete(h.checks, h.disproved)
		h.disproved = 0
		return nil
	}
	return &condition.Condition{Text: fmt.Sprintf("split brain: the member %x now runs as a second cluster", h.disproved), Remedy: keepOne}
}

// removedButLed calls back the removed members that have called. A call alone proves nothing: the member may be about to stop.
func (s *static) removedButLed(ctx context.Context) *condition.Condition {
	for _, m := range s.store.Index().RemovedMembers() {
		if _, called := s.rivalry.callers.LoadAndDelete(m.ID); called && s.hasOwnLeader(ctx, m) {
			return &condition.Condition{Text: fmt.Sprintf("the removed member %x runs in a second cluster", m.ID), Remedy: keepOne}
		}
	}
	return nil
}

// hasOwnLeader reports whether a removed member can still confirm, with a majority, that it is a member.
func (s *static) hasOwnLeader(ctx context.Context, m *mvcc.Member) bool {
	conn, err := s.dialing.Dial(m.PeerURLs...)
	if err != nil {
		return false
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	r, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	return err == nil && r.GetHeader().GetClusterId() == m.ClusterID && r.GetHeader().GetMemberId() == m.ID &&
		slices.ContainsFunc(r.Members, func(x *pb.Member) bool { return x.ID == m.ID })
}
