package standby

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// Clients of the standby notice nothing of a cutover, and afterwards each member of the source refuses writes.
func testCutoverUnderLoad(t *testing.T, e etcd) {
	members := e.startCluster(t)
	standby := startStandby(t, members...)
	lease := standby.grant(longTTL)
	first := standby.put("leased", "", clientv3.WithLease(lease))

	l := &load{server: standby}
	l.watched.Store(first)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	clients, ctx := errgroup.WithContext(ctx)
	// The idle watch begins before the writes. etcd would otherwise sync it later, and the compaction could come first.
	idle := l.client.Watch(ctx, idleKey, clientv3.WithRev(first+1), clientv3.WithCreatedNotify())
	if resp := <-idle; !resp.Created || resp.Err() != nil {
		t.Fatalf("the idle watch was not created: %v", resp.Err())
	}
	for i := range 4 {
		clients.Go(func() error { return l.write(ctx, fmt.Sprint("counter/", i)) })
	}
	clients.Go(func() error { return l.watch(ctx) })
	clients.Go(func() error { return l.renew(ctx, lease) })
	clients.Go(func() error { return l.watchIdle(ctx, idle) })
	awaitMore := func(what string, counter *atomic.Int64, more int64) {
		t.Helper()
		want := counter.Load() + more
		await.Until(t, what, func() bool { return counter.Load() >= want || ctx.Err() != nil })
		if ctx.Err() != nil {
			t.Fatal(clients.Wait())
		}
	}

	awaitMore("events before the compaction", &l.watched, 100)
	standby.compact(l.watched.Load())
	awaitMore("renewals before the cutover", &l.renewals, 2)
	standby.cutover()
	fencedAt := members[0].revision()
	awaitMore("events after the cutover", &l.watched, standby.revision()-l.watched.Load()+100)
	awaitMore("renewals after the cutover", &l.renewals, 2)
	standby.put(idleKey, "")
	await.Until(t, "the event of the idle key", func() bool { return l.woken.Load() || ctx.Err() != nil })
	cancel()
	if err := clients.Wait(); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}

	for _, m := range members {
		assert.OK(t, m.fenced(limited(t)))
		if got := m.revision(); got != fencedAt {
			t.Errorf("%s went from revision %d to %d after the cutover", m.Name, fencedAt, got)
		}
	}
	standby.awaitStatus(`"old_source"`)

	// The flag has no effect any more.
	last := standby.revision()
	for _, m := range append(members, standby) {
		assert.OK(t, m.Kill())
	}
	standby.start()
	if got := standby.put("after a restart", ""); got <= last {
		t.Errorf("a write after the restart has revision %d, want more than %d", got, last)
	}
}

// load has clients that check each response. They run until ctx ends, and then return its error.
type load struct {
	*server
	watched  atomic.Int64 // the revision of the last event
	renewals atomic.Int64
	woken    atomic.Bool // the watch of idleKey has its event
}

// failure returns the error of ctx if that has ended, because a request then fails in many ways.
func failure(ctx context.Context, format string, args ...any) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return fmt.Errorf(format, args...)
}

// write updates a key and reads it back. The key's version shows a write that was lost or ran twice.
// It does not use clientv3, which would repeat a failed read.
func (l *load) write(ctx context.Context, key string) error {
	kv := pb.NewKVClient(l.conn)
	for version := int64(1); wait.Sleep(ctx, 5*time.Millisecond); version++ {
		put, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key)})
		if err != nil {
			return failure(ctx, "put %s: %w", key, err)
		}
		got, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
		if err != nil {
			return failure(ctx, "get %s: %w", key, err)
		}
		if len(got.Kvs) != 1 || got.Kvs[0].Version != version || got.Kvs[0].ModRevision != put.Header.Revision {
			return fmt.Errorf("read %v after put number %d, at revision %d", got.Kvs, version, put.Header.Revision)
		}
	}
	return ctx.Err()
}

// watch demands one event for each revision.
func (l *load) watch(ctx context.Context) error {
	for resp := range l.client.Watch(clientv3.WithRequireLeader(ctx), "", clientv3.WithPrefix(), clientv3.WithRev(l.watched.Load()+1)) {
		if err := resp.Err(); err != nil {
			return failure(ctx, "watch: %w", err)
		}
		for _, e := range resp.Events {
			if want := l.watched.Add(1); e.Kv.ModRevision != want {
				return fmt.Errorf("the watch got revision %d, want %d", e.Kv.ModRevision, want)
			}
		}
	}
	return failure(ctx, "the watch has ended")
}

const idleKey = "idle"

// watchIdle waits for the first event of idleKey. Its start revision gets compacted, so it can resume only after a progress notification.
func (l *load) watchIdle(ctx context.Context, idle clientv3.WatchChan) error {
	for resp := range idle {
		if err := resp.Err(); err != nil {
			return failure(ctx, "watch the idle key: %w", err)
		}
		if len(resp.Events) > 0 {
			l.woken.Store(true)
			return nil
		}
	}
	return failure(ctx, "the watch of the idle key has ended")
}

// renew keeps a lease alive on one stream.
func (l *load) renew(ctx context.Context, id clientv3.LeaseID) error {
	stream, err := pb.NewLeaseClient(l.conn).LeaseKeepAlive(ctx)
	if err != nil {
		return failure(ctx, "open a keep-alive stream: %w", err)
	}
	for wait.Sleep(ctx, 5*time.Millisecond) {
		sendErr := stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)})
		resp, err := stream.Recv()
		if err := errors.Join(sendErr, err); err != nil || resp.TTL != longTTL {
			return failure(ctx, "a keep-alive returned %v, %v", resp, err)
		}
		l.renewals.Add(1)
	}
	return ctx.Err()
}
