package sqllog

import (
	"fmt"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestObserversInOrder: each update reaches all observers in order, before the next update and before the answer.
func TestObserversInOrder(t *testing.T) {
	var got, want []string
	named := func(name string) Observer { return func(u Update) { got = append(got, fmt.Sprint(name, u.Kind)) } }
	s := start(t, memory.NewDatabase(), func(o *Options) { o.Observers = []Observer{named("a"), named("b")} })
	s.must(put("k", "v"))
	for _, kind := range []UpdateKind{Appended, Committed, Applied} {
		want = append(want, fmt.Sprint("a", kind), fmt.Sprint("b", kind))
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// TestObserverSeesEveryEnd: a commit is reported even if it changes nothing but the end of the log.
func TestObserverSeesEveryEnd(t *testing.T) {
	mem := memory.NewDatabase()
	var ends []int64
	s := start(t, mem, on(Committed, func(u Update) {
		if ends = append(ends, u.Index.End.Position); u.Watchable {
			t.Error("a barrier concerns watchers")
		}
	}))
	s.must(&mvcc.Barrier{})
	foreign(t, mem, &mvcc.Barrier{})
	s.get("k")
	s.prune()
	if want := []int64{1, 2}; !slices.Equal(ends, want) {
		t.Errorf("got the ends %v, want %v", ends, want)
	}
}

func TestNotifyDoesNotAllocate(t *testing.T) {
	s := &Store{opts: Options{Observers: []Observer{func(Update) {}}}}
	s.opts.EnsureDefaults()
	if n := testing.AllocsPerRun(100, func() { s.notify(Update{Kind: Committed, Watchable: true}) }); n != 0 {
		t.Errorf("an update allocates %v times, want 0", n)
	}
}
