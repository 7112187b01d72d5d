package server_test

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/server/config"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestMetrics(t *testing.T) {
	address := nt.ServeNode(t, "--metrics=extensive", "--warning-apply-duration=1ns")
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.Context(), rpctypes.MetadataClientAPIVersionKey, "3.7")
	kv, lease := pb.NewKVClient(conn), pb.NewLeaseClient(conn)

	watch, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	create := &pb.WatchCreateRequest{Key: []byte("a")}
	if err := watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		t.Fatal(err)
	}
	if _, err := watch.Recv(); err != nil { // the response that confirms the watch
		t.Fatal(err)
	}
	if _, err := lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 60}); err != nil {
		t.Fatal(err)
	}
	if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("a"), Value: []byte("value"), Lease: 7}); err != nil {
		t.Fatal(err)
	}
	if _, err := watch.Recv(); err != nil { // the event
		t.Fatal(err)
	}
	if _, err := kv.Put(ctx, &pb.PutRequest{}); err == nil {
		t.Fatal("a put without a key was let through")
	}
	if _, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("a")}); err != nil {
		t.Fatal(err)
	}
	if _, err := lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 7}); err != nil {
		t.Fatal(err)
	}
	if _, err := watch.Recv(); err != nil { // the deletion of the lease's key
		t.Fatal(err)
	}

	const unary, kvPut = `,grpc_type="unary"}`, `grpc_method="Put",grpc_service="etcdserverpb.KV"`
	got := nt.AwaitSamples(t, address, map[string]float64{
		`etcd_server_has_leader`: 1,
		`etcd_server_version{server_version="` + config.EtcdVersion() + `"}`:                                            1,
		`etcd_cluster_version{cluster_version="3.7"}`:                                                                   1,
		`etcd_server_client_requests_total{client_api_version="3.7",type="unary"}`:                                      5,
		`etcd_server_client_requests_total{client_api_version="3.7",type="stream"}`:                                     1,
		`etcd_server_proposals_pending`:                                                                                 0,
		`etcd_mvcc_put_total`:                                                                                           1,
		`etcd_mvcc_delete_total`:                                                                                        1,
		`etcd_mvcc_range_total`:                                                                                         1,
		`etcd_debugging_mvcc_current_revision`:                                                                          3,
		`etcd_debugging_mvcc_keys_total`:                                                                                0,
		`etcd_debugging_mvcc_watcher_total`:                                                                             1,
		`etcd_debugging_mvcc_watch_stream_total`:                                                                        1,
		`etcd_debugging_lease_granted_total`:                                                                            1,
		`etcd_debugging_lease_revoked_total`:                                                                            1,
		`etcd_debugging_server_lease_expired_total`:                                                                     0,
		`etcd_server_apply_duration_seconds_count{op="Put",success="true",version="v3"}`:                                1,
		`etcd_debugging_server_watch_send_loop_control_stream_duration_seconds_count`:                                   1,
		`etcd_debugging_mvcc_pending_events_total`:                                                                      0,
		`etcd_mvcc_db_open_read_transactions`:                                                                           0,
		`grpc_server_started_total{` + kvPut + unary:                                                                    2,
		`grpc_server_handled_total{grpc_code="OK",` + kvPut + unary:                                                     1,
		`grpc_server_handled_total{grpc_code="InvalidArgument",` + kvPut + unary:                                        1,
		`grpc_server_handling_seconds_count{` + kvPut + unary:                                                           2,
		`grpc_server_msg_received_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`: 1,
	})
	for _, name := range []string{
		"etcd_disk_wal_fsync_duration_seconds_count", "etcd_disk_wal_write_bytes_total", "etcd_server_slow_apply_total", "etcd_server_proposals_applied_total",
		"etcd_mvcc_db_total_size_in_bytes", "etcd_network_client_grpc_received_bytes_total", "etcd_network_client_grpc_sent_bytes_total",
		"etcd_server_quota_backend_bytes", "process_resident_memory_bytes", "go_goroutines",
	} {
		if got[name] == 0 {
			t.Errorf("metric %s is 0 or missing, want a nonzero value", name)
		}
	}
}
