package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/peer"
)

// A kind says how a member finds its cluster, and how it leaves. The operator changes the members of a static cluster. With --peers
// the manager does that.
type kind interface {
	role() role
	// fetchMembers fetches the member list from another server.
	fetchMembers(context.Context) (*peer.ClusterView, error)
	// leave stops a member whose log has removed it. refuseRemoved returns the error for the start of such a member.
	leave()
	refuseRemoved(cause error) error
	// believeRemoval acts after a delay on the report of another member.
	believeRemoval(by uint64, delay time.Duration)
}

// member is what a kind or a pair may ask of its Cluster. Each owns its state, and otherwise only reads the replica and the links.
type member interface {
	Change(ctx context.Context, request any) ([]*pb.Member, error)
	configureWith(ctx context.Context, returned uint64) error
	whileConfiguring(ctx context.Context, fn func() error) error
	resign(context.Context)
	listenBriefly(context.Context) (closePort func(), _ error)
	end(why error)
	ended() error
}

// A role is what a running member is in its cluster. Only a voter serves all requests.
// server/README.md shows the roles inside start.Member.
type role int

const (
	voter role = iota
	learner
	founding // with --peers: the cluster has never had all its members
	unlisted // with --peers: the member has not got the entry that adds it, or was removed
)

// chooseKind sets the kind, and adds the manager and the pair if the flags ask for them. Both change the options of the log.
func (c *Cluster) chooseKind(o Options, dir *datadir.Contents, log *raft.Options) {
	if len(o.Flags.Peers()) == 0 {
		c.kind = &static{replica: c.replica, member: c}
		return
	}
	c.manager = newManager(c, o, dir.Has(datadir.Alone))
	c.kind, c.links.routes = c.manager, c.manager.routes
	c.manager.tune(log)
	if o.Witness != nil {
		c.pair = newPair(c, o.Witness)
		c.manager.isPair = c.pair.isPair
		c.pair.tune(log)
	}
}

// static is the kind of a cluster without --peers. The operator changes its members. A single server is of this kind too.
type static struct {
	*replica
	member member
}

func (s *static) leave()                        { s.member.end(errRemoved) }
func (*static) refuseRemoved(cause error) error { return withRemovalAdvice(cause) }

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
	urls, err := s.flags.Founders()
	if err != nil {
		return nil, err
	}
	delete(urls, s.flags.Name)
	return s.dialing.Members(ctx, slices.Concat(slices.Collect(maps.Values(urls))...).Strings())
}
