package cluster_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// countCalls listens on peer URLs, and counts the connections.
func countCalls(t *testing.T, urls []string) *atomic.Int64 {
	calls := new(atomic.Int64)
	for _, url := range urls {
		l := bubble.Listen(t, strings.TrimPrefix(url, "http://"))
		go func() {
			for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
				calls.Add(1)
				_ = conn.Close()
			}
		}()
	}
	return calls
}

func TestNewPeerURLs(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	moves := func(change func(*testing.T, *nt.Site)) func(*testing.T) {
		return func(t *testing.T) {
			s := stopped(t, 3)
			change(t, s)
			s.Start(s.All()...)
			awaitWhole(s, "first")
			s.NeverLogged("begins again", s.All()...)
			s.NeverLogged("condition=", s.All()...)
		}
	}
	bubble.Each(t, map[string]func(*testing.T){
		"for all":   moves(func(t *testing.T, s *nt.Site) { s.Peers = nt.NewMembers(t, 3).Peers }),
		"for two":   moves(func(t *testing.T, s *nt.Site) { copy(s.Peers, nt.NewMembers(t, 2).Peers) }),
		"exchanged": moves(func(_ *testing.T, s *nt.Site) { s.Peers = append(s.Peers[1:], s.Peers[0]) }),
		"with new names": moves(func(t *testing.T, s *nt.Site) {
			s.Peers, s.Names = nt.NewMembers(t, 3).Peers, []string{"alice", "bob", "carol"}
		}),
		"with one disk left": func(t *testing.T) {
			s := stopped(t, 3)
			s.Empty(0, 1)
			s.Peers = nt.NewMembers(t, 3).Peers
			s.Start(s.All()...)
			order(t, s, datadir.Recover, 2)
			awaitWhole(s, "first")
		},
		// The original may still run at the old URLs, and would take the clone's members for its own.
		"a clone never calls the original": func(t *testing.T) {
			s := stopped(t, 3)
			calls := countCalls(t, s.Peers)
			s.Peers = nt.NewMembers(t, 3).Peers
			s.Empty(2)
			s.Start(0, 1)
			s.Put(0, "more")
			s.Start(2)
			awaitWhole(s, "first more")
			if n := calls.Load(); n > 0 {
				t.Errorf("the old URLs got %d calls", n)
			}
		},
	})
}

// After a kill, a member may apply the entries of one move only during the next. So does n2 here, which misses the first move.
func TestPeerURLsMoveTwice(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	// moveFirst returns a stopped cluster, and the URLs that it had at first.
	moveFirst := func(t *testing.T) (*nt.Site, []string) {
		s := stopped(t, 3)
		first := s.Peers
		s.Peers = nt.NewMembers(t, 3).Peers
		s.Start(0, 1)
		awaitURLs(s, 0, 1)
		s.Stop(0, 1)
		return s, first
	}
	// n0 leads, and only n2 can confirm its URL.
	moveAgain := func(s *nt.Site, urls []string) {
		s.Peers = urls
		s.Start(2)
		s.AwaitOrders(2)
		s.Start(0)
		awaitURLs(s, 0, 2)
		s.Start(1)
		awaitWhole(s, "first")
		s.NeverLogged("begins again", s.All()...)
	}
	bubble.Each(t, map[string]func(*testing.T){
		"onward": func(t *testing.T) {
			s, first := moveFirst(t)
			calls := countCalls(t, slices.Concat(first, s.Peers))
			moveAgain(s, nt.NewMembers(t, 3).Peers)
			if n := calls.Load(); n > 0 {
				t.Errorf("the old URLs got %d calls", n)
			}
		},
		"back": func(t *testing.T) { moveAgain(moveFirst(t)) },
		"back from an interrupted exchange": func(t *testing.T) {
			s := stopped(t, 3)
			nodes, stops := s.Members.Start(t) // without --peers
			respell := &mvcc.UpdateMember{ID: clusterOf(nodes[0]).Self().Member, PeerURLs: []string{s.Peers[0] + "/"}}
			await.Until(t, "the other spelling", func() bool {
				return slices.ContainsFunc(nodes, func(n *nt.Node) bool {
					_, err := clusterOf(n).Change(t.Context(), respell)
					return err == nil
				})
			})
			for _, stop := range stops {
				stop()
			}
			s.Start(s.All()...)
			awaitWhole(s, "first")
		},
	})
}

// awaitURLs waits until the servers list all members at their present peer URLs.
func awaitURLs(s *nt.Site, servers ...int) {
	for _, i := range servers {
		s.Call(i, "the new URLs", func(ctx context.Context, conn *grpc.ClientConn) error {
			r, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			for _, m := range r.GetMembers() {
				if !slices.Contains(s.Peers, m.PeerURLs[0]) {
					return fmt.Errorf("%s has %v", m.Name, m.PeerURLs)
				}
			}
			return err
		})
	}
}
