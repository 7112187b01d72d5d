package watch

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A cancellation over a damaged previous value replaces a later one, and no progress response passes the dropped events (WA6).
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
