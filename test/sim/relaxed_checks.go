package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/sim/load"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// These checks follow the storm of relaxed.go. Most bring about one fault of their own.

func (r *relaxedRun) checkStall() {
	if !r.awaitRelaxing() {
		return
	}
	r.await("the lease", func() error { return r.tryLease(1) })
	r.write(strictPrefix)
	r.tell("the disk stalls for more than a minute")
	defer r.n.stallAll()()
	defer background(func() {
		if m, err := r.tryWrite(strictPrefix); err == nil {
			r.fail(promiseDurable, "%s is acknowledged in a stall", m.key)
		}
	}, time.Second)()
	for range 14 {
		r.logInAgain(r.n)
		m, err := r.tryWrite(eventPrefix)
		if err == nil {
			err = r.tryLease(0)
		}
		if time.Sleep(5 * time.Second); err != nil && !r.isFull(err) || r.watched.Load() < m.revision {
			r.failAndAudit(promiseOutlasts, "the watch is at %d of %d, and the error is %v", r.watched.Load(), m.revision, err)
		}
	}
	if !r.n.reports(condition.StorageFailing) {
		r.failAndAudit(promiseOutlasts, "the server does not report the stall")
	}
}

func (r *relaxedRun) checkInterval() {
	m := r.write(eventPrefix)
	time.Sleep(r.plan.syncInterval + 5*time.Second)
	r.n.crash(simdisk.PowerCut)()
	r.checkKept(promiseOnlyTail, m)
}

func (r *relaxedRun) checkCleanStop() {
	m := r.write(eventPrefix)
	release := r.n.shutDown()
	r.n.crash(simdisk.PowerCut)()
	release()
	r.checkKept(promiseOnlyTail, m)
	if next := r.write(eventPrefix); raised(m.revision, next.revision) {
		r.fail(promiseNoFalseAlarm, "a clean stop raises the revision from %d to %d", m.revision, next.revision)
	}
}

func (r *relaxedRun) checkStartOnFullDisk() {
	m := r.write(eventPrefix)
	release := r.n.shutDown()
	r.tell("%s starts on a full disk", r.n)
	d := r.n.anyDrive()
	r.n.setFree(d, 0)
	defer r.n.setFree(d, simdisk.Plenty)
	release()
	r.checkKept(promiseOnlyTail, m)
}

func (r *relaxedRun) checkStrictStart() {
	if !r.awaitRelaxing() {
		return
	}
	last := r.write(eventPrefix)
	r.tell("%s crashes, and starts as a strict server", r.n)
	r.strict.Store(true)
	r.n.crash(simdisk.PowerCut)()
	r.checkRaised(r.n, last)
	r.strict.Store(false)
	r.n.shutDown()()
}

// awaitRelaxing waits for a server that is still strict: it has started on a full disk, or lacks a backup since a restore. The result is
// false if a wrong clock delays that backup.
func (r *relaxedRun) awaitRelaxing() bool {
	r.write(strictPrefix)
	err := r.eventually(progressBound, func() error {
		if l := r.n.running(); l == nil || !l.relaxed.Load() {
			return fmt.Errorf("%s stays strict", r.n)
		}
		return nil
	})
	if err != nil && !r.excused(scheduleByClock, r.plan.snapshots && !r.plan.trueClocks()) {
		r.failAndAudit(promiseProgress, "%v", err)
	}
	return err == nil
}

// These are in seconds. No run outlasts the second.
const shortTTL, longTTL = 60, 100_000

// putWithLease grants a lease, unless it gets one.
func (r *relaxedRun) putWithLease(prefix string, id, ttl int64) (mark, int64) {
	key := fmt.Sprint(prefix, r.serial.Add(1), passing)
	r.await("a write with a lease", func() error {
		r.logInAgain(r.n)
		if id == 0 {
			granted, err := call(pb.NewLeaseClient(r.n.conn).LeaseGrant, &pb.LeaseGrantRequest{TTL: ttl})
			if id = granted.GetID(); err != nil {
				return err
			}
		}
		_, err := call(r.kv.Put, &pb.PutRequest{Key: []byte(key), Lease: id})
		return err
	})
	return mark{key: key}, id
}

// renew demands that a lease is alive, if the server answers.
func (r *relaxedRun) renew(id int64) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	stream, err := pb.NewLeaseClient(r.n.conn).LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) // Recv fails too
	resp, err := stream.Recv()
	if err == nil && resp.TTL <= 0 {
		r.fail(load.Leases, "the lease %x has ended, although a strict write has followed its grant", id)
	}
	return err
}

func (r *relaxedRun) checkLease(key mark, id int64) {
	r.checkKept(load.Leases, key)
	r.await("a renewal", func() error { return r.renew(id) })
}

// checkRenewal crashes right after a late renewal. The lease must then last for its whole TTL.
func (r *relaxedRun) checkRenewal() {
	m, id := r.putWithLease(strictPrefix, 0, shortTTL)
	time.Sleep(shortTTL * time.Second * 3 / 4)
	r.write(strictPrefix)
	r.await("a renewal", func() error { return r.renew(id) })
	r.n.crash(simdisk.PowerCut)()
	time.Sleep(shortTTL * time.Second / 2)
	r.checkKept(load.Leases, m)
}

// checkEventLease uses the lease of an event again after a crash, as kube-apiserver does.
func (r *relaxedRun) checkEventLease() {
	_, id := r.putWithLease(eventPrefix, 0, shortTTL)
	r.n.crash(simdisk.PowerCut)()
	r.putWithLease(eventPrefix, id, 0)
}

func raised(from, to int64) bool { return to-from > sqllog.ReservedRevisions/2 }

// checkLosses demands that a lost write is followed only by lost ones, up to the next raise.
func (r *relaxedRun) checkLosses(c contents) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range r.durable {
		if !c.has(m) {
			r.fail(promiseDurable, "%s of revision %d is lost", m.key, m.revision)
		}
	}
	for _, m := range r.deleted {
		if c.has(m) {
			r.fail(promiseDurable, "%s is back, although revision %d was without it", m.key, m.revision)
		}
	}
	var lost mark
	for _, revision := range slices.Sorted(maps.Keys(r.seen)) {
		switch key, _, _ := strings.Cut(r.seen[revision], " "); {
		case key == leaseKey:
		case c.get(key) == nil:
			lost = mark{key, revision}
			r.reach(pathRelaxedLost)
		case lost.key != "" && !raised(lost.revision, revision):
			r.fail(promiseOnlyTail, "%s of revision %d is lost, but %s of revision %d is there", lost.key, lost.revision, key, revision)
		}
	}
}
