package sqllog

import (
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// image returns a directory with what a power cut would leave now.
func (c *card) image() string {
	synctest.Wait()
	dir := c.t.TempDir()
	c.disk.Image(simdisk.PowerCut, dir)
	return dir
}

func (c *card) grant(ttl int64) int64 {
	r := &pb.LeaseGrantRequest{TTL: ttl}
	c.want(nil, r)
	return r.ID
}

func puttingLeased(lease int64, keys ...string) *pb.TxnRequest {
	txn := puttingAll(keys...)
	for _, op := range txn.Success {
		op.GetRequestPut().Lease = lease
	}
	return txn
}

func TestEventBringsBackItsLostLease(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		const ttl = 3660
		kept := c.grant(ttl)
		c.want(nil, putting(aConfigMap, ""))
		c.stall()
		lost, late, short := c.grant(ttl), c.grant(ttl), c.grant(30)
		c.want(nil, puttingLeased(lost, anEvent))
		c.afterPowerCut().want(nil, puttingLeased(lost, anEvent))

		next := startCard(t, c.image(), c.opts.Relaxed)
		for _, key := range []string{"/lock", "/named/lock", aLease} {
			next.want(mvcc.ErrLeaseNotFound, puttingLeased(lost, key), puttingLeased(lost, anEvent, key))
		}
		next.stall()
		var writers sync.WaitGroup
		for _, name := range []string{"a", "b", "c"} {
			writers.Go(func() {
				if err := next.try(puttingLeased(lost, anEvent+name)); err != nil {
					t.Error(err)
				}
			})
		}
		writers.Wait()
		if l := next.Index().Lease(lost); l == nil || l.TTL != ttl || l.KeyCount() != 3 {
			t.Fatalf("the lease is %+v", l)
		}

		for _, id := range []int64{kept, lost, next.grant(ttl)} {
			next.want(nil, &pb.LeaseRevokeRequest{ID: id})
			next.want(mvcc.ErrLeaseNotFound, puttingLeased(id, anEvent))
		}
		time.Sleep(time.Minute)
		next.want(mvcc.ErrLeaseNotFound, puttingLeased(short, anEvent), puttingLeased(7, anEvent))
		time.Sleep(regrantFor)
		next.want(mvcc.ErrLeaseNotFound, puttingLeased(late, anEvent))
	})
}

// The Raft log of a young store can rebuild a database that is missing, or is from before the reservation.
func TestReservationOutlastsTheDatabase(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.want(nil, putting(aConfigMap, "1"))
		c.ok(c.End(t.Context()))
		older := filepath.Join(c.image(), "db")
		c.ok(c.Relax(t.Context()))
		c.want(nil, putting(aConfigMap, "2"), putting(anEvent, "lost"))
		for name, change := range map[string]func(string) error{
			"removed":  os.Remove,
			"put back": func(db string) error { return os.Rename(older, db) },
		} {
			dir := c.image()
			c.ok(change(filepath.Join(dir, "db")))
			next := startCard(t, dir, nil)
			next.wantValue(aConfigMap, "2")
			if ix := next.Index(); ix.Compact <= c.Index().Rev {
				t.Errorf("%s: the store is at revision %d, but clients have seen %d", name, ix.Rev, c.Index().Rev)
			}
		}
	})
}

func TestStartInAStallRaisesOnce(t *testing.T) {
	onCard(t, func(t *testing.T, c *card) {
		c.want(nil, putting(aConfigMap, "1"))
		next := openCard(t, c.image(), c.opts.Relaxed)
		end := next.stall()
		for range 3 {
			if next.Begin(t.Context()) == nil {
				t.Fatal("Begin does not wait for the disk")
			}
		}
		end()
		next.ok(next.Begin(t.Context()))
		if by := next.Index().Rev - c.Index().Rev; by != ReservedRevisions {
			t.Errorf("the revision is raised by %d", by)
		}
	})
}
