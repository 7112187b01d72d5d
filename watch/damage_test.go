package watch

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A cancellation over a damaged previous value replaces a later one, and no progress response passes the dropped events.
func TestDamagedPrevHidesNothing(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything, PrevKV: true})
	next(t, s)
	store.do(t, h, put("a"), put("a"), put("b"))
	s.RequestProgress()
	got := next(t, s)
	if len(got) != 2 || len(got[0].Events) != 3 {
		t.Fatalf("got %+v, want three events and a progress response", got)
	}
	s.compacted(got[0].w, 4)
	got, ok := s.Damaged(&got[0], got[1:], aboutPrev(got[0].Events[1], drivers.ErrCorrupt))
	if !ok || len(got) != 2 || len(got[0].Events) != 1 || got[0].Revision != 2 ||
		!got[1].Canceled || got[1].Revision != 2 || !strings.Contains(got[1].Reason, `"a" at revision 2`) {
		t.Fatalf("got %+v, want revision 2 and a cancellation", got)
	}
	store.do(t, h, put("c"))
	if rest, err := s.poll(); len(rest) != 0 || err != nil {
		t.Errorf("got %+v, %v after the cancellation", rest, err)
	}
}

// If the first event of a response has a damaged previous value, the client gets only the cancellation.
func TestDamagedPrevOfFirstEvent(t *testing.T) {
	store, h := newScriptedHub(Options{})
	store.do(t, h, put("a"))
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything, PrevKV: true})
	store.do(t, h, put("a"), put("b"))
	r := next(t, s)[1]
	store.err = drivers.ErrCorrupt
	_, err := s.Encode(t.Context(), &r)
	assert.Equal(t, errors.Is(err, drivers.ErrCorrupt), true)
	if got, ok := s.Damaged(&r, nil, err); !ok || summary(got) != "0: cancelled" || got[0].Revision != 2 {
		t.Errorf("got %+v, want a cancellation at revision 2", got)
	}
}

// damagedScan returns a test whose watchers all need a scan. The value of key 0 at revision 102 is damaged.
func damagedScan(t *testing.T) *lookupTest {
	lt := newLookupTest(t, 300, inTurn(100))
	lt.hub.limits.keys = 0
	lt.mem.Damage(101, memory.BadValue)
	return lt
}

// A damaged value stops a scan, but cancels only the watcher that needs the value.
func TestCatchUpPassesDamage(t *testing.T) {
	lt := damagedScan(t)
	lt.stream.Watch(oneKey(0, 2))
	lt.stream.Watch(oneKey(1, 2))
	next(t, lt.stream)
	lt.catchUp()
	got := next(t, lt.stream)
	slices.SortStableFunc(got, func(a, b Response) int { return cmp.Compare(a.ID, b.ID) })
	assert.Equal(t, summary(got), "0: events 2, 0: cancelled, 1: events 3 103 203")
}

// The catch-up fails if a value beyond the damage is gone without a compaction. It must not try for ever.
func TestCatchUpFailsBeyondDamage(t *testing.T) {
	lt := damagedScan(t)
	assert.OK(t, lt.log.Scrub(t.Context(), []int64{202}))
	lt.stream.Watch(oneKey(1, 2))
	if err := lt.hub.catchUp(t.Context(), lt.hub.pick()); !errors.Is(err, drivers.ErrScrubbed) {
		t.Errorf("got %v, want ErrScrubbed", err)
	}
}
