package watch

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// work is what a store has read from its log.
type work struct{ entries, values int }

// countedLog is a shared log that counts the reads of the test's goroutine.
type countedLog struct {
	*memory.Log
	work
	beforeValues func() // is called once
}

func (l *countedLog) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	return l.Log.Scan(ctx, opts, func(entries []drivers.Entry) error {
		l.entries += len(entries)
		return fn(entries)
	})
}

func (l *countedLog) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if fn := l.beforeValues; fn != nil {
		l.beforeValues = nil
		fn()
	}
	l.values += len(positions)
	return l.Log.Values(ctx, positions, dst)
}

// lookupTest is a hub without recent events, on a real store. The test does the work of Hub.Run.
type lookupTest struct {
	*testing.T
	mem    *memory.Database
	log    *countedLog
	store  *sqllog.Store
	hub    *Hub
	stream *Stream
}

// newLookupTest starts a store whose log has n puts. Put i has the key key(i), the revision i+2, and that revision as its value.
func newLookupTest(t *testing.T, n int, key func(i int) string) *lookupTest {
	lt := &lookupTest{T: t, mem: memory.NewDatabase(), hub: NewHub(Options{RecentBytes: 1})}
	requests := make([]any, n)
	for i := range requests {
		requests[i] = &pb.PutRequest{Key: []byte(key(i)), Value: fmt.Append(nil, i+2)}
	}
	b, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, requests)
	if _, err := lt.mem.AppendForeign(&drivers.Batch{ID: drivers.BatchID{1}, Entries: b.Entries()}); err != nil {
		t.Fatal(err)
	}
	lt.log = &countedLog{Log: lt.mem.Open()}
	lt.store = lt.open(lt.log, lt.hub.observe)
	lt.hub.Attach(lt.store)
	lt.stream = lt.hub.NewStream()
	t.Cleanup(lt.stream.Close)
	return lt
}

func (t *lookupTest) open(log drivers.Log, observers ...sqllog.Observer) *sqllog.Store {
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: log, Observers: observers, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	ctx := t.Context()
	running.Go(func() { _ = store.Run(ctx) })
	t.Cleanup(running.Wait)
	return store
}

func (t *lookupTest) do(store *sqllog.Store, requests ...any) {
	t.Helper()
	for _, r := range requests {
		if _, err := store.Do(t.Context(), r, 0); err != nil {
			t.Fatal(err)
		}
	}
}

// catchUp serves the lagging watchers until they are synced or their streams are full.
func (t *lookupTest) catchUp() {
	t.Helper()
	for group := t.hub.pick(); len(group) > 0; group = t.hub.pick() {
		if err := t.hub.catchUp(t.Context(), group); err != nil {
			t.Fatal(err)
		}
	}
}

// read drains the stream. It appends the revisions of each watcher's events to got, and the negated compact revision of a cancellation.
func (t *lookupTest) read(s *Stream, got map[int64][]int64) map[int64][]int64 {
	t.Helper()
	responses, err := s.poll()
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range responses {
		for _, e := range r.Events {
			if string(e.Value) != fmt.Sprint(e.Main) {
				t.Fatalf("the event at revision %d has the value %q", e.Main, e.Value)
			}
			got[r.ID] = append(got[r.ID], e.Main)
		}
		if r.Canceled {
			got[r.ID] = append(got[r.ID], -r.Compact)
		}
	}
	return got
}

func numbered(i int) string { return fmt.Sprintf("%04d", i) }

func inTurn(keys int) func(int) string { return func(i int) string { return numbered(i % keys) } }

func oneKey(i int, start int64) Request {
	return Request{Range: mvcc.NewRange([]byte(numbered(i)), nil), Start: start}
}

func keyRange(from, to int, start int64) Request {
	return Request{Range: mvcc.Range{Start: numbered(from), End: numbered(to)}, Start: start}
}

// A catch-up reads only the values of narrow ranges, each once. It scans the log where that costs less.
func TestWorkOfCatchUp(t *testing.T) {
	const keys, puts = 4000, 12_000
	each := func(n int) (requests []Request) {
		for i := range n {
			requests = append(requests, oneKey(i, 2))
		}
		return requests
	}
	names := make([]string, keys)
	for k := range names {
		names[k] = numbered(k)
	}
	noPut := oneKey(0, 2)
	noPut.NoPut = true
	lt := newLookupTest(t, puts, inTurn(keys))
	for _, c := range []struct {
		name     string
		requests []Request
		want     work
	}{
		{"200 keys", each(200), work{values: 600}},
		{"one key 200 times", slices.Repeat(each(1), 200), work{values: 3}},
		{"a late start", []Request{oneKey(0, 3)}, work{values: 2}},
		{"a key that never existed", []Request{oneKey(keys, 2)}, work{}},
		{"no puts", []Request{noPut}, work{}},
		{"narrow ranges that overlap", []Request{keyRange(0, 20, 2), keyRange(10, 30, 2)}, work{values: 90}},
		{"the widest narrow range", []Request{keyRange(0, 1000, 2)}, work{values: 3000}},
		{"too many keys", []Request{keyRange(0, 1001, 2)}, work{entries: puts}},
		{"too many changes together", each(2000), work{entries: puts}},
		// The scan starts at the index's mark for revision 11,266, which is 44*256+2.
		{"a key, and a range with too many changes", []Request{oneKey(0, 2), keyRange(3000, keys, 11_266)}, work{entries: 736, values: 3}},
	} {
		t.Run(c.name, func(t *testing.T) {
			lt.T, lt.log.work = t, work{}
			s := lt.hub.NewStream()
			defer s.Close()
			for _, r := range c.requests {
				s.Watch(r)
			}
			lt.catchUp()
			if lt.log.work != c.want {
				t.Errorf("read %+v, want %+v", lt.log.work, c.want)
			}
			got := lt.read(s, map[int64][]int64{})
			for id, r := range c.requests {
				var want []int64
				for k, name := range names {
					if r.NoPut || !r.Range.Contains(name) {
						continue
					}
					for rev := int64(k + 2); rev < puts+2; rev += keys {
						if rev >= r.Start {
							want = append(want, rev)
						}
					}
				}
				if slices.Sort(want); !slices.Equal(got[int64(id)], want) {
					t.Fatalf("watcher %d: got revisions %v, want %v", id, got[int64(id)], want)
				}
			}
		})
	}
}

// A key with very many versions is sent in portions that fit the stream. No value is read twice, or while the stream is full.
func TestLookupOfManyVersions(t *testing.T) {
	const versions = 100_000
	lt := newLookupTest(t, versions+1, func(i int) string { return numbered(i / versions) })
	lt.hub.limits.cost = 0 // a scan would cost less
	other := lt.hub.NewStream()
	defer other.Close()
	lt.stream.Watch(oneKey(0, 2))
	other.Watch(oneKey(1, 2))
	got := map[int64][]int64{}
	for lt.hub.Stats().Lagging > 0 {
		lt.catchUp()
		if most := lt.hub.opts.StreamBytes + lt.hub.limits.bytes; lt.stream.bytes > most {
			t.Fatalf("the stream holds %d bytes, want at most %d", lt.stream.bytes, most)
		}
		if lt.hub.Stats().Lagging > 1 {
			t.Fatal("a full stream holds up another one")
		}
		if want := (work{values: len(lt.read(lt.stream, got)[0]) + 1}); lt.log.work != want {
			t.Fatalf("read %+v, want %+v", lt.log.work, want)
		}
	}
	lt.do(lt.store, &pb.PutRequest{Key: []byte(numbered(0)), Value: fmt.Append(nil, versions+3)})
	revs := lt.read(lt.stream, got)[0]
	if len(revs) != versions+1 || revs[versions] != versions+3 {
		t.Fatalf("got %d events up to revision %d, want %d and a live one", len(revs), revs[len(revs)-1], versions)
	}
	for i, rev := range revs[:versions] {
		if rev != int64(i+2) {
			t.Fatalf("event %d has revision %d", i, rev)
		}
	}
}

// Another server compacts, and this one has not heard of it. The watchers below the compact revision are cancelled, whether or not
// their values are gone. The others get all their events.
func TestLookupAndForeignCompaction(t *testing.T) {
	for _, scrub := range []bool{false, true} {
		t.Run(fmt.Sprint("scrub ", scrub), func(t *testing.T) {
			lt := newLookupTest(t, 300, inTurn(100))
			other := lt.open(lt.mem.Open())
			lt.log.beforeValues = func() {
				lt.do(other, &pb.CompactionRequest{Revision: 103}, &mvcc.Barrier{})
				if !scrub {
					return
				}
				if n, err := other.Prune(t.Context(), func(context.Context) error { return nil }); n == 0 || err != nil {
					t.Fatalf("scrubbed %d entries, error %v", n, err)
				}
			}
			lt.stream.Watch(oneKey(0, 2))
			lt.stream.Watch(oneKey(1, 103))
			lt.catchUp()
			if got, want := fmt.Sprint(lt.read(lt.stream, map[int64][]int64{})), "map[0:[-103] 1:[103 203]]"; got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		})
	}
}

// A lookup fails if a value is gone without a compaction, or if the log has lost entries. It must neither skip events nor try for ever.
func TestLookupInDamagedLog(t *testing.T) {
	for want, damage := range map[error]func(*lookupTest) error{
		drivers.ErrScrubbed: func(lt *lookupTest) error { return lt.log.Scrub(t.Context(), []int64{101}) },
		drivers.ErrDiverged: func(lt *lookupTest) error { return lt.mem.Rewind(300) },
	} {
		lt := newLookupTest(t, 300, inTurn(100))
		lt.do(lt.store, put("a"))
		if err := damage(lt); err != nil {
			t.Fatal(err)
		}
		lt.stream.Watch(oneKey(0, 2))
		if err := lt.hub.catchUp(t.Context(), lt.hub.pick()); !errors.Is(err, want) || lt.hub.Pending() > 0 {
			t.Errorf("got error %v and %d events, want %v and none", err, lt.hub.Pending(), want)
		}
	}
}

// Readers see a commit before the hub does. If that commit takes a right away, a catch-up must not send the events that follow.
func TestCatchUpAheadOfRestrict(t *testing.T) {
	for _, path := range []string{"scan", "lookup"} {
		t.Run(path, func(t *testing.T) {
			lt := newLookupTest(t, 300, inTurn(100))
			lt.do(lt.store, &pb.AuthUserAddRequest{Name: "u"}, &pb.AuthRoleAddRequest{Name: "r"}, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"})
			// This hub hears of no commit.
			lt.hub = NewHub(Options{})
			if lt.hub.Attach(lt.store); path == "scan" {
				lt.hub.past = nil
			}
			s := lt.hub.NewStream()
			defer s.Close()
			r := oneKey(0, 2)
			r.Guard = hasRole{}
			s.Watch(r)
			lt.do(lt.store, &pb.AuthRoleDeleteRequest{Role: "r"}, &pb.PutRequest{Key: []byte(numbered(0)), Value: []byte("302")})
			lt.catchUp()
			if got, want := lt.read(s, map[int64][]int64{})[0], []int64{2, 102, 202}; !slices.Equal(got, want) {
				t.Errorf("got revisions %v, want %v", got, want)
			}
		})
	}
}

// A watcher that loses its right during a lookup ends without catching up.
func TestRestrictDuringLookup(t *testing.T) {
	lt := newLookupTest(t, 300, inTurn(100))
	lt.do(lt.store, &pb.AuthUserAddRequest{Name: "u"}, &pb.AuthRoleAddRequest{Name: "r"}, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"})
	r := oneKey(0, 2)
	r.Guard = hasRole{}
	lt.stream.Watch(r)
	lt.log.beforeValues = func() { lt.do(lt.store, &pb.AuthRoleDeleteRequest{Role: "r"}) }
	lt.catchUp()
	if got := next(t, lt.stream); len(got) != 2 || got[1].Reason != errGuard.Error() {
		t.Errorf("got %+v, want the creation and the refusal", got)
	}
}

// A lookup reads no more than one part for a stream that this part fills.
func TestPartEndsAtItsLimit(t *testing.T) {
	const eventBytes = len("0000") + len("2")
	for _, limits := range []lookupLimits{{keys: 1, events: 3, bytes: 1000}, {keys: 1, events: 1000, bytes: 3 * eventBytes}} {
		lt := newLookupTest(t, 8, inTurn(1))
		lt.hub.limits, lt.hub.opts.StreamBytes, lt.log.work = limits, 1, work{}
		lt.stream.Watch(oneKey(0, 2))
		if lt.catchUp(); lt.log.work != (work{values: 3}) {
			t.Errorf("with the limits %+v: read %+v, want 3 values", limits, lt.log.work)
		}
	}
}

func TestScanEndsWhenAllStreamsAreFull(t *testing.T) {
	const puts = 4000
	lt := newLookupTest(t, puts, inTurn(1))
	lt.hub.opts.StreamBytes, lt.log.work = 1, work{}
	lt.stream.Watch(oneKey(0, 2))
	if lt.catchUp(); lt.log.entries == 0 || lt.log.entries >= puts {
		t.Errorf("scanned %d of %d entries, want only the first ones", lt.log.entries, puts)
	}
}
