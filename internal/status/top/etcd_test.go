package top

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
)

// scriptedConn answers each call with a function.
type scriptedConn struct {
	Conn
	answer func(ctx context.Context, reply any) error
}

func (scriptedConn) Close() error { return nil }

func (c scriptedConn) Invoke(ctx context.Context, _ string, _, reply any, _ ...grpc.CallOption) error {
	return c.answer(ctx, reply)
}

func scriptedCollector(timeout time.Duration, answer func(context.Context, any) error) *Collector {
	dial := func(context.Context, string) (Conn, error) { return scriptedConn{answer: answer}, nil }
	return NewCollector(Options{Endpoints: []string{"a"}, Dial: dial, Timeout: timeout}.WithEtcd())
}

func TestErrorsOfEtcd(t *testing.T) {
	for text, want := range map[string]condition.Name{
		"the disk is full": condition.StorageFailing, "memberID:1 alarm:NOSPACE ": condition.NoSpace, "etcdserver: no leader": condition.NoLeader,
	} {
		overviews, _, err := scriptedCollector(time.Hour, func(_ context.Context, reply any) error {
			switch r := reply.(type) {
			case *pb.StatusResponse:
				r.Header = &pb.ResponseHeader{MemberId: 1}
				r.Errors = []string{text}
				if want != condition.NoLeader {
					r.Leader = 1
				}
			case *pb.MemberListResponse:
				r.Members = []*pb.Member{{ID: 1}}
			default:
				return status.Error(codes.Unimplemented, "")
			}
			return nil
		}).opts.Overviews(t.Context())
		if got := health.Join(overviews...); err != nil || len(got) != 1 || got[0].Name != want {
			t.Errorf("%q: got %v and the error %v", text, got, err)
		}
	}
}

func TestTimeoutNamesItsFlag(t *testing.T) {
	for _, failure := range []error{status.Error(codes.DeadlineExceeded, ""), context.DeadlineExceeded, errors.New("RST_STREAM")} {
		_, err := scriptedCollector(time.Millisecond, func(ctx context.Context, _ any) error {
			<-ctx.Done()
			return failure
		}).Collect(t.Context(), Query{Limit: 1})
		if err == nil || !strings.Contains(err.Error(), "within 1ms: --command-timeout") {
			t.Errorf("%v: got %v", failure, err)
		}
	}
}
