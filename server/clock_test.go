package server

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/token"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/pg"
)

var skews = []time.Duration{-6 * time.Minute, 0, 5 * time.Hour}

// agedToken returns a token of the user a, as n would have made it some time ago.
func agedToken(t *testing.T, n *Node, age time.Duration) string {
	t.Helper()
	p := must[token.Provider](t)(token.New("simple", token.Options{Clock: func() (time.Time, error) {
		now, err := n.storeTime()
		return now.Add(-age), err
	}}))
	ix := n.store.Index()
	return must[string](t)(p.Issue(ix, ix.User("a")))
}

// checkTokensOnAll checks that every server accepts the new tokens of every server, and refuses the expired ones.
func checkTokensOnAll(t *testing.T, nodes []*Node) {
	t.Helper()
	ctx := patient(t)
	address := func(n *Node) string { return n.endpoints[0].listeners[0].Addr().String() }
	for i, issuer := range nodes {
		fresh := must[*clientv3.AuthenticateResponse](t)(clientAs(t, "", address(issuer)).Authenticate(ctx, "a", "a")).Token
		for token, want := range map[string]error{
			fresh: nil, agedToken(t, issuer, 3*time.Minute): nil, agedToken(t, issuer, 6*time.Minute): rpctypes.ErrInvalidAuthToken,
		} {
			for j, n := range nodes {
				if err := readWith(t, address(n), token); !errors.Is(err, want) {
					t.Errorf("a token of server %d on server %d: %v, want %v", i, j, err, want)
				}
			}
		}
	}
}

func TestTokensWithSkewedMembers(t *testing.T) {
	m := newMembers(t, 3)
	nodes, stops := make([]*Node, 3), make([]func(), 3)
	start := func(i int) {
		nodes[i] = must[*Node](t)(m.open(t, i, config.ClusterStateNew))
		nodes[i].clock.skew = skews[i]
		stops[i] = run(t, nodes[i])
	}
	connected := func(nodes []*Node) {
		ctx := patient(t)
		for _, n := range nodes {
			for _, other := range nodes {
				until(t, func() bool {
					if ctx.Err() != nil {
						t.Fatal("the members do not connect")
					}
					return isClosed(n.ready) && (n == other || leaderFinder{n.cluster()}.ready(other.member.Load()) != nil)
				})
			}
		}
	}
	for i := range nodes {
		start(i)
	}
	connected(nodes)
	users(t, m.clients[0], "a")
	checkTokensOnAll(t, nodes)

	// A restarted member learns the time from the others, even if the member that has set it is gone.
	fresh, expired := agedToken(t, nodes[2], 0), agedToken(t, nodes[2], 6*time.Minute)
	stops[2]()
	stops[0]()
	start(0)
	connected(nodes[:2])
	for token, want := range map[string]error{fresh: nil, expired: rpctypes.ErrInvalidAuthToken} {
		if err := readWith(t, strings.TrimPrefix(m.clients[0], "http://"), token); !errors.Is(err, want) {
			t.Errorf("after a restart: %v, want %v", err, want)
		}
	}
}

func TestTokensWithSkewedServersOnPostgres(t *testing.T) {
	db := pg.Run(t, pg.Options{})
	var nodes []*Node
	for _, skew := range skews {
		url := freeURL(t)
		opts, _, err := config.Load(config.Input{Args: []string{
			"--bcrypt-cost=4", "--datastore=" + db.URL("postgres"), "--data-dir=" + t.TempDir(), "--listen-client-urls=" + url, "--advertise-client-urls=" + url,
		}})
		if err != nil {
			t.Fatal(err)
		}
		n := must[*Node](t)(Open(t.Context(), opts, slog.New(slog.DiscardHandler)))
		n.clock.skew = skew
		run(t, n)
		nodes = append(nodes, n)
	}
	users(t, nodes[0].opts.ListenClientURLs[0].Host, "a")
	checkTokensOnAll(t, nodes)
}
