package load

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/await"
)

// errLeaderChanged means that the cluster's leader changed during the load.
var errLeaderChanged = errors.New("load: the leader did not stay the same")

// target selects the servers that clients connect to.
type target int

const (
	everywhere target = iota
	atLeader          // the leader, or the first server if there is no cluster
	atFollower        // a follower, or the last server if there is no cluster
)

// at returns the indexes of the servers that w selects.
func (n *node) at(w target) []int {
	switch w {
	case atLeader:
		return []int{n.leadership.leader}
	case atFollower:
		return []int{n.follower()}
	default:
		return n.all()
	}
}

func (n *node) all() []int {
	all := make([]int, len(n.procs))
	for i := range all {
		all[i] = i
	}
	return all
}

// follower returns the index of a follower, or 0 if there is only one server.
func (n *node) follower() int { return (n.leadership.leader + len(n.procs) - 1) % len(n.procs) }

// first returns the first connection to the server with the given index.
func (n *node) first(at int) conn {
	return n.conns[slices.IndexFunc(n.conns, func(c conn) bool { return c.at == at })]
}

// leadership is the leader's index and the Raft term. Both are 0 without a cluster.
type leadership struct {
	leader int
	term   uint64
}

// statusTimeout limits one Status request. A member answers it without asking its peers.
const statusTimeout = time.Second

func (n *node) status(ctx context.Context, at int) (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	resp, err := pb.NewMaintenanceClient(n.first(at).ActiveConnection()).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return nil, fmt.Errorf("ask for the status of server %d: %w", at+1, err)
	}
	return resp, nil
}

// awaitLeader polls the given servers until they agree that one of them is the leader.
func (n *node) awaitLeader(ctx context.Context, among []int) (leadership, error) {
	var found leadership
	err := await.Poll(ctx, "the members to agree on a leader", func(ctx context.Context) error {
		statuses := make([]*pb.StatusResponse, len(among))
		for i, at := range among {
			var err error
			if statuses[i], err = n.status(ctx, at); err != nil {
				return err
			}
		}
		i := agreedLeader(statuses)
		if i < 0 {
			return errors.New("they do not agree")
		}
		found = leadership{leader: among[i], term: statuses[i].RaftTerm}
		return nil
	})
	return found, err
}

// agreedLeader returns the index of the leader's status. All statuses must agree on the leader and the term, and one status must come
// from that leader. Otherwise the result is -1.
func agreedLeader(statuses []*pb.StatusResponse) int {
	leader := -1
	for i, s := range statuses {
		first := statuses[0]
		if s.Leader == 0 || s.Leader != first.Leader || s.RaftTerm != first.RaftTerm || s.Header.GetClusterId() != first.Header.GetClusterId() {
			return -1
		}
		if s.Header.GetMemberId() != s.Leader {
			continue
		}
		if leader >= 0 {
			return -1 // the leader appears twice among the statuses
		}
		leader = i
	}
	return leader
}

// checkLeader returns errLeaderChanged if the leader or the term has changed since the start. Otherwise it returns err.
func (n *node) checkLeader(ctx context.Context, err error) error {
	if n.leadership.term == 0 || ctx.Err() != nil {
		return err
	}
	s, statusErr := n.status(ctx, n.leadership.leader)
	switch {
	case statusErr != nil:
		return firstError(err, statusErr)
	case s.Leader != s.Header.GetMemberId() || s.RaftTerm != n.leadership.term:
		return fmt.Errorf("%w (%v)", errLeaderChanged, err)
	}
	return err
}

const maxLeaderAttempts = 3

// runWithStableLeader runs the load. If the leader changes, the load runs again in a new directory.
func (l Load) runWithStableLeader(ctx context.Context, r *Run) (Figures, error) {
	for try := 1; ; try++ {
		again := *r
		if try > 1 {
			again.Dir = filepath.Join(r.Dir, "try-"+strconv.Itoa(try))
		}
		figures, err := l.once(ctx, &again)
		if !errors.Is(err, errLeaderChanged) || try == maxLeaderAttempts {
			return figures, err
		}
		r.Log.Warn("the leader did not stay the same: once more", "load", l.Name, "server", r.Spec.Name, "error", err)
		if err := os.RemoveAll(r.Dir); err != nil {
			return nil, fmt.Errorf("drop the data of a try: %w", err)
		}
	}
}

func (l Load) once(ctx context.Context, r *Run) (Figures, error) {
	ctx, cancel := context.WithTimeout(ctx, l.Timeout)
	defer cancel()
	return l.run(ctx, r)
}
