package cluster_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/livecopy"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// stopped returns a stopped cluster whose members all have the key "first".
func stopped(t *testing.T, size int, flags ...string) *nt.Site {
	s := nt.NewSite(t, size, flags...).Found()
	s.Put(0, "first")
	s.WantKeys("first", s.All()...)
	s.Stop(s.All()...)
	return s
}

// recoverAlone starts a server while no majority runs, recovers it, and writes a key.
func recoverAlone(t *testing.T, s *nt.Site, i int, key string) {
	t.Helper()
	s.Start(i)
	order(t, s, datadir.Recover, i)
	s.AwaitLog(i, "the revision was raised")
	s.Put(i, key)
}

// splitInTwo returns three running servers. The first has recovered and written "new". The others have then written "old" without it.
func splitInTwo(t *testing.T, meanwhile func(*nt.Site)) *nt.Site {
	s := stopped(t, 3)
	recoverAlone(t, s, 0, "new")
	s.Stop(0)
	s.Start(1, 2)
	meanwhile(s)
	s.Start(0)
	return s
}

func writeOld(s *nt.Site) {
	s.Put(1, "old")
	s.WantKeys("first old", 1, 2)
}

func awaitSuperseded(t *testing.T, s *nt.Site, servers ...int) {
	t.Helper()
	s.AwaitCondition(condition.Superseded, 1, servers...)
	for _, i := range servers {
		await.Until(t, "the remedy in /readyz", func() bool {
			page, err := s.Page(t.Context(), i, "/readyz")
			return err != nil && strings.Contains(page, "keelson member accept")
		})
		if _, err := os.Stat(filepath.Join(s.Dir[i], "member", "keelson.db")); err != nil {
			t.Errorf("the data are not kept: %v", err)
		}
	}
}

// acceptLoss ends the condition on the given servers, and waits for one whole cluster with these keys.
func acceptLoss(t *testing.T, s *nt.Site, keys string, servers ...int) {
	t.Helper()
	for _, i := range servers {
		order(t, s, datadir.Accept, i)
	}
	awaitWhole(s, keys)
}

func awaitWhole(s *nt.Site, keys string) {
	for _, i := range s.All() {
		s.Call(i, "the keys "+keys, func(ctx context.Context, conn *grpc.ClientConn) error { return hasLastKey(ctx, conn, keys) })
	}
	s.AwaitCluster(s.All()...)
	s.WantKeys(keys, s.All()...)
	s.AwaitCondition(condition.Superseded, 0, s.All()...)
	s.AwaitCondition(condition.RivalCluster, 0, s.All()...)
}

func hasLastKey(ctx context.Context, conn *grpc.ClientConn, keys string) error {
	r, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(keys[strings.LastIndex(keys, " ")+1:])})
	if err == nil && r.Count == 0 {
		err = os.ErrNotExist
	}
	return err
}

func TestRecoveryMeetsOldSide(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"starts together": func(t *testing.T) {
			s := stopped(t, 3)
			recoverAlone(t, s, 0, "new")
			s.Start(1, 2)
			awaitWhole(s, "first new")
			s.NeverLogged("condition=", s.All()...)
			for _, i := range []int{1, 2} {
				if before, _, _ := strings.Cut(s.Logs[i].String(), "begins again"); strings.Contains(before, "became leader") {
					t.Errorf("%s was elected by the old side", s.Names[i])
				}
			}
		},
		"has a leader and no writes": func(t *testing.T) {
			s := splitInTwo(t, func(s *nt.Site) { s.WantKeys("first", 1, 2) })
			awaitWhole(s, "first new")
			s.NeverLogged("condition=superseded", s.All()...)
		},
		"starts before the other": func(t *testing.T) {
			s := stopped(t, 3)
			recoverAlone(t, s, 0, "new")
			s.Stop(0)
			s.Start(1)
			s.AwaitOrders(1)
			s.Start(0, 2)
			awaitWhole(s, "first new")
		},
		"has writes": func(t *testing.T) {
			s := splitInTwo(t, writeOld)
			awaitSuperseded(t, s, 1, 2)
			s.AwaitCondition(condition.RivalCluster, 1, 0)
			refused(t, s, datadir.RecoverWithLoss, 1, "a diverged history is being served")
			refused(t, s, datadir.Accept, 0, "not superseded")
			s.Stop(s.All()...)
			s.Start(1, 2) // without the server that they gave way to
			awaitSuperseded(t, s, 1, 2)
			refused(t, s, datadir.Accept, 1, "no peer has a leader")
			s.Start(0)
			acceptLoss(t, s, "first new", 1, 2)
		},
		"has a new user": func(t *testing.T) {
			s := splitInTwo(t, func(s *nt.Site) {
				s.WantKeys("first", 1)
				_, err := pb.NewAuthClient(nt.PlainConn(t, strings.TrimPrefix(s.Clients[1], "http://"))).RoleAdd(nt.Patient(t), &pb.AuthRoleAddRequest{Name: "r"})
				assert.OK(t, err)
			})
			awaitSuperseded(t, s, 1, 2)
		},
		"had writes before the recovery": func(t *testing.T) {
			s := stopped(t, 3)
			s.Start(1, 2)
			writeOld(s)
			s.Stop(1, 2)
			recoverAlone(t, s, 0, "new")
			s.Start(1)
			awaitSuperseded(t, s, 1)
		},
		"is kept by the operator":    testOldSideIsKept,
		"five members recover twice": testTwoRecoveries,
		"an older version has recovered": func(t *testing.T) {
			s := splitInTwo(t, func(s *nt.Site) {
				writeOld(s)
				_ = os.Remove(filepath.Join(s.Dir[0], "member", "notes"))
			})
			awaitSuperseded(t, s, 1, 2)
			acceptLoss(t, s, "first new", 1, 2)
		},
	})
}

func testOldSideIsKept(t *testing.T) {
	s := splitInTwo(t, writeOld)
	awaitSuperseded(t, s, 1, 2)
	given := s.Put(0, "newer")
	s.Stop(0)
	refused(t, s, datadir.RecoverWithLoss, 2, "n1 has the newest data")
	refused(t, s, datadir.Recover, 1, "--accept-loss")
	order(t, s, datadir.RecoverWithLoss, 1)
	if rev := s.Put(1, "revived"); rev <= given {
		t.Errorf("the revision is %d, but the other history has given out %d", rev, given)
	}
	s.Start(0) // with its data, against the advice
	awaitSuperseded(t, s, 0)
	acceptLoss(t, s, "first old revived", 0) // the revived member has all writes of n2, which joins by itself
}

// The second recovery is made by a server that the old side never knew, and which has only heard of the first.
func testTwoRecoveries(t *testing.T) {
	s := stopped(t, 5)
	s.Empty(1)
	recoverAlone(t, s, 0, "new")
	s.Start(1)
	s.AwaitCluster(0, 1)
	s.WantKeys("first new", 1)
	s.Stop(0, 1)
	recoverAlone(t, s, 1, "newer")
	s.Start(0, 2, 3, 4)
	awaitWhole(s, "first new newer")
	s.NeverLogged("condition=superseded", s.All()...)
}

func TestUnrankedHistories(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"a forced member meets the majority": func(t *testing.T) {
			s := stopped(t, 3)
			s.StartWith(0, "--force-new-cluster", "--force-new-cluster-bump-revision=1000000000")
			s.Put(0, "forced")
			s.Stop(0)
			s.Start(1, 2)
			writeOld(s)
			s.Start(0)
			awaitSuperseded(t, s, 0)
			s.NeverLogged("begins again", 1, 2)
			acceptLoss(t, s, "first old", 0)
		},
		"a forced member meets one other": func(t *testing.T) {
			s := stopped(t, 3)
			s.StartWith(0, "--force-new-cluster")
			s.Put(0, "forced")
			s.Start(1)
			s.AwaitCluster(0, 1)
			s.Start(2)
			awaitWhole(s, "first forced")
			s.NeverLogged("condition=", s.All()...)
		},
		"two recoveries without a majority": func(t *testing.T) {
			s := stopped(t, 3)
			s.Empty(2)
			recoverAlone(t, s, 0, "left")
			s.Stop(0)
			recoverAlone(t, s, 1, "right")
			s.Start(0)
			// Both give way, unless one has done so before the other is sure.
			await.Until(t, "one side to give way", func() bool { return strings.Contains(s.Logs[0].String()+s.Logs[1].String(), "condition=superseded") })
		},
		"a restored cluster meets an old member": func(t *testing.T) {
			s := stopped(t, 3)
			s.Empty(0, 1)
			n, stop := s.First(1).StartOne(t, 0, "--initial-cluster-token=restored")
			nt.AwaitReady(t, n)
			stop()
			s.Start(s.All()...)
			awaitSuperseded(t, s, 2)
			order(t, s, datadir.Accept, 2)
			s.Put(0, "restored")
			awaitWhole(s, "restored")
		},
		"a stray cluster runs on a spare": func(t *testing.T) {
			s, stray := nt.NewSite(t, 2, "--initial-size=1"), nt.NewSite(t, 1).Found()
			stray.Put(0, "stray")
			stray.Stop(0)
			n, stop := s.First(1).StartOne(t, 0)
			nt.AwaitReady(t, n)
			stop()
			s.Dir[1], s.Names[1] = stray.Dir[0], "stray"
			s.StartWith(1, "--peers=stray="+s.Peers[1])
			s.Start(0)
			s.AwaitCondition(condition.RivalCluster, 1, 0)
			s.Put(0, "k")
			s.Stop(1)
			s.AwaitCondition(condition.RivalCluster, 0, 0)
			s.NeverLogged("begins again", 0)
		},
	})
}

func copyDir(t *testing.T, from, to string) {
	t.Helper()
	assert.OK(t, os.RemoveAll(to))
	assert.OK(t, livecopy.CopyFS(to, os.DirFS(from)))
}

func removeMember(ctx context.Context, conn *grpc.ClientConn, name string) error {
	r, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	for _, m := range r.GetMembers() {
		if m.Name == name {
			_, err = pb.NewClusterClient(conn).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: m.ID})
		}
	}
	return err
}

// termOf returns a server's Raft term. It needs no leader.
func termOf(s *nt.Site, i int) (term uint64) {
	s.Call(i, "the status", func(ctx context.Context, conn *grpc.ClientConn) error {
		r, err := pb.NewMaintenanceClient(conn).Status(ctx, new(pb.StatusRequest))
		term = r.GetRaftTerm()
		return err
	})
	return term
}

// leadAbove takes three stopped members. It starts the first two, and restarts them until they have committed an entry in a higher
// term than the third has. That term depends on failed elections, and on the handovers of the last stop. If old copies stayed
// below it, the third member could be elected when it returns.
func leadAbove(t *testing.T, s *nt.Site, start, stop func(...int)) {
	start(2)
	term := termOf(s, 2)
	stop(2)
	for range term { // each start raises the term
		start(0, 1)
		headerOf(s, 0) // a read needs a committed entry of the leader's term
		headerOf(s, 1)
		if termOf(s, 0) > term {
			return
		}
		stop(0, 1)
	}
	t.Fatalf("the first two members do not get past term %d", term)
}

func TestOldDiskImages(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	// aged returns a stopped cluster with later writes, in which some members have got their old disks back.
	aged := func(t *testing.T, back ...int) *nt.Site {
		s := stopped(t, 3)
		for _, i := range back {
			copyDir(t, s.Dir[i], s.Dir[i]+".image")
		}
		s.Start(s.All()...)
		for range 20 {
			s.Put(0, "later")
		}
		s.WantKeys("first later", s.All()...)
		s.Stop(s.All()...)
		for _, i := range back {
			copyDir(t, s.Dir[i]+".image", s.Dir[i])
		}
		return s
	}
	bubble.Each(t, map[string]func(*testing.T){
		"of one member": func(t *testing.T) {
			s := aged(t, 2)
			s.Start(s.All()...)
			awaitWhole(s, "first later")
			s.NeverLogged("condition=", s.All()...)
		},
		"of a majority": func(t *testing.T) {
			s := aged(t, 0, 1)
			leadAbove(t, s, s.Start, s.Stop)
			s.WantKeys("first", 0, 1)
			s.Start(2)
			await.Until(t, "the leader to report the member", func() bool {
				return strings.Contains(s.Logs[0].String()+s.Logs[1].String(), "(n2) has writes that this cluster never had")
			})
			s.Call(0, "the remedy", func(ctx context.Context, conn *grpc.ClientConn) error { return removeMember(ctx, conn, "n2") })
			awaitWhole(s, "first")
		},
		// The leader ignores the member that kept its disk. An alarm for that member would outlive its removal.
		"of a majority that overtakes the other member": func(t *testing.T) {
			s := aged(t, 0, 1)
			leadAbove(t, s, s.Start, s.Stop)
			s.Start(2)
			await.Until(t, "the leader to report the member", func() bool {
				return strings.Contains(s.Logs[0].String()+s.Logs[1].String(), "(n2) has writes that this cluster never had")
			})
			for range 30 { // the leader now has another hash for the last position of that member
				s.Put(0, "first")
			}
			time.Sleep(2 * cluster.LogCheck)
			s.NeverLogged("raising the CORRUPT alarm", 0, 1)
		},
		"of a member that was alone": func(t *testing.T) {
			s := nt.NewSite(t, 3)
			n, stop := s.First(1).StartOne(t, 0)
			nt.AwaitReady(t, n)
			stop()
			copyDir(t, s.Dir[0], s.Dir[0]+".image")
			s.Start(s.All()...)
			s.Put(0, "first")
			s.Stop(0)
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			s.StartWith(0, "--initial-size=1")
			s.AwaitLog(0, "no writes that the other history lacks")
			awaitWhole(s, "first")
			s.NeverLogged("begins again", 1, 2)
		},
		"of the member that has recovered": func(t *testing.T) {
			s := stopped(t, 3)
			copyDir(t, s.Dir[0], s.Dir[0]+".image")
			s.Empty(1, 2)
			recoverAlone(t, s, 0, "new")
			s.Start(1, 2)
			awaitWhole(s, "first new")
			s.Stop(0)
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			s.Start(0)
			s.AwaitLog(0, "no writes that the other history lacks")
			awaitWhole(s, "first new")
		},
	})
}
