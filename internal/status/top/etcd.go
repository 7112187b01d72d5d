package top

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// WithEtcd returns options with which Overviews also finds etcd's members, which lack the Usage service.
// Their overviews have only what etcd's API tells: the members, the alarms, the revision and the sizes.
func (o Options) WithEtcd() Options {
	dial := o.Dial
	o.Dial = func(ctx context.Context, endpoint string) (Conn, error) {
		conn, err := dial(ctx, endpoint)
		if err != nil {
			return nil, err
		}
		return etcdConn{conn}, nil
	}
	return o
}

type etcdConn struct{ Conn }

func (c etcdConn) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	err := c.Conn.Invoke(ctx, method, req, reply, opts...)
	if o, ok := reply.(*usagepb.OverviewResponse); ok && status.Code(err) == codes.Unimplemented {
		return c.overview(ctx, o)
	}
	return err
}

func (c etcdConn) overview(ctx context.Context, o *usagepb.OverviewResponse) error {
	s, err := pb.NewMaintenanceClient(c.Conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return err
	}
	list, err := pb.NewClusterClient(c.Conn).MemberList(ctx, &pb.MemberListRequest{})
	if err != nil {
		return err
	}
	o.Responder = &usagepb.Responder{ClusterId: s.Header.GetClusterId(), MemberId: s.Header.GetMemberId(), NowUnixMs: time.Now().UnixMilli()}
	o.Revision = s.Header.GetRevision()
	o.SizeBytes, o.SizeInUseBytes, o.QuotaBytes = s.DbSize, s.DbSizeInUse, s.DbSizeQuota
	for _, m := range list.Members {
		o.Servers = append(o.Servers, &usagepb.Server{MemberId: m.ID, Name: m.Name, ClientUrls: m.ClientURLs, Leader: m.ID == s.Leader, Learner: m.IsLearner})
		if m.ID == o.Responder.MemberId {
			o.Responder.Name = m.Name
		}
	}
	for _, text := range s.Errors { // the call Alarm would need a majority
		if a := new(pb.AlarmMember); prototext.Unmarshal([]byte(text), a) == nil {
			o.Alarms = append(o.Alarms, &usagepb.RaisedAlarm{MemberId: a.MemberID, Type: a.Alarm.String()})
		} else if text != rpctypes.ErrNoLeader.Error() {
			failure := condition.Condition{
				Name: condition.StorageFailing, Text: "the server reports: " + text,
				Plan: remedy.Do(remedy.RepairDisk("the server's data").On(o.Responder.Name).Noting("The server's log has the details")),
			}
			o.Conditions = append(o.Conditions, health.Messages([]condition.Condition{failure})...)
		}
	}
	return nil
}
