package migrate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// fakeTarget is a fake server that stores keys and leases.
type fakeTarget struct {
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedKVServer
	pb.UnimplementedLeaseServer
	kvs    []*mvccpb.KeyValue
	minTTL int64
	mu     sync.Mutex
	ttls   map[int64]int64 // TTL by lease ID
}

func (k *fakeTarget) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Header: &pb.ResponseHeader{ClusterId: 1}}, nil
}

func (k *fakeTarget) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 9}, Kvs: k.kvs, Count: int64(len(k.kvs))}, nil
}

func (k *fakeTarget) Txn(_ context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	for _, op := range r.Success {
		put := op.GetRequestPut()
		k.kvs = slices.DeleteFunc(k.kvs, func(kv *mvccpb.KeyValue) bool { return bytes.Equal(kv.Key, put.Key) })
		k.kvs = append(k.kvs, &mvccpb.KeyValue{Key: put.Key, Value: put.Value, Lease: put.Lease})
	}
	return &pb.TxnResponse{}, nil
}

func (k *fakeTarget) LeaseGrant(_ context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if _, there := k.ttls[r.ID]; there {
		return nil, rpctypes.ErrGRPCLeaseExist
	}
	k.ttls[r.ID] = max(r.TTL, k.minTTL)
	return &pb.LeaseGrantResponse{ID: r.ID, TTL: k.ttls[r.ID]}, nil
}

func (k *fakeTarget) LeaseTimeToLive(_ context.Context, r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if ttl, there := k.ttls[r.ID]; there {
		return &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: 1, GrantedTTL: ttl}, nil
	}
	return &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: -1}, nil
}

func (k *fakeTarget) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	for {
		r, err := stream.Recv()
		if err != nil {
			return err
		}
		k.mu.Lock()
		ttl := k.ttls[r.ID]
		k.mu.Unlock()
		if err := stream.Send(&pb.LeaseKeepAliveResponse{ID: r.ID, TTL: ttl}); err != nil {
			return err
		}
	}
}

func (k *fakeTarget) start(t *testing.T) (url string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	pb.RegisterMaintenanceServer(server, k)
	pb.RegisterKVServer(server, k)
	pb.RegisterLeaseServer(server, k)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	return "http://" + l.Addr().String()
}

// The user must learn early that a lease has a different TTL in the target. If the target already has the lease, the plan must list
// the difference. If the migration grants the lease, the difference must be reported before the first key is written.
func TestLeaseTTLs(t *testing.T) {
	from := Place{Kind: Kine, Dialect: kinetable.SQLite, Where: fill(t, []kinetable.Change{{ID: 2, Name: "k", Created: true, Value: []byte("v"), Lease: 60}})}
	for _, c := range []struct {
		target  *fakeTarget
		merge   bool
		planned string
		lost    string // reported after the plan
	}{
		{target: &fakeTarget{ttls: map[int64]int64{}}},
		{target: &fakeTarget{ttls: map[int64]int64{1: 5}}, merge: true},
		{target: &fakeTarget{ttls: map[int64]int64{60: 60}}, merge: true},
		{target: &fakeTarget{ttls: map[int64]int64{60: 30}}, merge: true, planned: "lease 3c has 30 s instead of 60 s"},
		{target: &fakeTarget{ttls: map[int64]int64{}, minTTL: 90}, lost: "lease 3c has 90 s instead of 60 s"},
		{target: &fakeTarget{ttls: map[int64]int64{}, minTTL: 90}, merge: true, lost: "lease 3c has 90 s instead of 60 s"},
	} {
		var planned, lost string
		o := Options{
			From: from, To: Place{Kind: Endpoint, Where: c.target.start(t)}, Merge: c.merge, Accept: true, Logger: quiet(),
			Plan: func(p Plan) { planned = strings.Join(p.Lost, "\n") },
			Lost: func(text string) {
				if lost += text; planned == "" || len(c.target.kvs) > 0 {
					t.Errorf("%+v: %q must be reported after the plan and before the first key", c, text)
				}
			},
		}
		name := fmt.Sprint(c.target.ttls)
		proof := mustRun(t, o)
		if reported := strings.Contains(planned, "TTLs of leases"); reported != (c.planned != "") || !strings.Contains(planned, c.planned) {
			t.Errorf("%s: unexpected losses in the plan:\n%s", name, planned)
		}
		if (lost != "") != (c.lost != "") || !strings.Contains(lost, c.lost) {
			t.Errorf("%s: unexpected loss after the plan: %q", name, lost)
		}
		if proof.Source != proof.Target || proof.Target.Keys != 1 {
			t.Errorf("%s: got proof %+v, want equal digests of one key", name, proof)
		}
		o.Merge, lost = true, ""
		if mustRun(t, o); !strings.Contains(planned, c.planned+c.lost) || lost != "" {
			t.Errorf("%s: second run: got planned losses\n%s\nand later loss %q", name, planned, lost)
		}
	}
}

// TestLeaseEnded checks that the final comparison names a missing lease, even if all keys are present.
func TestLeaseEnded(t *testing.T) {
	target := &fakeTarget{ttls: map[int64]int64{}}
	from := fill(t, []kinetable.Change{{ID: 2, Name: "k", Created: true, Value: []byte("v"), Lease: 60}})
	o := Options{
		From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: from}, To: Place{Kind: Endpoint, Where: target.start(t)}, Accept: true, Logger: quiet(),
		Progress: func(step string, _, _ int64) {
			if step == "reading the target's leases" {
				target.mu.Lock()
				defer target.mu.Unlock()
				delete(target.ttls, 60)
			}
		},
	}
	if proof, err := Run(t.Context(), o); !errors.Is(err, ErrDiffers) || !strings.Contains(err.Error(), "lease 3c no longer exists") || proof.Source == proof.Target {
		t.Errorf("Run = %+v, %v; want different digests, and ErrDiffers for lease 3c", proof, err)
	}
}

// TestMergeCountsOtherKeys checks that the proof counts the target's other keys, but does not compare them.
func TestMergeCountsOtherKeys(t *testing.T) {
	target := &fakeTarget{kvs: []*mvccpb.KeyValue{{Key: []byte("other")}, {Key: []byte("third")}}}
	from := fill(t, []kinetable.Change{{ID: 2, Name: "k", Created: true, Value: []byte("v")}})
	proof := mustRun(t, Options{
		From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: from}, To: Place{Kind: Endpoint, Where: target.start(t)}, Merge: true, Accept: true,
	})
	if proof.Others != 2 || proof.Source.Keys != 1 || proof.Source != proof.Target {
		t.Errorf("unexpected result: %+v", proof)
	}
}
