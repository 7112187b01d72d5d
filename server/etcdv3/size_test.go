package etcdv3

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/membership"
)

// fakeSizer fails with each of its errors once, and then answers.
type fakeSizer struct {
	size membership.Size
	errs []error
}

func (f *fakeSizer) Size(context.Context) (_ membership.Size, err error) {
	if len(f.errs) > 0 {
		err, f.errs = f.errs[0], f.errs[1:]
	}
	return f.size, err
}

func (f *fakeSizer) Resize(ctx context.Context, members int) (membership.Size, error) {
	if _, err := f.Size(ctx); err != nil {
		return membership.Size{}, err
	}
	f.size.Wanted = members
	return f.size, nil
}

// leaderServer forwards to a Server in this process.
type leaderServer struct {
	*leaders
	server *Server
}

func (l leaderServer) Leader(context.Context) (Leader, error) { return l, nil }

func (l leaderServer) Answer(ctx context.Context, method string, request []byte) (Answer, error) {
	return l.server.Answer(ctx, method, request), nil
}

// founder returns a member that refuses requests as a learner does.
func founder(t *testing.T, o Options) *Server {
	o.Store, o.Timeout, o.WarningUnaryRequestDuration, o.MaxRequestBytes = emptyStore(t), time.Hour, time.Hour, 1<<20
	o.Learner, o.Cluster.Leader = func() bool { return true }, func() uint64 { return 1 }
	o.Cluster.Members = func() []*pb.Member { return nil }
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	return New(o)
}

// callAsClient runs a method through the interceptor.
func callAsClient(ctx context.Context, s *Server, method string, req proto.Message) (any, error) {
	m := s.methods[method]
	return m.desc.Handler(m.service, ctx, func(to any) error { proto.Merge(to.(proto.Message), req); return nil }, s.unaryNow)
}

func TestFoundingMembersForwardSizes(t *testing.T) {
	var log bytes.Buffer
	sizer := &fakeSizer{
		size: membership.Size{Wanted: 3, Voters: 2, Founding: true, Leaving: []string{"x"}, Missing: []string{"c"}, Obstacle: "wait"},
		errs: []error{drivers.ErrNotLeader, drivers.ErrNotLeader},
	}
	leader := founder(t, Options{Sizer: sizer, ForMembers: true, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	follower := founder(t, Options{LeaderFinder: leaderServer{server: leader}})
	want := &sizepb.ClusterSize{Wanted: membership.MaxSize, Voters: 2, Founding: true, Leaving: []string{"x"}, Missing: []string{"c"}, Obstacle: "wait"}
	check := func(got any, err error) {
		t.Helper()
		if err != nil || !proto.Equal(got.(proto.Message), want) {
			t.Errorf("got %v and error %v, want %v", got, err, want)
		}
	}
	check(callAsClient(t.Context(), follower, sizepb.Membership_Resize_FullMethodName, &sizepb.ResizeRequest{Members: membership.MaxSize}))
	for _, n := range []int32{-1, 0, membership.MaxSize + 1} {
		_, err := callAsClient(t.Context(), follower, sizepb.Membership_Resize_FullMethodName, &sizepb.ResizeRequest{Members: n})
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("size %d: got %v", n, err)
		}
	}
	check(callAsClient(t.Context(), follower, sizepb.Membership_Size_FullMethodName, &sizepb.SizeRequest{}))
	if text := log.String(); strings.Count(text, "\n") != 1 || !strings.Contains(text, `"set the wanted size of the cluster" members=32`) {
		t.Errorf("the leader's log has\n%s", text)
	}
}

func TestStoresWithoutAWantedSize(t *testing.T) {
	unmanaged := func() membership.Sizer {
		return &fakeSizer{errs: []error{membership.ErrUnmanaged, membership.ErrUnmanaged}}
	}
	for says, o := range map[string]Options{
		"in memory":       {Cluster: Cluster{Equal: true, CannotGrow: true}},
		"as kine":         {Cluster: Cluster{CannotGrow: true}, Sizer: unmanaged()},
		"shared database": {Cluster: Cluster{Equal: true}},
		"without --peers": {Sizer: unmanaged()},
	} {
		s := founder(t, o)
		for method, req := range map[string]proto.Message{
			sizepb.Membership_Size_FullMethodName: &sizepb.SizeRequest{}, sizepb.Membership_Resize_FullMethodName: &sizepb.ResizeRequest{Members: 1},
		} {
			if _, err := callAsClient(t.Context(), s, method, req); status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), says) {
				t.Errorf("%s: got %v, want %q", method, err, says)
			}
		}
	}
}

func TestLearnerServesMarkedCalls(t *testing.T) {
	s := founder(t, Options{})
	marked := metadata.NewIncomingContext(t.Context(), metadata.Pairs(sizepb.MetadataKey, "1"))
	for _, c := range []struct {
		method string
		req    proto.Message
		want   error
	}{
		{pb.Auth_Authenticate_FullMethodName, &pb.AuthenticateRequest{}, rpctypes.ErrGRPCAuthNotEnabled},
		{pb.Cluster_MemberList_FullMethodName, &pb.MemberListRequest{}, nil},
		{pb.KV_Put_FullMethodName, &pb.PutRequest{Key: []byte("k")}, rpctypes.ErrGRPCNotSupportedForLearner},
	} {
		if _, err := callAsClient(t.Context(), s, c.method, c.req); !errors.Is(err, rpctypes.ErrGRPCNotSupportedForLearner) {
			t.Errorf("%s without the mark: got %v", c.method, err)
		}
		if _, err := callAsClient(marked, s, c.method, c.req); !errors.Is(err, c.want) {
			t.Errorf("%s with the mark: got %v, want %v", c.method, err, c.want)
		}
	}
}
