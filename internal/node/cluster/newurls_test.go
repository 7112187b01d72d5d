package cluster_test

import (
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keelson-io/keelson/internal/selfmanage"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

// countCalls listens on peer URLs, and counts the connections.
func countCalls(t *testing.T, urls []string) *atomic.Int64 {
	calls := new(atomic.Int64)
	for _, url := range urls {
		l := nt.Must[net.Listener](t)(net.Listen("tcp", strings.TrimPrefix(url, "http://")))
		t.Cleanup(func() { _ = l.Close() })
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
	nt.Together(t, map[string]func(*testing.T){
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
			order(t, s, selfmanage.Recover, 2)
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
