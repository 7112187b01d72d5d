package continuous

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/test/kit/await"
)

// record holds what the clients saw of one history. It is safe for concurrent use.
type record struct {
	mu      sync.Mutex
	events  []*mvccpb.Event // all events up to watched, in order
	watched int64
	seen    int64 // the highest revision of any answer or event
	writes  []write
	leases  map[int64]*lease
}

// write is an acknowledged put.
type write struct {
	key, value     []byte
	revision       int64
	sent, answered time.Time
}

// lease is what the clients know of a lease. A grant has no revision of its own, so the fields are bounds. 0 means unknown.
type lease struct {
	ttl       int64
	notBefore int64 // the lease does not exist at lower revisions
	granted   int64 // the lease exists at higher revisions…
	keptUntil int64 // …that are lower than this one
	revokedBy int64 // the lease does not exist at higher revisions
}

func newRecord() *record { return &record{watched: 1, seen: 1, leases: map[int64]*lease{}} }

func (r *record) locked(do func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	do()
}

// position returns the revision up to which the record is complete.
func (r *record) position() (rev int64) {
	r.locked(func() { rev = r.watched })
	return rev
}

// fork returns a copy that ends at rev, for a history that goes another way from there. No lease may be in use.
func (r *record) fork(rev int64) *record {
	f := newRecord()
	r.locked(func() {
		f.watched, f.seen = rev, rev
		f.events = slices.DeleteFunc(slices.Clone(r.events), func(e *mvccpb.Event) bool { return e.Kv.ModRevision > rev })
	})
	return f
}

// follow records the store's events until the returned function is called. That function first waits for the current revision.
func (r *record) follow(t *testing.T, s store) (finish func() int64) {
	ctx, cancel := context.WithCancel(t.Context())
	var watching sync.WaitGroup
	watching.Go(func() {
		tick := time.NewTicker(interval)
		defer tick.Stop()
		for i := 0; ctx.Err() == nil; i++ {
			if err := r.watch(ctx, s[i%len(s)]); err != nil {
				t.Error(err)
				return
			}
			<-tick.C
		}
	})
	t.Cleanup(watching.Wait)
	return func() int64 {
		t.Helper()
		rev := s.revision(t)
		await.Until(t, fmt.Sprint("the event of revision ", rev), func() bool { return r.position() >= rev })
		cancel()
		watching.Wait()
		return r.position()
	}
}

// watch records one server's events until the stream breaks. It returns an error only for a wrong event.
func (r *record) watch(ctx context.Context, srv *server) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewWatchClient(srv.conn).Watch(ctx)
	if err != nil {
		return nil
	}
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: r.position() + 1}
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv returns the error
	for {
		resp, err := stream.Recv()
		if resp.GetCompactRevision() != 0 {
			return fmt.Errorf("the watch at revision %d was compacted away: %v", r.position(), resp)
		}
		if err != nil || resp.Canceled {
			return nil
		}
		if err := r.add(resp.Events); err != nil {
			return err
		}
	}
}

func (r *record) add(events []*mvccpb.Event) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, e := range events {
		if rev := e.Kv.ModRevision; rev != r.watched+1 && (rev != r.watched || i == 0) {
			return fmt.Errorf("the watch got revision %d after %d", rev, r.watched)
		}
		r.events, r.watched = append(r.events, e), e.Kv.ModRevision
	}
	r.seen = max(r.seen, r.watched)
	return nil
}

// checkWrites checks that the watch saw every acknowledged put.
func (r *record) checkWrites() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	at := map[int64][]*mvccpb.Event{}
	for _, e := range r.events {
		at[e.Kv.ModRevision] = append(at[e.Kv.ModRevision], e)
	}
	for _, w := range r.writes {
		if !slices.ContainsFunc(at[w.revision], func(e *mvccpb.Event) bool { return bytes.Equal(e.Kv.Key, w.key) && bytes.Equal(e.Kv.Value, w.value) }) {
			return fmt.Errorf("the put of %q was acknowledged at revision %d, and the watch did not see it", w.key, w.revision)
		}
	}
	return nil
}

// between returns the lowest and the highest revision that the store may have had at a time. The log's times have whole milliseconds.
func (r *record) between(at time.Time) (low, high int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	low, high = 1, r.watched
	for _, w := range r.writes {
		if w.answered.UnixMilli() < at.UnixMilli() {
			low = max(low, w.revision)
		}
		if w.sent.UnixMilli() > at.UnixMilli() {
			high = min(high, w.revision-1)
		}
	}
	return low, high
}

// state is all that a client can read at one revision.
type state struct {
	revision int64
	kvs      []*mvccpb.KeyValue
	leases   map[int64]*pb.LeaseTimeToLiveResponse
}

// check compares a state with what the clients saw at its revision.
func (r *record) check(got *state) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if got.revision > r.watched {
		return fmt.Errorf("revision %d is beyond the last one, %d", got.revision, r.watched)
	}
	want := map[string]*mvccpb.KeyValue{}
	ended := map[int64]bool{}
	for _, e := range r.events {
		key := string(e.Kv.Key)
		if e.Kv.ModRevision > got.revision {
			break
		} else if e.Type == mvccpb.Event_DELETE {
			ended[want[key].GetLease()] = true // only the end of its lease deletes a key that has one
			delete(want, key)
		} else {
			want[key] = e.Kv
		}
	}
	attached := map[int64][]string{}
	for _, kv := range got.kvs {
		if !proto.Equal(kv, want[string(kv.Key)]) {
			return fmt.Errorf("revision %d has %s, and the clients saw %s", got.revision, show(kv), show(want[string(kv.Key)]))
		}
		delete(want, string(kv.Key))
		if kv.Lease != 0 {
			attached[kv.Lease] = append(attached[kv.Lease], string(kv.Key))
		}
	}
	if len(want) > 0 {
		return fmt.Errorf("revision %d lacks the keys %q", got.revision, slices.Sorted(maps.Keys(want)))
	}
	return r.checkLeases(got, attached, ended)
}

func (r *record) checkLeases(got *state, attached map[int64][]string, ended map[int64]bool) error {
	var errs []error
	fail := func(id int64, what string, args ...any) {
		errs = append(errs, fmt.Errorf("lease %d %+v at revision %d: %s", id, r.leases[id], got.revision, fmt.Sprintf(what, args...)))
	}
	for id, l := range r.leases {
		kept := l.granted != 0 && l.granted < got.revision && got.revision < l.keptUntil
		if got.leases[id] == nil && (kept || len(attached[id]) > 0) {
			fail(id, "it is missing")
		}
	}
	for id, found := range got.leases {
		var keys []string
		for _, key := range found.Keys {
			keys = append(keys, string(key))
		}
		slices.Sort(keys)
		switch l := r.leases[id]; {
		case l == nil || got.revision < l.notBefore:
			fail(id, "it was not granted yet")
		case ended[id] || l.revokedBy != 0 && got.revision > l.revokedBy:
			fail(id, "it had ended")
		case found.GrantedTTL != l.ttl || !slices.Equal(keys, attached[id]):
			fail(id, "it has the TTL %d and the keys %q, want the keys %q", found.GrantedTTL, keys, attached[id])
		}
	}
	return errors.Join(errs...)
}

func show(kv *mvccpb.KeyValue) string {
	if kv == nil {
		return "no such key"
	}
	label, _, _ := strings.Cut(string(kv.Value), " ")
	return fmt.Sprintf("{%q: %.30q… of %d bytes, created %d, modified %d, version %d, lease %d}",
		kv.Key, label, len(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}
