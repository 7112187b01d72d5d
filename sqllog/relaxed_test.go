package sqllog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// card is a single server on a simulated disk.
type card struct {
	*Store
	t    *testing.T
	disk *simdisk.Disk
	raft *raft.Log
}

const (
	anEvent     = "/registry/events/default/e"
	aLease      = "/registry/leases/kube-system/l"
	aConfigMap  = "/registry/configmaps/default/c"
	cardEvery   = 3 * time.Minute
	smallBuffer = 1 << 20
)

type noPeers struct{ raft.Network }

func (noPeers) Send([]*raftpb.Message) {}

func onCard(t *testing.T, test func(*testing.T, *card)) {
	simtime.Test(t, func(t *testing.T) {
		test(t, startCard(t, t.TempDir(), &Relaxed{Interval: cardEvery, Prefixes: []string{"/named/", "/registry/leases/named/"}}))
	})
}

func startCard(t *testing.T, dir string, relaxed *Relaxed) *card {
	c := openCard(t, dir, relaxed)
	c.ok(c.Begin(t.Context()))
	if relaxed != nil {
		c.ok(c.Relax(t.Context()))
	}
	return c
}

func openCard(t *testing.T, dir string, relaxed *Relaxed) *card {
	c := &card{t: t, disk: simdisk.New(dir, 1)}
	t.Cleanup(c.disk.Close)
	quiet := slog.New(slog.DiscardHandler)
	var err error
	c.raft, err = raft.Open(t.Context(), raft.Options{
		Database: sqlite.Options{Path: filepath.Join(dir, "db")}, Dir: filepath.Join(dir, "raft"), Logger: quiet, SaveRarely: true,
	})
	c.ok(err)
	if _, has := c.raft.Identity(); !has {
		c.ok(c.raft.Adopt(t.Context(), raft.Identity{Cluster: 1, Member: 1}, ""))
	}
	c.ok(c.raft.Start(func(raft.Identity) (raft.Network, error) { return noPeers{}, nil }))
	_, err = verify.Walk(t.Context(), c.raft, verify.Options{Report: func(f verify.Finding) { t.Error(f) }})
	c.ok(err)
	c.Store, err = Open(t.Context(), Options{Log: c.raft, Logger: quiet, Relaxed: relaxed, bufferBytes: smallBuffer})
	c.ok(err)
	var running sync.WaitGroup
	running.Go(func() { _ = c.Run(t.Context()) })
	running.Go(func() { _ = c.raft.Run(t.Context()) })
	t.Cleanup(func() {
		running.Wait()
		c.ok(c.raft.Close())
	})
	return c
}

func (c *card) ok(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *card) try(request any) error {
	size := 0
	if p, ok := request.(*pb.PutRequest); ok {
		size = len(p.Value)
	}
	_, err := c.Do(WithCaller(c.t.Context(), mvcc.ServerItself), request, size)
	return err
}

func (c *card) want(want error, requests ...any) {
	c.t.Helper()
	for _, r := range requests {
		if err := c.try(r); !errors.Is(err, want) {
			c.t.Fatalf("%T %.100v: got %v, want %v", r, fmt.Sprint(r), err, want)
		}
	}
}

func (c *card) stall() (end func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	c.disk.OnOp(func(disk.Op) error {
		<-ctx.Done()
		return nil
	})
	return func() {
		cancel()
		synctest.Wait()
	}
}

// afterPowerCut starts a strict server on what a power cut would leave now.
func (c *card) afterPowerCut() *card { return startCard(c.t, c.image(), nil) }

func (c *card) wantValue(key, want string) {
	c.t.Helper()
	_, values, err := c.Range(c.t.Context(), &pb.RangeRequest{Key: []byte(key)})
	c.ok(err)
	if got := fmt.Sprintf("%s", values); got != "["+want+"]" {
		c.t.Errorf("%s is %s, want [%s]", key, got, want)
	}
}

func putting(key, value string) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
}

func deleting(key string) *pb.DeleteRangeRequest { return &pb.DeleteRangeRequest{Key: []byte(key)} }

func holding(key, holder string) *pb.PutRequest {
	return putting(key, `{"kind":"Lease","spec":{"holderIdentity":"`+holder+`"}}`)
}

func puttingAll(keys ...string) *pb.TxnRequest {
	txn := new(pb.TxnRequest)
	for _, key := range keys {
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: putting(key, "")}})
	}
	return txn
}

func TestWhichWritesAreRelaxed(t *testing.T) {
	const master, namedLease = "/registry/masterleases/10.0.0.1", "/registry/leases/named/l"
	leased := func(key string, id int64) any { return &pb.PutRequest{Key: []byte(key), Lease: id} }
	var relaxed, strict error = nil, ErrTimeout
	onCard(t, func(t *testing.T, c *card) {
		for _, step := range []struct {
			want    error
			request any
		}{
			{strict, putting(aConfigMap, "")},
			{relaxed, putting(anEvent, "")},
			{relaxed, deleting(anEvent)},
			{strict, putting("/registry/secrets/events/s", "")},
			{strict, putting("/registry/example.com/events/default/e", "")},
			{strict, putting("/registry/eventsx/default/e", "")},
			{strict, putting("/a/b/events/default/e", "")},
			{strict, putting("/a/b/"+rootProof, "")},
			{relaxed, putting("/a/b/events/default/e", "")},
			{strict, putting("/a/b/widgets/events/w", "")},
			{relaxed, putting("/named/x", "")},
			{relaxed, puttingAll(anEvent, "/named/x", "compact_rev_key")},
			{strict, puttingAll(anEvent, aConfigMap)},
			{relaxed, &pb.CompactionRequest{Revision: 2}},

			{strict, holding(aLease, "a")},
			{relaxed, holding(aLease, "a")},
			{strict, holding(aLease, "b")},
			{relaxed, holding(aLease, "b")},
			{strict, deleting(aLease)},
			{strict, holding(aLease, "b")},
			{strict, putting(aLease, "k8s:enc:aescbc:v1:k:x")},
			{strict, putting(aLease, "k8s:enc:aescbc:v1:k:x")},
			{strict, holding(aLease, "b")},
			{strict, holding(namedLease, "a")},
			{strict, holding(namedLease, "b")},
			{strict, putting(master, "")},
			{relaxed, putting(master, "")},
			{strict, deleting(master)},

			{relaxed, &pb.LeaseGrantRequest{ID: 1, TTL: 60}},
			{relaxed, leased(anEvent, 1)},
			{relaxed, &pb.LeaseRevokeRequest{ID: 1}},
			{relaxed, &pb.LeaseGrantRequest{ID: 2, TTL: 60}},
			{relaxed, leased(anEvent, 2)},
			{strict, leased("/lock", 2)},
			{relaxed, &mvcc.Checkpoint{Leases: []mvcc.Remaining{{ID: 2, Remaining: 5}}}},
			{strict, &pb.LeaseRevokeRequest{ID: 2}},
			{strict, &pb.AuthRoleAddRequest{Name: "r"}},
			{strict, &mvcc.Barrier{}},
		} {
			end := c.stall()
			c.want(step.want, step.request)
			end()
		}
	})
}

func TestWritesThatFollowAStrictOne(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.want(nil, holding(aLease, "a"), putting(aConfigMap, "1"))
		end := c.stall()
		c.want(ErrTimeout, holding(aLease, "b"), holding(aLease, "b"), deleting(aConfigMap), deleting(aConfigMap))
		conflict := puttingAll(anEvent)
		conflict.Compare = []*pb.Compare{{Key: []byte(anEvent), TargetUnion: &pb.Compare_Version{Version: 9}}}
		c.want(nil, putting(anEvent, "1"), conflict, &pb.AlarmRequest{})
		c.wantValue(anEvent, "1")
		c.ok(c.Failure())
		end()
		c.stall()
		c.want(nil, holding(aLease, "b"))
		deletion := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deleting(aLease)}}}}
		c.want(ErrTimeout, deletion, deletion)
	})
}

func TestCrashLosesOnlyRelaxedWrites(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.want(nil, &pb.LeaseGrantRequest{ID: 1, TTL: 60}, &mvcc.Checkpoint{Leases: []mvcc.Remaining{{ID: 1, Remaining: 5}}})
		c.want(nil, putting(anEvent, "1"), putting(aConfigMap, "1"), putting(anEvent, "2"))
		next := c.afterPowerCut()
		next.wantValue(anEvent, "1")
		next.wantValue(aConfigMap, "1")
		if ix := next.Index(); ix.Compact <= c.Index().Rev+1 || ix.Lease(1).Remaining != 0 {
			t.Errorf("after a crash at %d: compacted at %d, with the lease %+v", c.Index().Rev, ix.Compact, ix.Lease(1))
		}
		if again := next.afterPowerCut(); again.Index().Rev != next.Index().Rev {
			t.Error("the crash of a strict server raises the revision")
		}

		time.Sleep(cardEvery)
		c.afterPowerCut().wantValue(anEvent, "2")

		c.want(nil, putting(anEvent, "3"))
		c.ok(c.End(t.Context()))
		c.want(nil, putting("/named/late", "4"))
		next = c.afterPowerCut()
		next.wantValue(anEvent, "3")
		next.wantValue("/named/late", "4")
		if next.Index().Rev != c.Index().Rev {
			t.Error("a clean stop raises the revision")
		}
	})
}

func TestNoRevisionIsSeenBeyondTheReservation(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.want(nil, putting(anEvent, "1"))
		end := c.stall()
		c.want(ErrTimeout, &mvcc.Bump{By: ReservedRevisions})
		if rev := c.Index().Rev; rev != 2 {
			t.Errorf("revision %d is seen", rev)
		}
		end()
		if d := c.Durability(); d.Index.Rev != 2+ReservedRevisions || d.Bytes != 0 {
			t.Errorf("after the stall: %+v", d)
		}
	})
}

func TestFirstWriteWaitsForTheSave(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.disk.OnOp(func(op disk.Op) error {
			if op.Kind == disk.Write && strings.HasSuffix(op.Path, "db-journal") {
				return syscall.ENOSPC
			}
			return nil
		})
		c.want(drivers.ErrUncertain, putting(aConfigMap, "1"))
		c.disk.OnOp(nil)
		time.Sleep(time.Minute)
		c.want(nil, putting(aConfigMap, "2"))
	})
}

func TestSeenBatchOutlastsFailingDisk(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.want(nil, putting(aConfigMap, "1"), putting(anEvent, "1"))
		c.disk.OnOp(func(op disk.Op) error {
			if op.Kind == disk.Write && op.Size > 4096 { // a smaller one undoes the failed write
				return syscall.ENOSPC
			}
			return nil
		})
		large := strings.Repeat("x", 10_000)
		c.want(drivers.ErrUncertain, putting(aConfigMap, large))
		c.want(drivers.ErrNoSpace, putting(anEvent, "refused"))
		c.wantValue(aConfigMap, large)
		if err := c.End(t.Context()); !errors.Is(err, drivers.ErrUnsynced) {
			t.Errorf("End returns %v", err)
		}
		c.disk.OnOp(nil)
		time.Sleep(time.Minute)
		if d := c.Durability(); d.Bytes != 0 {
			t.Errorf("the store does not notice the sync: %+v", d)
		}
		next := c.afterPowerCut()
		next.wantValue(anEvent, "1")
		next.wantValue(aConfigMap, large)
	})
}

func TestStallTakesBoundedMemory(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		large := strings.Repeat("x", smallBuffer/20)
		end := c.stall()
		for range 40 {
			c.want(ErrTimeout, putting(aConfigMap, large), &pb.PutRequest{Key: []byte(aConfigMap), IgnoreValue: true})
		}
		taken := 0
		for ; taken < 40 && c.try(putting(anEvent, large)) == nil; taken++ {
		}
		if d := c.Durability(); taken < 10 || d.Bytes > smallBuffer || d.Syncing < time.Minute {
			t.Errorf("%d relaxed writes have passed: %+v", taken, d)
		}
		end()
		c.want(nil, putting(aConfigMap, large+large+large+large+large+large))
		c.afterPowerCut().wantValue(anEvent, large)
	})
}

func TestScrubAndSnapshotAreNotAheadOfTheDisk(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		scrubAndSave := func() int {
			n, err := c.Prune(t.Context(), context.Context.Err)
			c.ok(errors.Join(err, c.raft.Defragment(t.Context())))
			return n
		}
		c.want(nil, &pb.LeaseGrantRequest{ID: 1, TTL: 60}, &pb.PutRequest{Key: []byte("/lock"), Lease: 1})
		c.want(nil, &mvcc.Checkpoint{Leases: []mvcc.Remaining{{ID: 1, Remaining: 5}}}, putting(anEvent, "1"))
		scrubAndSave()
		if c.afterPowerCut().Index().Lease(1) == nil {
			t.Error("the lease is scrubbed, and its checkpoint is lost")
		}
		c.want(nil, putting(anEvent, "2"), putting(aConfigMap, ""))
		c.want(nil, &pb.CompactionRequest{Revision: c.Index().Rev})
		if n := scrubAndSave(); n != 2 {
			t.Errorf("%d entries are scrubbed, want the lease's and the event's", n)
		}
		c.afterPowerCut().wantValue(anEvent, "2")

		c.want(nil, putting(anEvent, "3"))
		_, err := c.Snapshot(t.Context(), func() (func(*mvcc.Row) error, error) { return func(*mvcc.Row) error { return nil }, nil })
		c.ok(err)
		c.afterPowerCut().wantValue(anEvent, "3")
	})
}

// The pace and the sizes are about those of an idle control plane.
func TestHeartbeatsReachTheDiskAboutOnce(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.opts.bufferBytes = defaultBufferBytes
		var written, syncs atomic.Int64
		c.disk.OnOp(func(op disk.Op) error {
			switch op.Kind {
			case disk.Write:
				written.Add(op.Size)
			case disk.Sync, disk.SyncDir:
				syncs.Add(1)
			}
			return nil
		})
		const compactions, writes, size = 48, 360, 500
		for range compactions {
			rev := c.Index().Rev
			for range writes {
				c.want(nil, putting(anEvent, strings.Repeat("x", size)))
				time.Sleep(5 * time.Minute / writes)
			}
			c.want(nil, &pb.CompactionRequest{Revision: rev})
			_, err := c.Prune(t.Context(), context.Context.Err)
			c.ok(err)
		}
		t.Logf("%d bytes and %d syncs in four hours", written.Load(), syncs.Load())
		if written.Load() > 2*compactions*writes*size || syncs.Load() > 4*compactions {
			t.Error("that is too much")
		}
	})
}
