package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/keelson-io/keelson/server/peer"
)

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
