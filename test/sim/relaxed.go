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
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// A server with --sync=relaxed may lose writes in any crash, which no era allows. So it runs between two eras, with clients of its own.
// They check the promises of sqllog/RELAXED.md.
var relaxedWrites = event{kind{"relaxed writes", func(p *plan) bool { return !clustered(p) && !p.smallQuota }}, (*world).runRelaxed}

const (
	promiseOnlyTail  = "a crash loses only the last relaxed writes"
	promiseOutlasts  = "relaxed writes outlast a stall"
	promiseOneHolder = "a lease keeps its acknowledged holder"
	pathRelaxedLost  = "check: a crash has lost relaxed writes"

	relaxedRoot  = "/kubernetes.io/"
	eventPrefix  = relaxedRoot + "events/default/"
	strictPrefix = relaxedRoot + "configmaps/events/"
	leaseKey     = relaxedRoot + "leases/kube-system/leader"
	leaseFormat  = `{"kind":"Lease","spec":{"holderIdentity":"%d","renewTime":"%d"}}`
)

// relaxedRun has what the clients have seen. Each write has a revision of its own, and a new key unless it is the lease's.
type relaxedRun struct {
	*world
	n        *node
	kv       pb.KVClient
	interval time.Duration
	serial   atomic.Int64
	watched  atomic.Int64 // the last revision that the watcher has
	holder   int          // the last that was acknowledged; only one client uses the lease

	mu      sync.Mutex
	seen    map[int64]string // keys and values, by revision
	durable []mark
}

func (w *world) runRelaxed() {
	n := w.nodes[0]
	r := &relaxedRun{world: w, n: n, kv: pb.NewKVClient(n.conn), seen: map[int64]string{}}
	r.interval = pick(w.dice, 2*time.Second, 20*time.Second, 3*time.Minute)
	w.relaxed.Store(true)
	n.setFlags("--sync=relaxed", "--sync-interval="+r.interval.String())
	n.shutDown()()
	r.watched.Store(w.contents(n).Header.Revision)
	ctx, stopWatching := context.WithCancel(context.Background())
	go r.watch(ctx)

	r.underFaults()
	for _, check := range shuffled(w.dice, []func(){r.checkStall, r.checkInterval, r.checkCleanStop, r.checkStartOnFullDisk}) {
		check()
	}
	w.tell("%s crashes, and starts as a strict server", n)
	putBack := w.images(w.nodes)
	last := r.write(strictPrefix)
	n.setFlags()
	n.crash(simdisk.PowerCut)()
	w.checkRaised(n, last)
	stopWatching()
	r.checkLosses()
	if backedUp(w.plan) {
		w.uploadedMark(n)
	}
	w.relaxed.Store(false)
	if backedUp(w.plan) && w.dice.chance(30) { // the raise at the start must not hide that an image is old
		putBack()
		n.enable()
		w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedWrites)
		time.Sleep(time.Minute) // it may report a snapshot too
	}
}

func (r *relaxedRun) underFaults() {
	defer ends{
		background(func() { _, _ = r.tryWrite(eventPrefix) }, 700*time.Millisecond),
		background(func() { _, _ = r.tryWrite(strictPrefix) }, pick(r.dice, 300*time.Millisecond, 5*time.Second, time.Minute)),
		background(func() { _ = r.tryLease(pick(r.dice, 0, 0, 0, 0, 0, 0, 0, 1)) }, 2*time.Second),
		background(func() { _, _ = call(r.kv.Compact, &pb.CompactionRequest{Revision: r.watched.Load()}) }, 25*time.Second),
	}.all()
	r.inStorm.Store(true)
	defer r.inStorm.Store(false)
	for range 6 {
		r.round(8 * time.Second)
		if r.dice.chance(50) {
			end := r.n.stall.shut()
			r.dice.sleep(0, 20*time.Second)
			r.inject(suddenPowerCut, r.n, end)
		}
	}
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
			if strings.HasPrefix(string(ev.Kv.Key), relaxedRoot) {
				r.see(ev.Kv.ModRevision, ev.Kv.Key, ev.Kv.Value)
			}
		}
	}
}

func (r *relaxedRun) checkStall() {
	r.write(strictPrefix)
	time.Sleep(15 * time.Second) // after a start on a full disk, the server tries only every few seconds to relax
	r.await("the lease", func() error { return r.tryLease(1) })
	r.write(strictPrefix)
	r.tell("the disk stalls for more than a minute")
	defer r.n.stall.shut()()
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
			r.fail(promiseOutlasts, "the watch is at %d of %d, and the error is %v", r.watched.Load(), m.revision, err)
		}
	}
	if !r.n.reports(condition.StorageFailing) {
		r.fail(promiseOutlasts, "the server does not report the stall")
	}
}

func (r *relaxedRun) checkInterval() {
	m := r.write(eventPrefix)
	time.Sleep(r.interval + 5*time.Second)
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
	r.n.setFree(0)
	defer r.n.setFree(simdisk.Plenty)
	release()
	r.checkKept(promiseOnlyTail, m)
}

func raised(from, to int64) bool { return to-from > sqllog.ReservedRevisions/2 }

// checkLosses demands that a lost write is followed only by lost ones, up to the next raise.
func (r *relaxedRun) checkLosses() {
	r.checkKept(promiseDurable, r.durable...)
	c := r.contents(r.n)
	r.mu.Lock()
	defer r.mu.Unlock()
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
