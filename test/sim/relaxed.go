package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/base/keyspace"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/sim/load"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// A server with --sync=relaxed may lose writes in any crash, which the clients of package load do not allow. So its storm has clients
// of its own, which check the promises of sqllog/RELAXED.md. The usual clients follow, and meet no crash.

const (
	promiseOnlyTail  = "a crash loses only the last relaxed writes"
	promiseOutlasts  = "relaxed writes outlast a stall"
	promiseOneHolder = "a lease keeps its acknowledged holder"
	pathRelaxedLost  = "check: a crash has lost relaxed writes"

	relaxedRoot  = "/kubernetes.io/"
	eventPrefix  = relaxedRoot + "events/default/"
	strictPrefix = relaxedRoot + "configmaps/events/"
	leaseKey     = relaxedRoot + "leases/kube-system/leader"
	leased       = "-leased" // ends a key that has a lease of etcd
	leaseFormat  = `{"kind":"Lease","spec":{"holderIdentity":"%d","renewTime":"%d"}}`
)

// relaxedRun has what the clients have seen. Each write has a revision of its own, and a new key unless it is the lease's.
type relaxedRun struct {
	*world
	n       *node
	kv      pb.KVClient
	serial  atomic.Int64
	watched atomic.Int64 // the last revision that the watcher has
	holder  int          // the last that was acknowledged; only one client uses the lease

	mu      sync.Mutex
	seen    map[int64]string // keys and values, by revision
	durable []mark
}

func (w *world) runRelaxed(length time.Duration) {
	n := w.nodes[0]
	r := &relaxedRun{world: w, n: n, kv: pb.NewKVClient(n.conn), seen: map[int64]string{}}
	w.relaxed.Store(r)
	defer w.relaxed.Store(nil)
	r.watched.Store(w.contents(n).Header.Revision)
	ctx, stopWatching := context.WithCancel(context.Background())
	go r.watch(ctx)

	r.underFaults(length)
	checks := []func(){r.checkStall, r.checkInterval, r.checkCleanStop, r.checkStartOnFullDisk, r.checkStrictStart, r.checkRenewal, r.checkEventLease}
	for _, check := range shuffled(w.dice, checks)[:4] {
		check()
	}
	stopWatching()
	r.checkLosses(w.contents(n))
	w.await("the removal of the relaxed keys", func() error {
		w.logInAgain(n)
		_, err := call(r.kv.DeleteRange, &pb.DeleteRangeRequest{Key: []byte(relaxedRoot), RangeEnd: []byte(keyspace.End(relaxedRoot))})
		return err
	})
	if w.mark(n); backedUp(w.plan) {
		w.uploadedMark(n)
	}
}

func (r *relaxedRun) underFaults(length time.Duration) {
	defer ends{
		background(func() { _, _ = r.tryWrite(eventPrefix) }, 700*time.Millisecond),
		background(func() { _, _ = r.tryWrite(strictPrefix) }, pick(r.dice, 300*time.Millisecond, 5*time.Second, time.Minute)),
		background(func() { _ = r.tryLease(pick(r.dice, 0, 0, 0, 0, 0, 0, 0, 1)) }, 2*time.Second),
		background(func() { _, _ = call(r.kv.Compact, &pb.CompactionRequest{Revision: r.watched.Load()}) }, 25*time.Second),
	}.all()
	r.storm(length, func() {
		if r.dice.chance(50) {
			defer r.disturb()()
			end := r.n.stallAll()
			r.dice.sleep(0, 20*time.Second)
			r.inject(suddenPowerCut, r.n, end)
		}
	})
}

func (r *relaxedRun) see(revision int64, key, value []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := string(key) + " " + string(value)
	if before, ok := r.seen[revision]; ok && before != now {
		r.fail(promiseRaise, "revision %d was %s, and is %s", revision, before, now)
	}
	r.seen[revision] = now
}

func (r *relaxedRun) tryWrite(prefix string) (mark, error) {
	key := fmt.Sprint(prefix, r.serial.Add(1))
	resp, err := call(r.kv.Put, &pb.PutRequest{Key: []byte(key)})
	if err != nil {
		r.logInAgain(r.n)
		return mark{}, err
	}
	m := mark{key, resp.Header.Revision}
	r.see(m.revision, []byte(key), nil)
	if prefix == strictPrefix {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.durable = append(r.durable, m)
	}
	return m, nil
}

func (r *relaxedRun) write(prefix string) (m mark) {
	r.await("a write to "+prefix, func() (err error) {
		m, err = r.tryWrite(prefix)
		return err
	})
	return m
}

// tryLease reads the lease, and writes it with a holder whose number is so much higher.
func (r *relaxedRun) tryLease(step int) error {
	key := []byte(leaseKey)
	got, err := call(r.kv.Range, &pb.RangeRequest{Key: key})
	if err != nil {
		return err
	}
	holder, unchanged := 0, new(pb.Compare_ModRevision)
	for _, kv := range got.Kvs {
		_, err := fmt.Sscanf(string(kv.Value), leaseFormat, &holder, new(int))
		r.must(err)
		unchanged.ModRevision = kv.ModRevision
	}
	if holder < r.holder {
		r.fail(promiseOneHolder, "the holder was %d, and is %d", r.holder, holder)
	}
	put := &pb.PutRequest{Key: key, Value: fmt.Appendf(nil, leaseFormat, holder+step, r.serial.Add(1))}
	resp, err := call(r.kv.Txn, &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key, Target: pb.Compare_MOD, TargetUnion: unchanged}},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}},
	})
	if resp.GetSucceeded() {
		r.holder = holder + step
		r.see(resp.Header.Revision, key, put.Value)
	}
	return err
}

// watch follows all keys. Only a compaction may make it skip a revision.
func (r *relaxedRun) watch(ctx context.Context) {
	for wait.Sleep(ctx, 500*time.Millisecond) {
		r.watchOnce(ctx)
	}
}

func (r *relaxedRun) watchOnce(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	create := &pb.WatchCreateRequest{Key: []byte("/"), RangeEnd: []byte(keyspace.End("/")), StartRevision: r.watched.Load() + 1}
	stream, err := pb.NewWatchClient(r.n.conn).Watch(ctx)
	if err != nil || stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) != nil {
		return
	}
	for {
		resp, err := stream.Recv()
		if resp.GetCompactRevision() > 0 {
			r.watched.Store(resp.CompactRevision)
		}
		if err != nil || resp.Canceled {
			return
		}
		for _, ev := range resp.Events {
			if last := r.watched.Swap(ev.Kv.ModRevision); ev.Kv.ModRevision > last+1 {
				r.fail(promiseRaise, "the watch goes from revision %d to %d without a compaction", last, ev.Kv.ModRevision)
			}
			if strings.HasPrefix(string(ev.Kv.Key), relaxedRoot) && !strings.HasSuffix(string(ev.Kv.Key), leased) {
				r.see(ev.Kv.ModRevision, ev.Kv.Key, ev.Kv.Value)
			}
		}
	}
}

func (r *relaxedRun) checkStall() {
	r.awaitRelaxing()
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
		if time.Sleep(5 * time.Second); err != nil || r.watched.Load() < m.revision {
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
	r.awaitRelaxing()
	last := r.write(eventPrefix)
	r.tell("%s crashes, and starts as a strict server", r.n)
	r.strict.Store(true)
	r.n.crash(simdisk.PowerCut)()
	r.checkRaised(r.n, last)
	r.strict.Store(false)
	r.n.shutDown()()
}

// awaitRelaxing waits for a server that has started on a full disk. It tries only every few seconds to relax.
func (r *relaxedRun) awaitRelaxing() {
	r.write(strictPrefix)
	time.Sleep(15 * time.Second)
}

const relaxedTTL = 60

// putWithLease grants a lease, unless it gets one.
func (r *relaxedRun) putWithLease(prefix string, id int64) (mark, int64) {
	key := fmt.Sprint(prefix, r.serial.Add(1), leased)
	r.await("a write with a lease", func() error {
		r.logInAgain(r.n)
		if id == 0 {
			granted, err := call(pb.NewLeaseClient(r.n.conn).LeaseGrant, &pb.LeaseGrantRequest{TTL: relaxedTTL})
			if id = granted.GetID(); err != nil {
				return err
			}
		}
		_, err := call(r.kv.Put, &pb.PutRequest{Key: []byte(key), Lease: id})
		return err
	})
	return mark{key: key}, id
}

// checkRenewal crashes right after a late renewal. The lease must then last for its whole TTL.
func (r *relaxedRun) checkRenewal() {
	m, id := r.putWithLease(strictPrefix, 0)
	time.Sleep(relaxedTTL * time.Second * 3 / 4)
	r.write(strictPrefix)
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	stream, err := pb.NewLeaseClient(r.n.conn).LeaseKeepAlive(ctx)
	if err == nil {
		_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) // Recv fails too
		_, err = stream.Recv()
	}
	if err != nil {
		r.failAndAudit(promiseProgress, "a renewal fails: %v", err)
	}
	r.n.crash(simdisk.PowerCut)()
	time.Sleep(relaxedTTL * time.Second / 2)
	r.checkKept(load.Leases, m)
}

// checkEventLease uses the lease of an event again after a crash, as kube-apiserver does.
func (r *relaxedRun) checkEventLease() {
	_, id := r.putWithLease(eventPrefix, 0)
	r.n.crash(simdisk.PowerCut)()
	r.putWithLease(eventPrefix, id)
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
