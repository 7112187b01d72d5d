package cluster_test

import (
	"bytes"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/await"
	nt "github.com/keelson-io/keelson/test/nodetest"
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
		t.Run(name, func(t *testing.T) {
			t.Parallel()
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
