package corrupt

import (
	"context"
	"errors"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
)

// TestInitialCheck checks that a member with an altered database refuses to start, and starts once the change is undone.
func TestInitialCheck(t *testing.T) {
	c := newCluster(t, "--feature-gates=InitialCorruptCheck=true")
	m := c.members[0]
	c.put(m, "k", "before", c.members...)
	c.alter(m, replaceValue("before", "BEFORE"))
	const message = "found data inconsistency with peers"
	if err := m.Start(t.Context()); !errors.Is(err, child.ErrExited) || !strings.Contains(err.Error(), message) {
		t.Errorf("the start of a member with another value: %v", err)
	}
	c.put(c.members[1], "k2", "after", c.members[1:]...)
	c.alter(m, replaceValue("BEFORE", "before"))
	if err := m.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	c.put(m, "k3", "at last", c.members...)
	log, err := os.ReadFile(m.Log)
	if err != nil || !strings.Contains(string(log), "initial corruption checking passed") {
		t.Errorf("the log says nothing of the check: %v", err)
	}
}

// TestPeriodicCheck checks that a member with an altered database is detected and stops serving. The others keep serving.
func TestPeriodicCheck(t *testing.T) {
	c := newCluster(t, "--corrupt-check-time=1s")
	c.put(c.members[0], "k", "before", c.members...)
	leader, _ := c.leader(c.members...)
	for name, m := range map[string]*member{"leader": leader, "follower": c.allExcept(leader)[0]} {
		c.alter(m, replaceValue("before", "BEFORE"))
		if err := m.Start(t.Context()); err != nil {
			t.Fatalf("restart the altered %s: %v", name, err)
		}
		others := c.allExcept(m)
		c.awaitAlarms(others[0], m.id)
		c.leader(others...)
		c.checkRefuses(m)
		c.put(others[1], "k2", name, others...)
		for _, o := range others {
			c.checkServes(o)
		}
		// While the databases differ, a disarmed alarm is raised again. It does not matter which member disarmed the alarm.
		c.alarm(m, pb.AlarmRequest_DEACTIVATE, m.id)
		c.awaitAlarms(m, m.id)
		c.alter(m, replaceValue("BEFORE", "before"))
		if err := m.Start(t.Context()); err != nil {
			t.Fatalf("restart the repaired %s: %v", name, err)
		}
		c.alarm(m, pb.AlarmRequest_DEACTIVATE, m.id)
		await.Success(t, "the member to serve", func(ctx context.Context) error {
			_, err := m.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
			return err
		})
		c.checkServes(m)
	}
}

// TestKnownDifference checks that a member that has its alarm does not stop the leader while the third member is down. It must not keep
// the third member from starting either.
func TestKnownDifference(t *testing.T) {
	c := newCluster(t, "--corrupt-check-time=1s", "--election-timeout=3000") // a stall of a busy machine must not change the leader
	c.put(c.members[0], "k", "before", c.members...)
	_, followers := c.leader(c.members...)
	altered := followers[0]
	c.alter(altered, replaceValue("before", "BEFORE"))
	if err := altered.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	healthy := c.allExcept(altered)
	for _, m := range healthy {
		c.awaitAlarms(m, altered.id)
	}
	leader, _ := c.leader(healthy...)
	third := c.allExcept(altered, leader)[0]
	if err := third.Stop(); err != nil {
		t.Fatal(err)
	}
	// The leader logs a comparison before it raises an alarm. So the second line shows that the first comparison is over.
	ofTwo := regexp.MustCompile(`compared the members' databases.*"members":2`)
	comparisons := func() int { return len(ofTwo.FindAllString(leader.Output(), -1)) }
	before := comparisons()
	await.Until(t, "comparisons without the third member", func() bool { return comparisons() >= before+2 })
	c.awaitAlarms(leader, altered.id)
	c.checkServes(leader)

	third.Flags = append(slices.Clip(third.Flags), "--feature-gates=InitialCorruptCheck=true")
	if err := third.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	c.put(third, "k2", "after", healthy...)
}

// TestNoMajority checks that all members stop serving if all three databases differ.
func TestNoMajority(t *testing.T) {
	c := newCluster(t, "--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s")
	c.put(c.members[0], "k", "before", c.members...)
	for i, m := range c.members[1:] {
		c.alter(m, replaceValue("before", []string{"BEFORE", "Before"}[i]))
		if err := m.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	put, err := c.members[0].Put(ctx, &pb.PutRequest{Key: []byte("k2")})
	if err == nil {
		_, err = c.members[0].Compact(ctx, &pb.CompactionRequest{Revision: put.Header.Revision})
	}
	if err != nil {
		t.Fatal(err)
	}
	c.awaitAlarms(c.members[0], 0)
	for _, m := range c.members {
		c.checkRefuses(m)
	}
}

// TestDivergedLog checks that the cluster detects a member with a different log, even if that member is the leader and has the same
// keys as the others. The test changes the member's log hash, as if the member had applied a different command.
func TestDivergedLog(t *testing.T) {
	c := newCluster(t)
	c.put(c.members[0], "k", "v", c.members...)
	m := c.members[2]
	c.alter(m, corruptLogHash)
	if err := m.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	leader, _ := c.leader(c.members...)
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	if _, err := leader.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: m.id}); err != nil {
		t.Logf("MoveLeader: %v", err)
	}
	c.awaitAlarms(c.members[0], m.id)
	c.leader(c.members[:2]...)
	c.checkRefuses(m)
	if log, err := os.ReadFile(m.Log); err == nil {
		t.Logf("the member raised its own alarm as the leader: %v", strings.Contains(string(log), "raising the CORRUPT alarm"))
	}
	c.put(c.members[0], "k", "w", c.members[:2]...)
}

// TestAlarm checks the effect of CORRUPT alarms that a client raises. A leader that gets an alarm must end its watches and step down.
// It must not stay leader while the alarm is set. An alarm for member ID 0 must make all members stop serving.
func TestAlarm(t *testing.T) {
	c := newCluster(t)
	c.put(c.members[0], "k", "v", c.members...)
	leader, others := c.leader(c.members...)
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	watching, err := leader.Watch(ctx)
	if err == nil {
		err = watching.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}})
	}
	if err == nil {
		_, err = watching.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	c.alarm(others[0], pb.AlarmRequest_ACTIVATE, leader.id)
	// This write must succeed even if others[0] does not know the new leader yet.
	c.put(others[0], "k", "w")
	if r, err := watching.Recv(); !errors.Is(err, rpctypes.ErrGRPCCorrupt) {
		t.Errorf("the leader's watch returned %v, error %v; want ErrGRPCCorrupt", r, err)
	}
	next, _ := c.leader(others...)
	c.checkRefuses(leader)
	// Try to move the leadership back to the member that has the alarm. If that member is elected, it must step down.
	if _, err := next.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: leader.id}); err != nil {
		t.Logf("MoveLeader: %v", err)
	}
	c.leader(others...)
	c.put(others[1], "k", "x", others...)
	c.alarm(leader, pb.AlarmRequest_DEACTIVATE, leader.id)
	await.Success(t, "the member to serve", func(ctx context.Context) error {
		_, err := leader.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return err
	})
	c.checkServes(leader)

	c.alarm(leader, pb.AlarmRequest_ACTIVATE, 0)
	for _, m := range c.members {
		c.awaitAlarms(m, 0)
		c.checkRefuses(m)
	}
	c.alarm(leader, pb.AlarmRequest_DEACTIVATE, 0)
	c.leader(c.members...)
	c.put(leader, "k", "y")
}

// checkRefuses waits until a member refuses all key requests, then checks the member's health, status and hash responses.
func (c *cluster) checkRefuses(m *member) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), waitTimeout)
	defer cancel()
	key := []byte("k")
	await.Until(c.t, "a refusal", func() bool {
		_, err := m.Range(ctx, &pb.RangeRequest{Key: key, Serializable: true})
		return errors.Is(err, rpctypes.ErrGRPCCorrupt)
	})
	for what, ask := range map[string]func() error{
		"range":   func() error { _, err := m.Range(ctx, &pb.RangeRequest{Key: key}); return err },
		"put":     func() error { _, err := m.Put(ctx, &pb.PutRequest{Key: key}); return err },
		"delete":  func() error { _, err := m.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key}); return err },
		"txn":     func() error { _, err := m.Txn(ctx, &pb.TxnRequest{}); return err },
		"compact": func() error { _, err := m.Compact(ctx, &pb.CompactionRequest{Revision: 1}); return err },
		"watch": func() error {
			w, err := m.Watch(ctx)
			if err == nil {
				_, err = w.Recv()
			}
			return err
		},
	} {
		if err := ask(); !errors.Is(err, rpctypes.ErrGRPCCorrupt) {
			c.t.Errorf("%s at member %x: %v, want ErrGRPCCorrupt", what, m.id, err)
		}
	}
	if code, body := c.health(m); code != 503 || !strings.Contains(body, "ALARM CORRUPT") {
		c.t.Errorf("/health of member %x: %d %s", m.id, code, body)
	}
	if s := c.status(m); !strings.Contains(strings.Join(s.Errors, " "), "CORRUPT") {
		c.t.Errorf("the status of member %x says %q", m.id, s.Errors)
	}
	if _, err := m.HashKV(ctx, &pb.HashKVRequest{}); err != nil {
		c.t.Errorf("the hash of member %x: %v", m.id, err)
	}
}

// checkServes checks that a member answers reads and reports that it is healthy.
func (c *cluster) checkServes(m *member) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), waitTimeout)
	defer cancel()
	if _, err := m.Range(ctx, &pb.RangeRequest{Key: []byte("k")}); err != nil {
		c.t.Errorf("a range at member %x: %v", m.id, err)
	}
	if code, body := c.health(m); code != 200 {
		c.t.Errorf("/health of member %x: %d %s", m.id, code, body)
	}
}
