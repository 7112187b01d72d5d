package etcdv3

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
)

// leaders fakes a series of leaders. Each call of Answer fails with the next error in the list.
// When the list is used up, the call succeeds, and the answer contains errLast.
type leaders struct {
	err     error // returned by Leader
	answers []error
	asked   int
}

var errLast = status.Error(codes.Aborted, "the last leader was asked")

func (l *leaders) Leader(context.Context) (Leader, error) { return l, l.err }

func (l *leaders) Answer(context.Context, string, []byte) (Answer, error) {
	if l.asked++; l.asked <= len(l.answers) {
		return Answer{}, l.answers[l.asked-1]
	}
	return Answer{Err: errLast}, nil
}

func (l *leaders) Renew(context.Context, int64) (ttl, position int64, err error) {
	return 0, 0, errLast
}

// An unanswered read is retried on the next leader. An unanswered write is retried only if it certainly had no effect.
func TestForwardRetriesOnlyIfSafe(t *testing.T) {
	for name, test := range map[string]struct {
		method string
		leaders
		want error
	}{
		"not sent":         {method: pb.KV_Put_FullMethodName, leaders: leaders{answers: []error{ErrNotSent, ErrNotSent}}, want: errLast},
		"a write is lost":  {method: pb.KV_Put_FullMethodName, leaders: leaders{answers: []error{ErrLost}}, want: rpctypes.ErrGRPCTimeoutDueToConnectionLost},
		"a grant is lost":  {method: pb.Lease_LeaseGrant_FullMethodName, leaders: leaders{answers: []error{ErrLost}}, want: rpctypes.ErrGRPCTimeoutDueToConnectionLost},
		"an alarm is lost": {method: pb.Maintenance_Alarm_FullMethodName, leaders: leaders{answers: []error{ErrLost}}, want: rpctypes.ErrGRPCTimeoutDueToConnectionLost},
		"a read is lost":   {method: pb.Lease_LeaseTimeToLive_FullMethodName, leaders: leaders{answers: []error{ErrLost, ErrLost}}, want: errLast},
		"stalled":          {method: pb.KV_Put_FullMethodName, leaders: leaders{err: drivers.ErrNoLeader}, want: rpctypes.ErrGRPCNoLeader},
	} {
		t.Run(name, func(t *testing.T) {
			s := &Server{methods: New(Options{}).methods, opts: Options{Store: emptyStore(t), LeaderFinder: &test.leaders, Timeout: time.Hour, Cluster: Cluster{Leader: func() uint64 { return 2 }}}}
			_, err := s.forwardToLeader(t.Context(), &unaryCall{method: test.method, req: &pb.PutRequest{}, handler: func(context.Context, any) (any, error) {
				t.Error("the request was not forwarded")
				return nil, nil
			}})
			if !errors.Is(err, test.want) {
				t.Error(err)
			}
			if test.err == nil && test.asked != len(test.answers)+1 && errors.Is(test.want, errLast) || test.asked > 1 && !errors.Is(test.want, errLast) {
				t.Errorf("%d leaders were asked", test.asked)
			}
		})
	}
}

// When a server's disk hangs, requests that the server had accepted get a timeout, which means that their outcome is unknown. All other
// requests get "no leader".
func TestStalledServerErrors(t *testing.T) {
	for _, test := range []struct{ err, want error }{
		{sqllog.ErrStalled, rpctypes.ErrGRPCTimeoutDueToLeaderFail},
		{drivers.ErrNoLeader, rpctypes.ErrGRPCNoLeader},
		{errors.Join(drivers.ErrUncertain, drivers.ErrNoLeader), rpctypes.ErrGRPCTimeout},
	} {
		if err := grpcError(test.err); !errors.Is(err, test.want) {
			t.Errorf("grpcError(%v): got the wrong error %v", test.err, err)
		}
	}
}

// A server without a leader answers a forwarded request with NotLeader, so that the sender can retry.
func TestAnswerWithoutLeader(t *testing.T) {
	f := newFake(t, 3)
	f.leader = 0
	o := f.server(true).opts
	o.WarningUnaryRequestDuration, o.Logger = time.Hour, slog.New(slog.DiscardHandler)
	wants := metadata.NewIncomingContext(t.Context(), metadata.Pairs(rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
	var err error
	if o.Store, err = sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatabase().Open()}); err != nil {
		t.Fatal(err)
	}
	if a := New(o).Answer(wants, pb.KV_Put_FullMethodName, nil); !a.NotLeader || a.Err != nil {
		t.Errorf("got answer %+v, want NotLeader and no error", a)
	}
}
