package metrics

import (
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestApplied checks that each request of a batch is counted by operation and outcome.
func TestApplied(t *testing.T) {
	const name = "etcd_server_apply_duration_seconds"
	f := newFixture(t)
	if kinds := gathered(t, f.registry); kinds[name] != "" {
		t.Error("something was applied before the first request")
	}
	f.m.Applied(
		[]any{&pb.PutRequest{}, &pb.PutRequest{}, &pb.TxnRequest{}, &pb.CompactionRequest{}, &mvcc.Expire{}, &mvcc.Barrier{}},
		[]mvcc.Result{{}, {Err: errors.New("refused")}, {}, {Err: mvcc.ErrCompacted}, {}, {}}, time.Millisecond)
	f.expect(5, name, "version", "v3")
	f.expect(1, name, "op", "Put", "success", "true")
	f.expect(1, name, "op", "Put", "success", "false")
	f.expect(1, name, "op", "Txn", "success", "true")
	f.expect(1, name, "op", "Compaction", "success", "true")
	f.expect(1, name, "op", "LeaseRevoke", "success", "true")
}

// TestOperations checks that every operation has a histogram.
func TestOperations(t *testing.T) {
	all := newApplies()
	for _, r := range []any{
		&pb.PutRequest{}, &pb.TxnRequest{}, &pb.DeleteRangeRequest{}, &pb.CompactionRequest{}, &pb.LeaseGrantRequest{}, &pb.LeaseRevokeRequest{}, &mvcc.Expire{},
		&mvcc.Checkpoint{}, &pb.AlarmRequest{}, &mvcc.PublishMember{}, &pb.AuthUserAddRequest{}, &pb.AuthUserDeleteRequest{}, &pb.AuthUserChangePasswordRequest{},
		&pb.AuthUserGrantRoleRequest{}, &pb.AuthUserRevokeRoleRequest{}, &pb.AuthRoleAddRequest{}, &pb.AuthRoleDeleteRequest{},
		&pb.AuthRoleGrantPermissionRequest{}, &pb.AuthRoleRevokePermissionRequest{},
	} {
		if all[operation(r)] == nil {
			t.Errorf("%T is %q, which has no histogram", r, operation(r))
		}
	}
}

func TestDisk(t *testing.T) {
	f := newFixture(t)
	f.expect(1000, "etcd_disk_wal_write_bytes_total")
	f.m.Written(24, time.Millisecond)
	f.m.Marked(time.Millisecond)
	f.m.Copied(time.Second)
	f.m.Pruned(time.Millisecond)
	f.expect(1024, "etcd_disk_wal_write_bytes_total")
	f.expect(1, "etcd_disk_wal_write_duration_seconds")
	f.expect(1, "etcd_debugging_snap_save_total_duration_seconds")
	f.expect(1, "etcd_snap_db_save_total_duration_seconds")
	f.expect(1, "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds")
	f.expect(2, "etcd_mvcc_db_open_read_transactions")
	f.expect(1, "etcd_server_feature_enabled", "name", "CompactHashCheck", "stage", "ALPHA")
	f.expect(0, "etcd_server_feature_enabled", "name", "InitialCorruptCheck")
}

func TestSends(t *testing.T) {
	const loop = "etcd_debugging_server_watch_send_loop_"
	f := newFixture(t)
	f.m.EventsSent(4, 4*time.Second)
	f.m.AnswerSent(time.Millisecond)
	f.m.ProgressSent(time.Millisecond)
	for _, name := range []string{"watch_stream_duration_seconds", "watch_stream_duration_per_event_seconds", "control_stream_duration_seconds", "progress_duration_seconds"} {
		f.expect(1, loop+name)
	}
	if got := f.m.sends.each.read().sum; got != 1 {
		t.Errorf("an event took %v s, want 1", got)
	}
	f.expect(7, "etcd_debugging_mvcc_pending_events_total")
}

func TestAppliedDoesNotAllocate(t *testing.T) {
	m := New(Options{})
	requests, results := []any{&pb.PutRequest{}, &pb.TxnRequest{}}, make([]mvcc.Result, 2)
	if n := testing.AllocsPerRun(100, func() { m.Applied(requests, results, time.Millisecond) }); n != 0 {
		t.Errorf("a batch allocates %v times", n)
	}
}

func BenchmarkApplied(b *testing.B) {
	m := New(Options{})
	requests, results := []any{&pb.PutRequest{}}, make([]mvcc.Result, 1)
	for b.Loop() {
		m.Applied(requests, results, time.Millisecond)
	}
}
