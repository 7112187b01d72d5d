package sim

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/kube"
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
	passing      = "-passing" // ends a key that is deleted, or has a lease of etcd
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
	deleted []mark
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
		_, err := call(r.kv.DeleteRange, &pb.DeleteRangeRequest{Key: []byte(relaxedRoot), RangeEnd: []byte(kube.PrefixEnd(relaxedRoot))})
		return err
	})
	if w.mark(n); backedUp(w.plan) {
		w.uploadedMark(n)
	}
}

func (r *relaxedRun) underFaults(length time.Duration) {
	kept, lease := r.putWithLease(strictPrefix, 0, longTTL)
	defer r.checkLease(kept, lease)
	defer ends{
		background(func() { _, _ = r.tryWrite(eventPrefix) }, 700*time.Millisecond),
		background(func() { _, _ = r.tryWrite(strictPrefix) }, pick(r.dice, 300*time.Millisecond, 5*time.Second, time.Minute)),
		background(func() { _ = r.tryLease(pick(r.dice, 0, 0, 0, 1)) }, pick(r.dice, time.Second, 5*time.Second)),
		background(r.createAndDelete, pick(r.dice, time.Second, time.Minute)),
		background(func() { _ = r.renew(lease) }, pick(r.dice, 300*time.Millisecond, 5*time.Second)),
		background(func() { _, _ = call(r.kv.Compact, &pb.CompactionRequest{Revision: r.watched.Load()}) }, pick(r.dice, 5*time.Second, 25*time.Second)),
	}.all()
	r.storm(length, func() {
		if r.dice.chance(50) {
			defer r.disturb()()
			r.tell("the disks stall until a power cut")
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

// createAndDelete repeats a delete until it is answered. That may find the key gone, although its first attempt is not durable yet.
func (r *relaxedRun) createAndDelete() {
	key := fmt.Appendf(nil, "%s%d%s", strictPrefix, r.serial.Add(1), passing)
	if _, err := call(r.kv.Put, &pb.PutRequest{Key: key}); err != nil {
		return
	}
	r.dice.sleep(5 * time.Second)
	for range 3 {
		if resp, err := call(r.kv.DeleteRange, &pb.DeleteRangeRequest{Key: key}); err == nil {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.deleted = append(r.deleted, mark{string(key), resp.Header.Revision})
			return
		}
	}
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
	create := &pb.WatchCreateRequest{Key: []byte("/"), RangeEnd: []byte(kube.PrefixEnd("/")), StartRevision: r.watched.Load() + 1}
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
			if strings.HasPrefix(string(ev.Kv.Key), relaxedRoot) && !strings.HasSuffix(string(ev.Kv.Key), passing) {
				r.see(ev.Kv.ModRevision, ev.Kv.Key, ev.Kv.Value)
			}
		}
	}
}
