package store_test

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/token"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

var skews = []time.Duration{-6 * time.Minute, 0, 5 * time.Hour}

// agedToken returns a token of the user a, as n would have made it some time ago.
func agedToken(t *testing.T, n *nt.Node, age time.Duration) string {
	t.Helper()
	p := nt.Must[token.Provider](t)(token.New("simple", token.Options{Clock: func() (time.Time, error) {
		now, err := n.Store().Now()
		return now.Add(-age), err
	}}))
	ix := n.Data.Index()
	return nt.Must[string](t)(p.Issue(ix, ix.User("a")))
}

// checkTokensOnAll checks that every server accepts the new tokens of every server, and refuses the expired ones.
func checkTokensOnAll(t *testing.T, nodes []*nt.Node) {
	t.Helper()
	ctx := nt.Patient(t)
	address := func(n *nt.Node) string { return n.Address() }
	for i, issuer := range nodes {
		fresh := nt.Must[*clientv3.AuthenticateResponse](t)(nt.ClientAs(t, "", address(issuer)).Authenticate(ctx, "a", "a")).Token
		for token, want := range map[string]error{
			fresh: nil, agedToken(t, issuer, 3*time.Minute): nil, agedToken(t, issuer, 6*time.Minute): rpctypes.ErrInvalidAuthToken,
		} {
			for j, n := range nodes {
				if err := nt.ReadWith(t, address(n), token); !errors.Is(err, want) {
					t.Errorf("a token of server %d on server %d: %v, want %v", i, j, err, want)
				}
			}
		}
	}
}

// skewed is a wall clock that is ahead by so much.
type skewed time.Duration

func (s skewed) Now() time.Time { return time.Now().Add(time.Duration(s)) }

func TestTokensWithSkewedMembers(t *testing.T) {
	slow.Test(t)
	m := nt.NewMembers(t, 3)
	nodes, stops := make([]*nt.Node, 3), make([]func(), 3)
	start := func(i int) {
		m.Machine.Clock = skewed(skews[i])
		nodes[i] = nt.Must[*nt.Node](t)(m.Open(t, i, config.ClusterStateNew))
		stops[i] = nt.Run(t, nodes[i])
	}
	connected := func(nodes []*nt.Node) {
		for _, n := range nodes {
			nt.AwaitReady(t, n)
			for _, other := range nodes {
				await.Until(t, "the members to connect", func() bool {
					return n == other || n.Group.(*cluster.Cluster).Conn(other.Store().MemberID()) != nil
				})
			}
		}
	}
	for i := range nodes {
		start(i)
	}
	connected(nodes)
	nt.Users(t, m.Clients[0], "a")
	checkTokensOnAll(t, nodes)

	// A restarted member learns the time from the others, even if the member that has set it is gone.
	fresh, expired := agedToken(t, nodes[2], 0), agedToken(t, nodes[2], 6*time.Minute)
	stops[2]()
	stops[0]()
	start(0)
	connected(nodes[:2])
	for token, want := range map[string]error{fresh: nil, expired: rpctypes.ErrInvalidAuthToken} {
		if err := nt.ReadWith(t, strings.TrimPrefix(m.Clients[0], "http://"), token); !errors.Is(err, want) {
			t.Errorf("after a restart: %v, want %v", err, want)
		}
	}
}

func TestTokensWithSkewedServersOnPostgres(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	var nodes []*nt.Node
	for _, skew := range skews {
		url := nt.FreeURL(t)
		opts, _, err := config.Load(config.Input{Args: []string{
			"--bcrypt-cost=4", "--datastore=" + db.URL("postgres"), "--data-dir=" + t.TempDir(), "--listen-client-urls=" + url, "--advertise-client-urls=" + url,
		}})
		if err != nil {
			t.Fatal(err)
		}
		opts.Machine.Clock = skewed(skew)
		n := nt.Must[*nt.Node](t)(nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler)))
		nt.Run(t, n)
		nodes = append(nodes, n)
	}
	nt.Users(t, nodes[0].Address(), "a")
	checkTokensOnAll(t, nodes)
}
