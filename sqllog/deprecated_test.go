package sqllog

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestHooks: the deprecated hooks are called as in the released versions, with the same arguments and in the same order.
func TestHooks(t *testing.T) {
	mem := memory.NewStore()
	var got []string
	note := func(args ...any) { got = append(got, fmt.Sprint(args...)) }
	s := start(t, mem, func(o *Options) {
		o.Publish = func(ix *mvcc.Index, events []*mvcc.Event) { note("publish ", ix.Rev, len(events)) }
		o.Leases = func(ix *mvcc.Index, ids []int64) { note("leases ", ix.Rev, ids) }
		o.Members = func(ix *mvcc.Index) { note("members ", ix.Rev) }
		o.Auth = func(ix *mvcc.Index, at int64) { note("auth ", ix.Rev, at) }
		o.Alarms = func(ix *mvcc.Index) { note("alarms ", ix.Rev) }
		o.Reloaded = func(ix *mvcc.Index) { note("reloaded ", ix.Rev) }
		o.Diverged = func(err error) { note("diverged ", errors.Is(err, drivers.ErrDiverged)) }
		o.Compacted = func() { note("compacted") }
		o.Appended = func(requests, entries int, _ time.Duration) { note("appended ", requests, entries) }
		o.Applied = func(requests []any, results []mvcc.Result, _ time.Duration) {
			note("applied ", len(requests), len(results))
		}
		o.Pruned = func(time.Duration) { note("pruned") }
	})
	expect := func(step string, want ...string) {
		t.Helper()
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", step, got, want)
		}
		got = nil
	}
	expect("open")
	s.must(&pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestPut{RequestPut: put("k", "1")}}, {Request: &pb.RequestOp_RequestPut{RequestPut: put("j", "1")}},
	}})
	expect("two puts", "appended 1 2", "publish 2 2", "applied 1 1")
	s.must(create("k", "2"))
	expect("no change", "applied 1 1")
	s.must(&pb.LeaseGrantRequest{ID: 6, TTL: 60})
	expect("grant", "appended 1 1", "leases 2 [6]", "applied 1 1")
	s.must(&pb.AuthRoleAddRequest{Name: "first"})
	expect("role", "appended 1 1", "auth 2 2", "publish 2 0", "applied 1 1")

	foreign(t, mem, put("k", "3"), &pb.LeaseGrantRequest{ID: 7, TTL: 60}, &pb.CompactionRequest{Revision: 3}, &pb.AuthRoleAddRequest{Name: "second"},
		&mvcc.Bootstrap{ClusterID: 5, Members: []*pb.Member{{ID: 1, PeerURLs: []string{"http://a"}}}},
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
	s.get("k")
	expect("everything at once", "compacted", "members 3", "alarms 3", "auth 3 3", "publish 3 1", "leases 3 [7]")
	s.prune()
	expect("prune", "pruned")

	other := start(t, mem)
	other.must(&pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
	overtake(other)
	s.get("k")
	expect("reload", "auth 9 3", "reloaded 9", "members 9", "alarms 9", "compacted")

	end := mem.Bounds().End.Position
	foreign(t, mem, &mvcc.Bump{By: 10})
	s.get("k")
	expect("bump", "compacted", "publish 19 0")
	if err := mem.Rewind(end); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Linearizable(t.Context()); err == nil {
		t.Error("the loss went unnoticed")
	}
	expect("lost entries", "diverged true")
}

// TestHooksHaveDefaults: a program may wrap a hook after EnsureDefaults.
func TestHooksHaveDefaults(t *testing.T) {
	var o Options
	o.EnsureDefaults()
	if o.Publish == nil || o.Leases == nil || o.Members == nil || o.Auth == nil || o.Alarms == nil || o.Reloaded == nil ||
		o.Diverged == nil || o.Compacted == nil || o.Appended == nil || o.Applied == nil || o.Pruned == nil {
		t.Errorf("a hook is nil: %+v", o)
	}
}
