package cluster_test

import (
	"context"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// leaveBehind returns three members of which the last is stopped, and needs a copy of the database. It has the key "newest".
// With goBack the others run on copies from before that key. A compaction has removed the batch at which the last one's log ends.
func leaveBehind(t *testing.T, goBack bool, start func(*nt.Site, ...int)) *nt.Site {
	s := stopped(t, 3, "--snapshot-count=10", "--snapshot-catchup-entries=2")
	for _, dir := range s.Dir[:2] {
		copyDir(t, dir, dir+".image")
	}
	start(s, s.All()...)
	s.Put(2, "newest")
	s.WantKeys("first newest", s.All()...)
	s.Stop(s.All()...)
	if goBack {
		for _, dir := range s.Dir[:2] {
			copyDir(t, dir+".image", dir)
		}
	}
	s.Machine.Shrink = 1 << 14 // a few writes fill a segment of the Raft log
	leadAbove(t, s, func(servers ...int) { start(s, servers...) }, s.Stop)
	revision := s.Put(0, "other")
	time.Sleep(5 * time.Second) // a new leader keeps its entries until it has missed the last member
	for range 50 {
		revision = s.Put(0, "other")
	}
	s.Call(0, "a compaction", func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
		return err
	})
	time.Sleep(5 * time.Second) // both have scrubbed
	return s
}

func startWithoutPeers(s *nt.Site, servers ...int) {
	for _, i := range servers {
		s.StartWith(i, "--peers=", "--listen-peer-urls="+s.Peers[i], "--initial-advertise-peer-urls="+s.Peers[i],
			"--advertise-client-urls="+s.Clients[i], "--initial-cluster="+s.List())
	}
}

func TestCopyReplacesNoWrite(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const installed = "installed a copy"
	bubble.Each(t, map[string]func(*testing.T){
		"the same history": func(t *testing.T) {
			s := leaveBehind(t, false, startWithoutPeers)
			startWithoutPeers(s, 2)
			s.AwaitLog(2, installed)
			s.WantKeys("first newest other", 2)
		},
		"without --peers": func(t *testing.T) {
			s := leaveBehind(t, true, startWithoutPeers)
			for range 2 {
				startWithoutPeers(s, 2)
				s.AwaitLog(2, "this member has revision 3, which the leader's database lacks")
				s.AwaitLog(2, "the server has exited")
				s.Stop(2)
			}
			s.Stop(0, 1)
			s.Flags = append(s.Flags, "--force-new-cluster")
			startWithoutPeers(s, 2)
			s.WantKeys("first newest", 2)
		},
		"with --peers, the survey notices first": func(t *testing.T) {
			s := leaveBehind(t, true, (*nt.Site).Start)
			s.Start(2)
			s.AwaitLog(2, "keelson member accept")
			s.NeverLogged(installed, 2)
			s.NeverLogged("is set aside", 2)
			acceptLoss(t, s, "first other", 2)
		},
	})
}
