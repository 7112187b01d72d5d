package cluster_test

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// change retries a member change on each node, until the first node's index satisfies the given condition.
func change(t *testing.T, op any, done func(*mvcc.Index) bool, nodes ...*nt.Node) {
	t.Helper()
	await.Until(t, fmt.Sprintf("the first member to apply %T", op), func() bool {
		for _, n := range nodes {
			if !done(nodes[0].Data.Index()) {
				_, _ = clusterOf(n).Change(t.Context(), op)
			}
		}
		return done(nodes[0].Data.Index())
	})
}

// awaitAll waits until the index of each node satisfies the given condition.
func awaitAll(t *testing.T, nodes []*nt.Node, done func(*mvcc.Index) bool) {
	t.Helper()
	for _, n := range nodes {
		await.Until(t, "each member to apply the change", func() bool { return done(n.Data.Index()) })
	}
}

func (m members) refused(t *testing.T, i int, want error) {
	t.Helper()
	n, err := m.Open(t, i, config.ClusterStateNew)
	if err == nil {
		_ = n.Close()
	}
	if !errors.Is(err, want) {
		t.Fatalf("%s: %v, want %v", m.Names[i], err, want)
	}
}

// Two members are removed, added again, and then lose their data. When they restart with their original flags, they must not create a
// second cluster. The IDs computed from those flags are no longer in the member list, because a member that is added again gets a new ID.
func TestLostAfterReplacement(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 3)
		nodes, stops := m.Start(t)
		for _, i := range []int{1, 2} {
			// Any other member may be the first to refuse the start, so each of them must know of each change.
			founder, others := m.identity(t, i).Member, slices.Delete(slices.Clone(nodes), i, i+1)
			removed := func(ix *mvcc.Index) bool { return ix.MemberByID(founder) == nil }
			change(t, &mvcc.RemoveMember{ID: founder}, removed, nodes...)
			awaitAll(t, others, removed)
			await.Until(t, "the removed member to stop", func() bool { return clusterOf(nodes[i]).Ended() != nil })
			stops[i]()
			if err := os.RemoveAll(m.Dir[i]); err != nil {
				t.Fatal(err)
			}
			m.refused(t, i, start.ErrRemovedFounder)

			id := uint64(70 + i)
			add := &mvcc.AddMember{Member: &pb.Member{ID: id, PeerURLs: m.Peers[i : i+1]}}
			listed := func(ix *mvcc.Index) bool { return ix.MemberByID(id) != nil }
			change(t, add, listed, others...)
			awaitAll(t, others, listed)
			m.refused(t, i, start.ErrAdded)
			n, err := m.Open(t, i, "existing")
			if err != nil {
				t.Fatal(err)
			}
			nodes[i], stops[i] = n, nt.Run(t, n)
			await.Until(t, "the added member to publish itself", func() bool {
				added := nodes[0].Data.Index().MemberByID(id)
				return added != nil && start.CheckUnpublished(added.Member) != nil
			})
		}
		stops[1]()
		stops[2]()
		for _, i := range []int{1, 2} {
			if err := os.RemoveAll(m.Dir[i]); err != nil {
				t.Fatal(err)
			}
		}
		m.refused(t, 1, start.ErrBootstrapped)
		m.refused(t, 2, start.ErrBootstrapped)

		// A member that lost its data but passed the startup check must stop when a member with data comes back. Member 1 passes the check
		// because member 0, which has the data, is down. Member 1 alone has no majority.
		stops[0]()
		n, err := m.Open(t, 1, config.ClusterStateNew)
		if err != nil {
			t.Fatal(err)
		}
		stop := nt.Run(t, n)
		m.StartOne(t, 0)
		await.Until(t, "the removed member to stop", func() bool { return errors.Is(clusterOf(n).Ended(), cluster.ErrRemoved) })
		stop()
		m.refused(t, 1, start.ErrBootstrapped)
		m.refused(t, 2, start.ErrBootstrapped)
	})
}

// A new member's first call says that it has no entries. On a slow link it arrives after the member has published itself.
func TestLateFirstCallStopsNoNewMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		nodes, _ := newMembers(t, 2).Start(t)
		for i, n := range nodes {
			clusterOf(n).ReportedDataLoss(clusterOf(nodes[1-i]).Self().Member)
			if err := clusterOf(n).Ended(); err != nil {
				t.Error(err)
			}
		}
	})
}

// A founder that joins late has no entry in its Raft log at first, just like a founder that has lost its data. The others tell the two
// apart by whether the member has published its client URLs. So it must not publish them before its first entry is on disk.
func TestLateFounderSurvivesCrash(t *testing.T) {
	slow.Test(t)
	t.Run("among the founders", func(t *testing.T) { crashLateFounder(t, false) })
	t.Run("while a learner is added", func(t *testing.T) { crashLateFounder(t, true) })
}

func crashLateFounder(t *testing.T, addLearner bool) {
	bubble.Test(t, func(t *testing.T) {
		all := nt.NewMembers(t, 4)
		m := members{all.First(3)}
		first, _ := m.StartOne(t, 0)
		m.StartOne(t, 1)
		nt.AwaitReady(t, first)
		id := m.identity(t, 2).Member
		published := func() bool { return start.CheckUnpublished(first.Data.Index().MemberByID(id).Member) != nil }

		m.Dir[2] = t.TempDir()
		device := simdisk.New(m.Dir[2], 1)
		t.Cleanup(device.Close)
		var mu sync.Mutex
		var images []string
		copying := make(chan struct{})
		var slow sync.Once
		device.OnOp(func(op disk.Op) error {
			if op.Kind == disk.Sync && strings.HasSuffix(op.Path, ".copy") {
				slow.Do(func() {
					close(copying)
					time.Sleep(20 * time.Second) // the disk is slow, so a member that does not wait for its first entry publishes now
				})
			}
			if op.Kind == disk.Write && strings.Contains(op.Path, ".seg") && published() {
				mu.Lock()
				defer mu.Unlock()
				images = append(images, t.TempDir())
				device.Image(simdisk.Kill, images[len(images)-1])
			}
			return nil
		})
		late := nt.Must[*nt.Node](t)(m.Open(t, 2, config.ClusterStateExisting))
		stop := nt.Run(t, late)
		<-copying
		if addLearner {
			time.Sleep(6 * time.Second) // the leader refuses new members until it has been connected to all others for 5 s
			add := &pb.MemberAddRequest{PeerURLs: all.Peers[3:], IsLearner: true}
			nt.Must[*pb.MemberAddResponse](t)(pb.NewClusterClient(first.Client(t)).MemberAdd(t.Context(), add))
		}
		nt.AwaitReady(t, late)
		await.Until(t, "the client URLs of the late founder", published)
		nt.Must[*pb.PutResponse](t)(pb.NewKVClient(late.Client(t)).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}))
		stop()
		device.OnOp(nil)

		if len(images) == 0 {
			t.Fatal("the Raft log was not written after the member had published its URLs")
		}
		for i, image := range images {
			m.Dir[2] = image
			n, err := m.Open(t, 2, config.ClusterStateExisting)
			if err != nil {
				t.Fatalf("after a kill at write %d: %v", i, err)
			}
			_ = n.Close() // it may have found out that the image is old
		}
	})
}
