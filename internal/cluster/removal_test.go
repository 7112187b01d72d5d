package cluster_test

import (
	"bytes"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// logText collects the log of a running server.
type logText struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logText) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logText) has(s string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Contains(l.text.String(), s)
}

// A follower's report of a removal means a second cluster only if this cluster has not removed the member.
func TestTwoClustersAreReportedOnlyIfProven(t *testing.T) {
	for name, removed := range map[string]bool{"ordinary removal": true, "second cluster": false} {
		bubble.Run(t, name, func(t *testing.T) {
			m := newMembers(t, 2)
			var nodes [2]*nt.Node
			var logs [2]logText
			for i := range nodes {
				opts := nt.Must[config.Options](t)(m.Options(i, config.ClusterStateNew))
				nodes[i] = nt.Must[*nt.Node](t)(nt.Open(t.Context(), opts, slog.New(slog.NewTextHandler(&logs[i], nil))))
				nt.Run(t, nodes[i])
			}
			for _, n := range nodes {
				nt.AwaitReady(t, n)
				clusterOf(n).HoldConfiguration() // keeps the member in Raft's configuration, as just after a removal
			}
			leader := 0
			if nodes[1].Group.InCharge() {
				leader = 1
			}
			c, log := clusterOf(nodes[1-leader]), &logs[1-leader]
			if removed {
				nt.Must[any](t)(nodes[leader].Data.Do(t.Context(), &mvcc.RemoveMember{ID: c.Self().Member}, 0))
			}
			const follower = 77
			await.Until(t, "the check of the removal report", func() bool {
				c.RemovedBy(follower)
				return log.has("two clusters") || c.ReportChecked(follower)
			})
			if log.has("two clusters") == removed {
				t.Errorf("the log speaks of two clusters: %v", removed)
			}
		})
	}
}

// The operator may switch a member off as soon as any answer says that it is gone.
func TestRemovalIsAnsweredOnceInEffect(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		nodes, stops := newMembers(t, 2).Start(t)
		await.Until(t, "a leader", func() bool { return nodes[0].Group.InCharge() || nodes[1].Group.InCharge() })
		i := slices.IndexFunc(nodes, func(n *nt.Node) bool { return n.Group.InCharge() })
		leader, other := clusterOf(nodes[i]), clusterOf(nodes[1-i])
		remove := &mvcc.RemoveMember{ID: leader.Self().Member}
		other.HoldConfiguration()
		for attempt, c := range []*cluster.Cluster{leader, other} {
			if _, err := c.Change(t.Context(), remove); !errors.Is(err, drivers.ErrNoQuorum) {
				t.Fatalf("attempt %d, while Raft still needs the member: got %v, want a timeout", attempt+1, err)
			}
		}
		other.ReleaseConfiguration()
		if _, err := other.Change(t.Context(), remove); !errors.Is(err, mvcc.ErrMemberRemoved) {
			t.Fatalf("got %v, want that the member is gone", err)
		}
		stops[i]()
		nt.Must[any](t)(nodes[1-i].Data.Do(t.Context(), &pb.PutRequest{Key: []byte("k")}, 1))
	})
}
