package watch

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// scriptedStore is a fake Source. If the field "during" is set, History calls that function and returns no events, as if the events had
// been scrubbed (deleted from the log after a compaction).
type scriptedStore struct {
	ix       *mvcc.Index
	log      []*mvcc.Event
	during   func()
	scrubbed bool
	err      error // fails the next call of History or Values
	reads    []int // the number of positions in each call of Values
}

func newScriptedHub(opts Options) (*scriptedStore, *Hub) {
	store := &scriptedStore{ix: mvcc.NewIndex()}
	h := NewHub(opts)
	h.Attach(store)
	return store, h
}

func (s *scriptedStore) Index() *mvcc.Index { return s.ix }

func (s *scriptedStore) History(_ context.Context, _ *mvcc.Index, from int64, fn func([]*mvcc.Event) bool) error {
	if err := s.takeError(); err != nil {
		return err
	}
	if s.during != nil {
		s.during()
		return nil
	}
	fn(slices.DeleteFunc(slices.Clone(s.log), func(e *mvcc.Event) bool { return e.Main < from }))
	return nil
}

func (s *scriptedStore) Values(_ context.Context, positions []int64) ([][]byte, error) {
	s.reads = append(s.reads, len(positions))
	if err := s.takeError(); err != nil {
		return nil, err
	}
	if s.scrubbed {
		return nil, drivers.ErrScrubbed
	}
	return slices.Repeat([][]byte{[]byte("v")}, len(positions)), nil
}

func (s *scriptedStore) takeError() error {
	err := s.err
	s.err = nil
	return err
}

// The method do applies requests to the store's index, and publishes their events.
func (s *scriptedStore) do(t *testing.T, h *Hub, requests ...any) {
	t.Helper()
	b, results := mvcc.Evaluate(s.ix, mvcc.Env{}, requests)
	for _, r := range results {
		if r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	end := s.ix.End
	end.Position += int64(len(b.Entries()))
	s.ix = b.Index(end)
	s.log = append(s.log, b.Events()...)
	if len(b.Events()) > 0 {
		h.Publish(s.ix, b.Events())
	}
}

func put(k string) any { return &pb.PutRequest{Key: []byte(k), Value: []byte("v")} }

// putCost is the size of the event of a put with a key of one byte.
var putCost = (&Event{Event: &mvcc.Event{Key: "a", Value: []byte("v")}}).cost()

func next(t *testing.T, s *Stream) []Response {
	t.Helper()
	got, err := s.Next(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return got
}

// summary describes responses in short: the watcher's id, and then what it is told.
func summary(responses []Response) string {
	var all []string
	for _, r := range responses {
		what := fmt.Sprint("progress ", r.Revision)
		switch {
		case r.Compact > 0:
			what = fmt.Sprint("compacted ", r.Compact)
		case r.Canceled:
			what = "cancelled"
		case r.Created:
			what = "created"
		case len(r.Events) > 0:
			what = "events"
			for _, e := range r.Events {
				what += fmt.Sprint(" ", e.Main)
			}
		}
		all = append(all, fmt.Sprint(r.ID, ": ", what))
	}
	return strings.Join(all, ", ")
}

// A watch that starts below the compact revision is cancelled, even if the hub still has the requested events in memory.
func TestWatchBelowCompact(t *testing.T) {
	store, h := newScriptedHub(Options{})
	store.do(t, h, put("a"), put("a"), put("a"), &pb.CompactionRequest{Revision: 3})
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything, Start: 2})
	for range h.pick() {
		t.Error("the watcher waits to be caught up")
	}
	got := next(t, s)
	if len(got) != 2 || !got[0].Created || !got[1].Canceled || got[1].Compact != 3 {
		t.Errorf("got %+v, want created, then compacted at 3", got)
	}
}

// A watcher is cancelled if its events are scrubbed while the hub reads the log. The hub must not skip those events silently.
func TestCompactedWhileReading(t *testing.T) {
	store, h := newScriptedHub(Options{RecentBytes: 1})
	store.do(t, h, put("a"), put("a"), put("a"))
	store.during = func() { store.do(t, h, &pb.CompactionRequest{Revision: 4}) }
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything, Start: 2})
	if err := h.catchUp(t.Context(), h.pick()); err != nil {
		t.Fatal(err)
	}
	got := next(t, s)
	if len(got) != 2 || !got[1].Canceled || got[1].Compact != 4 {
		t.Errorf("got %+v, want created, then compacted at 4", got)
	}
}

// A watch without a start revision must begin after all revisions that its client has already read. Here the client reads a commit
// that is not published yet, and then starts such a watch. The watch must not get that commit's events, and every response
// must have at least that commit's revision.
func TestWatchAfterRead(t *testing.T) {
	store, h := newScriptedHub(Options{})
	b, _ := mvcc.Evaluate(store.ix, mvcc.Env{}, []any{put("a")})
	store.ix = b.Index(store.ix.End)
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything})
	s.RequestProgress()
	for _, r := range next(t, s) {
		if r.Revision != 2 || r.ID == NoID {
			t.Errorf("got %+v, want only the creation, at revision 2", r)
		}
	}
	h.Publish(store.ix, b.Events())
	for _, r := range next(t, s) {
		if r.Revision != 2 || len(r.Events) > 0 {
			t.Errorf("got %+v, want revision 2 and no events", r)
		}
	}
}

// scrubbedPrevKV returns a stream and its responses. The first response has events whose previous values are gone from the log.
// The last response is a progress response.
func scrubbedPrevKV(t *testing.T, store *scriptedStore, h *Hub) (*Stream, []Response) {
	t.Helper()
	s := h.NewStream()
	t.Cleanup(s.Close)
	s.Watch(Request{ID: 1, Range: mvcc.NewRange([]byte("a"), nil), PrevKV: true, Progress: true})
	s.Watch(Request{ID: 2, Range: mvcc.NewRange([]byte("b"), nil), Progress: true})
	next(t, s)
	store.do(t, h, put("a"), put("a"), put("a"))
	s.Notify() // call twice, because the first call skips watchers that recently got events
	s.Notify()
	s.RequestProgress()
	got := next(t, s)
	store.do(t, h, &pb.CompactionRequest{Revision: 4})
	store.scrubbed = true
	_, err := got[0].Events[1].Encode(func() ([]byte, bool, error) { return s.PrevValue(t.Context(), got[0].Events[1]) })
	if len(got) < 3 || got[len(got)-1].ID != NoID || !IsScrubbed(err) {
		t.Fatalf("got error %v, responses %+v; want ErrScrubbed and at least 3 responses, with progress last", err, got)
	}
	return s, got
}

// If events cannot be sent, the client must not get a progress response at or above their revision.
// The watcher is cancelled first, and a new progress response follows.
func TestNoProgressPastUnsentEvents(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s, got := scrubbedPrevKV(t, store, h)
	if rest := s.Compacted(&got[0], got[1:]); len(rest) != 0 {
		t.Errorf("got remaining responses %+v, want none", rest)
	}
	got = next(t, s)
	if len(got) != 3 || !got[0].Canceled || got[0].Compact != 4 || got[1].ID != 2 || got[2].ID != NoID || got[2].Revision != 4 {
		t.Errorf("got %+v, want compacted at 4, progress of watcher 2, progress of the stream at 4", got)
	}
}

// Stream.Compacted must not end a new watcher that reuses the id of a cancelled one.
func TestCompactedAfterIDReuse(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s, got := scrubbedPrevKV(t, store, h)
	if err := s.Cancel(1); err != nil {
		t.Fatal(err)
	}
	s.Watch(Request{ID: 1, Range: mvcc.NewRange([]byte("a"), nil)})
	s.Compacted(&got[0], nil)
	store.do(t, h, put("a"))
	got = slices.DeleteFunc(next(t, s), func(r Response) bool { return r.ID != 1 })
	if len(got) != 3 || !got[0].Canceled || !got[1].Created || len(got[2].Events) != 1 || got[2].Events[0].Main != 5 {
		t.Errorf("got %+v, want cancelled, created, one event at revision 5", got)
	}
}

// A response with past events has the current revision in its header, whether the events come from memory or from the log. A response
// with new events has the revision of those events.
func TestHeaderRevisionOfPastEvents(t *testing.T) {
	for _, recent := range []int{1, 1 << 20} {
		store, h := newScriptedHub(Options{RecentBytes: recent})
		store.do(t, h, put("a"), put("b"), put("b"))
		s := h.NewStream()
		defer s.Close()
		s.Watch(Request{Range: mvcc.NewRange([]byte("a"), nil), Start: 2})
		for _, want := range []int64{4, 5} {
			for group := h.pick(); len(group) > 0; group = h.pick() {
				if err := h.catchUp(t.Context(), group); err != nil {
					t.Fatal(err)
				}
			}
			got := next(t, s)
			if last := got[len(got)-1]; len(last.Events) != 1 || last.Revision != want {
				t.Errorf("with %d bytes of recent events: %d events with the revision %d in their header, want %d", recent, len(last.Events), last.Revision, want)
			}
			store.do(t, h, put("a"), put("b"))
		}
	}
}

// Watchers with and without prev_kv share a stream. Each watcher gets its events, with prev_kv only if it asked for that.
func TestMixedPrevKV(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s := h.NewStream()
	defer s.Close()
	rng := mvcc.NewRange([]byte("a"), nil)
	s.Watch(Request{ID: 1, Range: rng, PrevKV: true})
	store.do(t, h, put("a"))
	s.Watch(Request{ID: 2, Range: rng})
	s.Watch(Request{ID: 3, Range: rng, Start: 3})
	s.Watch(Request{ID: 4, Range: rng, PrevKV: true})
	store.do(t, h, put("a"), put("a"))
	got := map[int64][]*mvccpb.Event{}
	for _, r := range next(t, s) {
		for _, e := range r.Events {
			prev := func() ([]byte, bool, error) { return s.PrevValue(t.Context(), e) }
			if !r.PrevKV {
				prev = nil
			}
			b, err := e.Encode(prev)
			var m pb.WatchResponse
			if err == nil {
				err = proto.Unmarshal(b, &m)
			}
			if err != nil {
				t.Fatal(err)
			}
			got[r.ID] = append(got[r.ID], m.Events...)
		}
	}
	for id, first := range map[int64]int64{1: 2, 2: 3, 3: 3, 4: 3} {
		var want []*mvccpb.Event
		for rev := first; rev <= 4; rev++ {
			kv := func(rev int64) *mvccpb.KeyValue {
				return &mvccpb.KeyValue{Key: []byte("a"), Value: []byte("v"), CreateRevision: 2, ModRevision: rev, Version: rev - 1}
			}
			e := &mvccpb.Event{Kv: kv(rev)}
			if rev > 2 && (id == 1 || id == 4) {
				e.PrevKv = kv(rev - 1)
			}
			want = append(want, e)
		}
		if !slices.EqualFunc(got[id], want, func(a, b *mvccpb.Event) bool { return proto.Equal(a, b) }) {
			t.Errorf("watcher %d: got %v, want %v", id, got[id], want)
		}
	}
}

// As in etcd, a progress request is ignored if a watcher starts in the future.
func TestNoProgressBeforeStartRevision(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{ID: 1, Range: mvcc.Everything, Start: 3})
	s.RequestProgress()
	if got := next(t, s); len(got) != 1 || !got[0].Created {
		t.Errorf("got %+v, want only the creation", got)
	}
	store.do(t, h, put("a"), put("b"))
	if got := next(t, s); len(got) != 1 || len(got[0].Events) != 1 {
		t.Errorf("got %+v, want only one event", got)
	}
}

// Events count as pending until Next returns them.
func TestPending(t *testing.T) {
	store, h := newScriptedHub(Options{})
	var streams []*Stream
	for range 2 {
		s := h.NewStream()
		defer s.Close()
		s.Watch(Request{Range: mvcc.Everything})
		next(t, s)
		streams = append(streams, s)
	}
	store.do(t, h, put("a"), put("b"), put("c"))
	for _, want := range []int{6, 3, 0} {
		if got := h.Pending(); got != want {
			t.Errorf("%d events are pending, want %d", got, want)
		}
		if want > 0 {
			next(t, streams[0])
			streams = streams[1:]
		}
	}
}

// A long catch-up of many watchers does not block commits, whether the events come from memory or from the log.
func TestCatchUpYieldsToCommits(t *testing.T) {
	const events, watchers = 2000, 500
	for name, recent := range map[string]int{"recent events": 1 << 20, "history": 1} {
		t.Run(name, func(t *testing.T) {
			store, h := newScriptedHub(Options{RecentBytes: recent})
			for range events {
				store.do(t, h, put("a"))
			}
			s := h.NewStream()
			defer s.Close()
			for range watchers {
				s.Watch(Request{Range: mvcc.Everything, Start: 2, NoPut: true})
			}
			s.Watch(Request{Range: mvcc.Everything, Start: 2}) // so the others must look at every event too
			if group := h.pick(); len(group) > 0 {
				if err := h.catchUp(t.Context(), group); err != nil {
					t.Fatal(err)
				}
				h.pick()
			}
			if got, want := h.Stats().Lagging, 0; got != want {
				t.Errorf("%d watchers lag behind, want %d", got, want)
			}
			if want := events * watchers / scanBudget; h.pauses < want-1 || h.pauses > want+1 {
				t.Errorf("commits had a turn %d times, want %d", h.pauses, want)
			}
		})
	}
}

// Pending events are split into responses by size, but only between revisions.
func TestResponses(t *testing.T) {
	events := func(sizes ...int) (all []*Event) {
		for i, size := range sizes {
			e := &Event{Event: new(mvcc.Event)}
			e.Value = make([]byte, size)
			e.Main = int64(i/2 + 2) // two events per revision
			all = append(all, e)
		}
		return all
	}
	const big = responseBytes + 1
	for _, c := range []struct {
		due  []*Event
		want int
	}{
		{events(1), 1},
		{events(1, 1, 1, 1), 4},
		{events(big, 1, 1, 1), 2},
		{events(1, big, 1, 1), 2},
		{events(1, 1, big, big), 4},
		{events(big, big), 2},
	} {
		if got, _ := responseEvents(c.due, false); got != c.want {
			t.Errorf("of %d events the first response has %d, want %d", len(c.due), got, c.want)
		}
	}
}

func TestNoEventsAfterGap(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything, PrevKV: true})
	next(t, s)
	store.do(t, h, put("a"), &pb.PutRequest{Key: []byte("a"), Value: make([]byte, responseBytes)}, put("b"))
	got := next(t, s)
	store.do(t, h, &pb.CompactionRequest{Revision: 4})
	store.scrubbed = true
	if _, err := s.Encode(t.Context(), &got[0]); !IsScrubbed(err) {
		t.Fatal(err)
	}
	for _, r := range s.Compacted(&got[0], got[1:]) {
		if _, err := s.Encode(t.Context(), &r); err == nil && len(r.Events) > 0 {
			t.Errorf("revision %d is sent, although 2 and 3 were skipped", r.Events[0].Main)
		}
	}
}

// A watcher catches up without the log if its events fit into Options.RecentBytes.
func TestRecentEventsSpareTheLog(t *testing.T) {
	for limit, scans := range map[int]int{2 * putCost: 0, 2*putCost - 1: 1, -1: 1} {
		store, h := newScriptedHub(Options{RecentBytes: limit})
		store.do(t, h, put("a"), put("b"), put("c"))
		s := h.NewStream()
		defer s.Close()
		s.Watch(Request{Range: mvcc.Everything, Start: 3})
		if got := len(h.pick()); got != scans {
			t.Errorf("with %d bytes of recent events, %d watchers need the log, want %d", limit, got, scans)
		}
	}
}

// If the log cannot be read, a catch-up fails its streams, so that the clients can resume elsewhere. Other streams go on.
func TestUnreadableLogFailsLaggingStreams(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		store, h := newScriptedHub(Options{RecentBytes: 1, Logger: slog.New(slog.DiscardHandler)})
		store.do(t, h, put("a"))
		store.err = drivers.ErrCorrupt
		lagging, synced := h.NewStream(), h.NewStream()
		lagging.Watch(Request{Range: mvcc.Everything, Start: 2})
		synced.Watch(Request{Range: mvcc.Everything})
		go h.Run(t.Context())
		synctest.Wait()
		if got, err := lagging.Next(t.Context()); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("got %q and the error %v, want ErrCorrupt", summary(got), err)
		}
		store.do(t, h, put("a"))
		assert.Equal(t, summary(next(t, synced)), "0: created, 0: events 3")
	})
}

// A raise of the revision cancels even a synced watcher. A later watcher gets its events straight from Publish.
func TestRaiseCancelsOnlyEarlierWatchers(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{ID: 1, Range: mvcc.Everything})
	store.do(t, h, &mvcc.Bump{By: 99})
	h.Publish(store.ix, nil)
	h.pick()
	s.Watch(Request{ID: 2, Range: mvcc.Everything})
	store.do(t, h, put("a"))
	assert.Equal(t, summary(next(t, s)), "1: created, 1: compacted 100, 2: created, 2: events 101")
}

// A progress notification that was taken back is sent again only if its watcher still exists. It does not pass to a new one with that id.
func TestNoProgressForCancelledWatcher(t *testing.T) {
	for reused, want := range map[bool]string{
		false: "2: cancelled, 1: compacted 4",
		true:  "2: cancelled, 2: created, 1: compacted 4, -1: progress 4",
	} {
		store, h := newScriptedHub(Options{})
		s, got := scrubbedPrevKV(t, store, h)
		assert.OK(t, s.Cancel(2))
		if reused {
			s.Watch(Request{ID: 2, Range: mvcc.Everything})
		}
		s.Compacted(&got[0], got[1:])
		assert.Equal(t, summary(next(t, s)), want)
	}
}

func TestClosedStreamTakesNoWatcher(t *testing.T) {
	_, h := newScriptedHub(Options{})
	s := h.NewStream()
	s.Close()
	s.Watch(Request{Range: mvcc.Everything})
	assert.Equal(t, h.Stats(), Stats{})
}

// Previous values are prefetched in batches, unless they are empty, large or alone. An event that is already encoded needs no read.
func TestPreviousValuesArePrefetched(t *testing.T) {
	for _, c := range []struct {
		values, size int
		batches      []int
	}{
		{1, 1, nil},
		{2, 0, nil},
		{2, 1, []int{2}},
		{2, prefetchSize, []int{2}},
		{2, prefetchSize + 1, nil},
		{prefetchBatch + 2, 1, []int{prefetchBatch, 2}},
	} {
		store, h := newScriptedHub(Options{})
		write := &pb.PutRequest{Key: []byte("a"), Value: make([]byte, c.size)}
		store.do(t, h, write)
		s := h.NewStream()
		defer s.Close()
		s.Watch(Request{Range: mvcc.Everything, PrevKV: true})
		store.do(t, h, slices.Repeat([]any{write}, c.values)...)
		r := next(t, s)[1]
		for range 2 {
			_, err := s.Encode(t.Context(), &r)
			assert.OK(t, err)
		}
		// PrevValue reads each value that is not empty once more, from the store's cache.
		batches := slices.DeleteFunc(slices.Clone(store.reads), func(n int) bool { return n == 1 })
		if single := len(store.reads) - len(batches); !slices.Equal(batches, c.batches) || single != c.values*min(c.size, 1) {
			t.Errorf("%d values of %d bytes: read the batches %v and %d single values, want %v", c.values, c.size, batches, single, c.batches)
		}
	}
}
