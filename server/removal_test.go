package server

import (
	"bytes"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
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
			var nodes [2]*Node
			var logs [2]logText
			for i := range nodes {
				opts := must[config.Options](t)(m.options(i, config.ClusterStateNew))
				nodes[i] = must[*Node](t)(Open(t.Context(), opts, slog.New(slog.NewTextHandler(&logs[i], nil))))
				run(t, nodes[i])
			}
			for _, n := range nodes {
				awaitReady(t, n)
				n.cluster().configuring <- struct{}{} // keeps the member in Raft's configuration, as just after a removal
			}
			leader := 0
			if nodes[1].group.inCharge() {
				leader = 1
			}
			c, log := nodes[1-leader].cluster(), &logs[1-leader]
			if removed {
				must[any](t)(nodes[leader].store.Do(t.Context(), &mvcc.RemoveMember{ID: c.self().Member}, 0))
			}
			const follower = 77
			until(t, func() bool {
				c.removedBy(follower)
				c.mu.Lock()
				defer c.mu.Unlock()
				return log.has("two clusters") || c.removalReports.checks[follower] == checked
			})
			if log.has("two clusters") == removed {
				t.Errorf("the log speaks of two clusters: %v", removed)
			}
		})
	}
}
