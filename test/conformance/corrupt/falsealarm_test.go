package corrupt

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// TestNoFalseAlarm checks that frequent corruption checks raise no false alarm during writes, compactions and member crashes.
func TestNoFalseAlarm(t *testing.T) {
	c := newCluster(t, "--corrupt-check-time=100ms", "--feature-gates=CompactHashCheck=true,InitialCorruptCheck=true", "--compact-hash-check-time=100ms")
	for round := range *rounds {
		m := c.members[round%len(c.members)]
		var load sync.WaitGroup
		for i, o := range c.allExcept(m) {
			load.Go(func() { c.load(o, fmt.Sprintf("%d-%d", round, i)) })
		}
		if err := m.Kill(); err != nil {
			t.Fatal(err)
		}
		if err := m.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
		load.Wait()
	}
	compared := 0
	for _, m := range c.members {
		c.put(m, "end", fmt.Sprint(m.id), c.members...)
		c.awaitAlarms(m)
		log, err := os.ReadFile(m.Log)
		if err != nil {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(log)) {
			if strings.Contains(line, "compared the members' databases") && strings.Contains(line, `"members":3`) {
				compared++
			}
			if strings.Contains(line, "CORRUPT") {
				t.Error(line)
			}
		}
	}
	t.Logf("all three databases were compared %d times", compared)
	if compared == 0 {
		t.Error("the databases were never compared")
	}
}

// load sends put, delete and compact requests to a member. It ignores errors, because the cluster sometimes has no leader.
func (c *cluster) load(m *member, name string) {
	ctx, cancel := context.WithTimeout(c.t.Context(), waitTimeout)
	defer cancel()
	for i := range 300 {
		key := fmt.Appendf(nil, "%s/%d", name, i%20)
		put, err := m.Put(ctx, &pb.PutRequest{Key: key, Value: fmt.Append(nil, i)}, grpc.WaitForReady(true))
		if err != nil {
			continue
		}
		if i%7 == 0 {
			_, _ = m.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key})
		}
		if i%25 == 0 {
			_, _ = m.Compact(ctx, &pb.CompactionRequest{Revision: put.Header.Revision - 5, Physical: i%50 == 0})
		}
	}
}
