package cluster_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// hungMember is the peer port of a member whose disk hangs. It refuses removed members from memory, but cannot answer a survey.
type hungMember struct {
	peerspb.UnimplementedPeersServer
}

func (hungMember) Hello(context.Context, *peerspb.HelloRequest) (*peerspb.State, error) {
	return nil, status.Error(codes.Unavailable, "the disk hangs")
}

// A report of the removal does not say whether it was an ordinary one. Only a survey does.
func TestReportAloneGivesNoDataUp(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		s := stopped(t, 3)
		s.Start(0, 1)
		s.Put(0, "old")
		s.WantKeys("first old", 0, 1)
		s.Stop(0, 1)
		recoverAlone(t, s, 2, "new")
		address := strings.TrimPrefix(s.Peers[2], "http://")
		id := nt.Must[*peerspb.State](t)(peerspb.NewPeersClient(nt.PlainConn(t, address)).Hello(nt.Patient(t), new(peerspb.HelloRequest)))
		s.Stop(2)

		guard := peer.NewGuard(peer.GuardOptions{
			Cluster: id.Cluster, Self: id.Member, Origin: id.GetOrigin(), Removed: func(uint64) bool { return true },
			Logger: new(testlog.Log).Logger(),
		})
		refuse := func(any, grpc.ServerStream) error { return status.Error(codes.Unavailable, "the disk hangs") }
		g := grpc.NewServer(append(peer.ServerOptions(), grpc.StreamInterceptor(guard.Stream), grpc.UnknownServiceHandler(refuse))...)
		peerspb.RegisterPeersServer(g, hungMember{})
		l := bubble.Listen(t, address)
		go func() { _ = g.Serve(l) }()
		defer g.Stop()

		s.Start(0)
		await.Until(t, "the member to act on the reports", func() bool {
			return s.Logs[0].Has("the other peers have not confirmed") == nil || s.Logs[0].Has("begins again") == nil
		})
		g.Stop()
		s.NeverLogged("begins again", 0)
		s.Start(2)
		awaitSuperseded(t, s, 0)
	})
}
