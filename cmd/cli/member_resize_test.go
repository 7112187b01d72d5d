package cli

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// scriptedMember is a server whose answers about the size follow a script.
type scriptedMember struct {
	cluster    uint64
	leaderless bool
	members    []*pb.Member
	gone       atomic.Bool // it refuses all calls

	mu      sync.Mutex
	script  []any // a size or an error for each call, or a function that returns one. The last one is repeated.
	calls   string
	removed []uint64
}

func (s *scriptedMember) serve(t *testing.T) (endpoint string) {
	g := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		r := new(pb.MemberRemoveRequest) // the only request whose content matters
		if err := stream.RecvMsg(r); err != nil {
			return err
		}
		answer := s.answer(filepath.Base(method), r)
		if err, ok := answer.(error); ok {
			return err
		}
		return stream.SendMsg(answer)
	}))
	listener := nt.Must[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
	go g.Serve(listener)
	t.Cleanup(g.Stop)
	return "http://" + listener.Addr().String()
}

func (s *scriptedMember) answer(method string, r *pb.MemberRemoveRequest) any {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.gone.Load():
		return rpctypes.ErrGRPCStopped
	case method == "Status" && s.leaderless:
		return &pb.StatusResponse{Header: &pb.ResponseHeader{ClusterId: 7 + s.cluster}}
	case method == "Status":
		return &pb.StatusResponse{Header: &pb.ResponseHeader{ClusterId: 7 + s.cluster}, Leader: 1}
	case method == "MemberList":
		return &pb.MemberListResponse{Members: s.members}
	case method == "MemberRemove":
		s.removed = append(s.removed, r.ID)
		return &pb.MemberRemoveResponse{}
	case len(s.script) == 0:
		return status.Error(codes.Unimplemented, "unknown service")
	}
	s.calls += method + " "
	next := s.script[0]
	if len(s.script) > 1 {
		s.script = s.script[1:]
	}
	if fn, ok := next.(func() proto.Message); ok {
		return fn()
	}
	return next
}

func (s *scriptedMember) seen() (calls string, removed []uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return strings.TrimSpace(s.calls), s.removed
}

func leaving(names ...string) *sizepb.ClusterSize {
	return &sizepb.ClusterSize{Wanted: 3, Voters: int32(3 + len(names)), Leaving: names}
}

func TestResize(t *testing.T) {
	blocked := &sizepb.ClusterSize{Wanted: 3, Obstacle: "start b"}
	for name, c := range map[string]struct {
		script []any
		calls  string
		want   output // stderr is a part of the output if the command fails
	}{
		"shrinks": {
			[]any{leaving("d", "e"), blocked, blocked, leaving("d"), leaving()}, "Resize Size Size Size Size",
			output{0, "the wanted size is 3, and 3 members vote\n", "waiting: still to leave: d, e\nwaiting: start b\nwaiting: still to leave: d\n"},
		},
		"is sent until it is confirmed, and no more": {
			[]any{rpctypes.ErrGRPCNotSupportedForLearner, leaving("d"), rpctypes.ErrGRPCInvalidAuthToken, leaving()}, "Resize Resize Size Size",
			output{0, "the wanted size is 3, and 3 members vote\n", "waiting: this server is a learner, or its cluster is still bootstrapping: " +
				"give the endpoint of a member that serves clients" +
				"\nwaiting: still to leave: d\nwaiting: etcdserver: invalid auth token\n"},
		},
		"grows": {
			[]any{&sizepb.ClusterSize{Wanted: 3, Voters: 1, Missing: []string{"b"}}}, "Resize",
			output{0, "the wanted size is 3, and 1 member votes\nmissing: b. Start each one that does not run, and it joins by itself\n" +
				"missing: 1 server that the leader's --peers does not list. Extend --peers on all servers, and start the new ones\n", ""},
		},
		"somebody else": {[]any{leaving("d"), &sizepb.ClusterSize{Wanted: 4, Voters: 4}}, "Resize Size", output{1, "", "changed the wanted size to 4"}},
		"etcd":          {nil, "", output{1, "", "has no wanted size"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := &scriptedMember{script: c.script}
			got := run(t, nil, "member", "resize", "3", "--dial-timeout=1m", "--endpoints="+s.serve(t))
			if got.code != 0 && strings.Contains(got.stderr, c.want.stderr) {
				got.stderr = c.want.stderr
			}
			if calls, _ := s.seen(); got != c.want || calls != c.calls {
				t.Errorf("got %+v after the calls %q, want %+v after %q", got, calls, c.want, c.calls)
			}
		})
	}
}

// The only endpoint leaves the cluster. The members' URLs lead to another cluster, to a server without a leader, and to a good one.
func TestResizeFollowsTheMembers(t *testing.T) {
	t.Parallel()
	stranger, cutOff := &scriptedMember{cluster: 1, script: []any{leaving()}}, &scriptedMember{leaderless: true, script: []any{leaving()}}
	stays, leaves := &scriptedMember{script: []any{leaving()}}, new(scriptedMember)
	leaves.members = []*pb.Member{{ClientURLs: []string{stranger.serve(t), cutOff.serve(t), stays.serve(t)}}}
	leaves.script = []any{func() proto.Message { leaves.gone.Store(true); return leaving("d") }}
	got := run(t, nil, "member", "resize", "3", "--dial-timeout=1m", "--endpoints="+leaves.serve(t))
	if calls, _ := stays.seen(); got.code != 0 || calls != "Size" {
		t.Errorf("got %+v, and the member that stays got the calls %q", got, calls)
	}
}

// endAtWrite ends a context at the first output.
type endAtWrite context.CancelCauseFunc

func (end endAtWrite) Write(b []byte) (int, error) {
	end(errors.New("out of time"))
	return len(b), nil
}

func TestResizeFailsWithTheReason(t *testing.T) {
	nobody := "unix://" + filepath.Join(t.TempDir(), "nobody")
	for endpoint, says := range map[string][]string{
		(&scriptedMember{leaderless: true}).serve(t): {"out of time: the cluster has no leader", "scale it back", "has not confirmed"},
		nobody: {"no member responds", "no such file", "scale it back"},
		(&scriptedMember{script: []any{&sizepb.ClusterSize{Wanted: 3, Obstacle: "start b"}}}).serve(t): {"out of time: start b", "The wanted size stays 3"},
	} {
		ctx, end := context.WithCancelCause(t.Context())
		p := command.Program{Stderr: endAtWrite(end)}
		if err := MemberResize.Run(ctx, &p, []string{"3", "--dial-timeout=1m", "--endpoints=" + endpoint}); err == nil || !hasAll(err.Error(), says...) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
	if got := run(t, nil, "member", "resize", "3", "--timeout=1ms", "--endpoints="+nobody); got.code != 1 || !strings.Contains(got.stderr, "not done within --timeout (1ms)") {
		t.Errorf("got %+v", got)
	}
}

func TestRecover(t *testing.T) {
	dir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, "member"), 0o700); err != nil {
		t.Fatal(err)
	}
	environ := []string{"ETCD_DATA_DIR=" + dir}
	if got := run(t, environ, "member", "recover", "--timeout=1ms"); got.code != 1 || !hasAll(got.stderr, dir, "--force-new-cluster", "without data") {
		t.Errorf("without a server: got %+v", got)
	}
	for _, refusal := range []error{nil, errors.New("b has newer data")} {
		ended := make(chan output, 1)
		go func() { ended <- run(t, environ, "member", "recover", "--timeout=5m") }()
		await.Until(t, "the order to recover", func() bool { return datadir.TakeOrder(dir) == datadir.Recover })
		if err := datadir.AnswerOrder(dir, refusal); err != nil {
			t.Fatal(err)
		}
		got := <-ended
		if refusal == nil && (got.code != 0 || !strings.Contains(got.stdout, "has accepted")) ||
			refusal != nil && got != (output{1, "", "keelson: member recover: b has newer data\n"}) {
			t.Errorf("after the answer %v: got %+v", refusal, got)
		}
	}
}
