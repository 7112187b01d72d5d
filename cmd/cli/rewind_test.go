package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/history/historypb"
)

// rewindServer is a fake server at revision 400. It answers a rewind request with target revision 309 and rewindServer.keys.
type rewindServer struct {
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedKVServer
	pb.UnimplementedLeaseServer
	historypb.UnimplementedHistoryServer
	keys []*historypb.Rewound
	// tenant is set if the user may not see all leases.
	tenant bool

	mu      sync.Mutex
	asked   *historypb.RewoundRequest
	txns    int
	refused int // which transaction to refuse, counted from 1; 0 means none
}

func (s *rewindServer) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Version: "3.7.0"}, nil
}

func (s *rewindServer) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 400}}, nil
}

func (s *rewindServer) LeaseLeases(context.Context, *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	if s.tenant {
		return nil, status.Error(codes.PermissionDenied, "etcdserver: permission denied")
	}
	return &pb.LeaseLeasesResponse{Leases: []*pb.LeaseStatus{{ID: 7}}}, nil
}

func (s *rewindServer) LeaseTimeToLive(_ context.Context, r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	if r.ID == 7 {
		return &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: 5, GrantedTTL: 10}, nil
	}
	return &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: -1}, nil
}

func (s *rewindServer) Txn(_ context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.txns++; s.txns != s.refused {
		return &pb.TxnResponse{Succeeded: true, Header: &pb.ResponseHeader{Revision: 400 + int64(s.txns)}}, nil
	}
	resp := &pb.TxnResponse{}
	for range r.Failure {
		kv := &pb.RangeResponse{}
		resp.Responses = append(resp.Responses, &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: kv}})
	}
	return resp, nil
}

func (s *rewindServer) Rewound(r *historypb.RewoundRequest, stream historypb.History_RewoundServer) error {
	s.mu.Lock()
	s.asked = r
	s.mu.Unlock()
	if r.To.GetRevision() == 1 {
		return status.Error(codes.OutOfRange, "revision 1: the log does not go back that far")
	}
	first := &historypb.RewoundResponse{Revision: 309, Extent: &historypb.Extent{Revision: 400, CompleteRevision: 2}}
	if err := stream.Send(first); err != nil {
		return err
	}
	return stream.Send(&historypb.RewoundResponse{Keys: s.keys})
}

// serve starts the server and returns its --endpoints flag.
func (s *rewindServer) serve(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g := grpc.NewServer()
	pb.RegisterMaintenanceServer(g, s)
	pb.RegisterKVServer(g, s)
	pb.RegisterLeaseServer(g, s)
	historypb.RegisterHistoryServer(g, s)
	go g.Serve(l)
	t.Cleanup(g.Stop)
	return "--endpoints=" + l.Addr().String()
}

func changedKey(key string, lease int64) *historypb.Rewound {
	return &historypb.Rewound{
		Key:  []byte(key),
		Then: &historypb.Change{Key: []byte(key), Value: []byte("then"), ModRevision: 300, Version: 1, Lease: lease},
		Now:  &historypb.Change{Key: []byte(key), ModRevision: 350, Version: 2},
	}
}

// TestRewindNamesItsRevision checks that a dry run and a failed rewind both print the revision to pass to --to in the next run.
func TestRewindNamesItsRevision(t *testing.T) {
	s := &rewindServer{refused: 2}
	for i := range 5 {
		s.keys = append(s.keys, changedKey(fmt.Sprint("/a/", i), 0))
	}
	endpoint := s.serve(t)
	for _, to := range []string{"5m", "309", "2026-11-26T21:50:08Z"} {
		got := run(t, nil, "rewind", "--prefix=/a/", "--to="+to, endpoint)
		if got.code != 0 || !strings.HasSuffix(got.stdout, "Nothing has been changed yet: --to 309 --apply does it.\n") {
			t.Errorf("--to %s: got %+v, want the advice to use --to 309 --apply", to, got)
		}
	}
	got := run(t, nil, "rewind", "--prefix=/a/", "--to=2026-11-26T21:50:08Z", "--apply", "--max-txn-ops=2", endpoint)
	if got.code != 1 || !strings.Contains(got.stderr, "stopped after 2 of 5 keys: ") || !strings.Contains(got.stderr, "--to 309 and without --apply. That list also has keys that others have changed or created meanwhile") {
		t.Errorf("unexpected result: %+v", got)
	}
	s.mu.Lock()
	s.txns = 0
	s.mu.Unlock()
	if got := run(t, nil, "rewind", "--prefix=/a/", "--to=5m", "--apply", endpoint); got.code != 2 || !strings.Contains(got.stderr, "its last line names the revision") || s.txns > 0 {
		t.Errorf("--to=5m --apply: got %+v and %d transactions, want a usage error and no transaction", got, s.txns)
	}
}

// TestRewindConflictOnBinaryKey checks that a conflict reports the exact bytes of a binary key.
func TestRewindConflictOnBinaryKey(t *testing.T) {
	s := &rewindServer{refused: 1, keys: []*historypb.Rewound{changedKey("/a/\xff\x01", 0)}}
	got := run(t, nil, "rewind", "--prefix=/a/", "--to=309", "--apply", "--json", s.serve(t))
	conflicts := 0
	for line := range strings.Lines(got.stdout) {
		var j struct {
			What  string
			Bytes []byte `json:"key_base64"`
		}
		if err := json.Unmarshal([]byte(line), &j); err != nil {
			t.Errorf("line %q is not valid JSON: %v", line, err)
		}
		if j.What == "conflict" {
			if conflicts++; string(j.Bytes) != "/a/\xff\x01" {
				t.Errorf("the conflict names the key %q, want the original bytes", j.Bytes)
			}
		}
	}
	if got.code != 1 || conflicts != 1 {
		t.Errorf("unexpected result: %+v", got)
	}
}

// TestRewindLeases checks that a key is skipped if its lease has ended, even if the ID was reused. This must also work for a user
// who may not list leases.
func TestRewindLeases(t *testing.T) {
	again := changedKey("/a/again", 7)
	again.LeaseEnded = true
	for _, tenant := range []bool{false, true} {
		s := &rewindServer{keys: []*historypb.Rewound{changedKey("/a/there", 7), again, changedKey("/a/gone", 8)}, tenant: tenant}
		got := run(t, nil, "rewind", "--prefix=/a/", "--to=309", s.serve(t))
		if got.code != 0 || !strings.Contains(got.stdout, "\n0 created again, 1 changed back, 0 deleted, 2 left alone") || !strings.Contains(got.stdout, "changed back   /a/there") {
			t.Errorf("tenant %t: %+v", tenant, got)
		}
	}
}

// TestRewindOfANamespace checks that the request has a namespace filter. If the server still sends other keys, they must be dropped.
func TestRewindOfANamespace(t *testing.T) {
	s := &rewindServer{}
	inside := []string{"/registry/namespaces/shop", "/registry/pods/shop/a", "/registry/services/specs/shop/a"}
	for _, key := range append([]string{"/registry/configmaps/other/shop", "/registry/namespaces/shop2"}, inside...) {
		s.keys = append(s.keys, changedKey(key, 0))
	}
	got := run(t, nil, "rewind", "--namespace=shop", "--to=309", s.serve(t))
	if got.code != 0 || strings.Count(got.stdout, "changed back ") != len(inside) || !strings.Contains(got.stdout, fmt.Sprintf(" %d changed back,", len(inside))) {
		t.Errorf("unexpected result: %+v", got)
	}
	for _, key := range inside {
		asked := false
		for _, part := range s.asked.Containing {
			asked = asked || strings.Contains(key, string(part))
		}
		if !asked {
			t.Errorf("%q was not asked for by %q", key, s.asked.Containing)
		}
	}
	for _, part := range s.asked.Containing {
		if strings.Contains("/registry/pods/other/a", string(part)) {
			t.Errorf("other namespaces are asked for by %q", part)
		}
	}
	if len(s.asked.Containing) == 0 {
		t.Error("the request has no filter")
	}
}

// TestRewindToDeletion checks the hint that is printed when the target revision itself deleted a key.
func TestRewindToDeletion(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	run(t, environ, "put", "/a/b", "1")
	run(t, environ, "put", "/a/c", "1")
	run(t, environ, "del", "/a/b")
	run(t, environ, "put", "/pods/other/a", "1")
	for args, want := range map[string]string{
		"--to 4 --prefix /a":                  "Revision 4 deleted /a/b. To bring that back too, use --to 3.\n",
		"--to 3 --prefix /a":                  "",
		"--to 4 --prefix /a --exclude /a/b":   "",
		"--to 4 --prefix /a/c --exact":        "",
		"--to 4 --prefix / --namespace other": "",
	} {
		if got := run(t, environ, append([]string{"rewind"}, strings.Fields(args)...)...); got.code != 0 || got.stderr != want {
			t.Errorf("%s: got %+v, want exit code 0, and a hint only if the revision deleted a selected key", args, got)
		}
	}
}
