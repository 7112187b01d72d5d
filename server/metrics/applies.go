package metrics

import (
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// operation returns etcd's operation name for a request that the commit loop applies, or "" if the apply histograms omit its type.
func operation(request any) string {
	switch request.(type) {
	case *pb.PutRequest:
		return "Put"
	case *pb.TxnRequest:
		return "Txn"
	case *pb.DeleteRangeRequest:
		return "DeleteRange"
	case *pb.CompactionRequest:
		return "Compaction"
	case *pb.LeaseGrantRequest:
		return "LeaseGrant"
	case *pb.LeaseRevokeRequest, *mvcc.Expire:
		return "LeaseRevoke"
	case *mvcc.Checkpoint:
		return "LeaseCheckpoint"
	case *pb.AlarmRequest:
		return "Alarm"
	case *mvcc.PublishMember, *mvcc.Member:
		return "ClusterMemberAttrSet"
	case *pb.AuthUserAddRequest:
		return "AuthUserAdd"
	case *pb.AuthUserDeleteRequest:
		return "AuthUserDelete"
	case *pb.AuthUserChangePasswordRequest:
		return "AuthUserChangePassword"
	case *pb.AuthUserGrantRoleRequest:
		return "AuthUserGrantRole"
	case *pb.AuthUserRevokeRoleRequest:
		return "AuthUserRevokeRole"
	case *pb.AuthRoleAddRequest:
		return "AuthRoleAdd"
	case *pb.AuthRoleDeleteRequest:
		return "AuthRoleDelete"
	case *pb.AuthRoleGrantPermissionRequest:
		return "AuthRoleGrantPermission"
	case *pb.AuthRoleRevokePermissionRequest:
		return "AuthRoleRevokePermission"
	}
	return ""
}

// outcomes holds separate latency histograms for successes and failures.
type outcomes struct{ succeeded, failed *histogram }

// newOutcomes returns empty histograms with the buckets that etcd uses for its apply and range duration metrics.
func newOutcomes() *outcomes {
	return &outcomes{newSeconds(100*time.Microsecond, 20), newSeconds(100*time.Microsecond, 20)}
}

func (o *outcomes) observe(err error, took time.Duration) {
	if err == nil {
		o.succeeded.observe(int64(took))
	} else {
		o.failed.observe(int64(took))
	}
}

// applies holds the latency histograms, by operation name. The map never changes.
type applies map[string]*outcomes

func newApplies() applies {
	a := applies{}
	for _, name := range []string{
		"Put", "Txn", "DeleteRange", "Compaction", "LeaseGrant", "LeaseRevoke", "LeaseCheckpoint", "Alarm", "ClusterMemberAttrSet",
		"AuthUserAdd", "AuthUserDelete", "AuthUserChangePassword", "AuthUserGrantRole", "AuthUserRevokeRole",
		"AuthRoleAdd", "AuthRoleDelete", "AuthRoleGrantPermission", "AuthRoleRevokePermission",
	} {
		a[name] = newOutcomes()
	}
	return a
}

// Applied records the time to evaluate and publish a batch. Every request waits for the whole batch, so each is recorded with that time.
func (m *Metrics) Applied(requests []any, results []mvcc.Result, took time.Duration) {
	for i, r := range requests {
		o := m.applies[operation(r)]
		if o == nil {
			continue
		}
		err := results[i].Err
		if errors.Is(err, mvcc.ErrCompacted) {
			err = nil // etcd counts this as a success
		}
		o.observe(err, took)
	}
}

// addTo adds the apply histograms to f. As in etcd, empty histograms are omitted.
func (a applies) addTo(f *set) {
	f.add("etcd_server_apply_duration_seconds", "The time to evaluate and publish a request's batch, without the write to the log. In a cluster only the leader records it.", []string{"version", "op", "success"}, func(e emitter) {
		for name, o := range a {
			e.observed(o.succeeded, "v3", name, "true")
			e.observed(o.failed, "v3", name, "false")
		}
	})
}
