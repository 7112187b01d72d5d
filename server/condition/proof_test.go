package condition

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

func quietList() *List { return NewList(slog.New(slog.DiscardHandler)) }

func wantState(t *testing.T, l *List, effort Effort, want State) {
	t.Helper()
	if got := l.Ask(t.Context(), Question{effort, 3 * time.Second}).Despite(l.All())[Restore]; got.State != want {
		t.Errorf("got %+v, want %s", got, want)
	}
}

func TestPromiseNeedsAllEvidence(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := quietList()
		wantState(t, l, Full, NotKnown)
		l.Prove(t.Context(), Restore, "a", Always(Kept, ""))
		l.Prove(t.Context(), Restore, "b", Always("", ""))
		l.Set(Condition{Name: DiskLow})
		wantState(t, l, Full, Kept)
		l.Set(Condition{Name: BuriedWrites})
		wantState(t, l, Full, Broken)
		l.Clear(BuriedWrites)
		recent := l.Latest()[Restore].State
		time.Sleep(staleAfter)
		if stale := l.Latest()[Restore].State; recent != Kept || stale != NotKnown {
			t.Errorf("the metric has %s, and later %s", recent, stale)
		}
		l.Prove(t.Context(), Restore, "c", func(context.Context, Effort) Evidence {
			<-t.Context().Done() // like a share that hangs, it ignores its own context
			return KeptUnless()
		})
		wantState(t, l, Full, NotKnown)
		wantState(t, l, Full, NotKnown)
	})
}

// A run that began before a question does not answer it. The questions that wait share the next run.
func TestEvidenceIsFresh(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l := quietList()
		var runs atomic.Int32
		l.Prove(t.Context(), Restore, "a", func(context.Context, Effort) Evidence {
			defer time.Sleep(time.Second)
			if runs.Add(1) == 1 {
				return KeptUnless()
			}
			return KeptUnless(Condition{Name: BackupLost})
		})
		var asking sync.WaitGroup
		asking.Go(func() { wantState(t, l, Full, Kept) })
		time.Sleep(time.Millisecond)
		for range 5 {
			asking.Go(func() { wantState(t, l, Full, Broken) })
		}
		if asking.Wait(); runs.Load() != 2 {
			t.Errorf("%d runs, want 2", runs.Load())
		}
	})
}

func TestLightRunEndsNoCondition(t *testing.T) { simtime.Test(t, lightRunEndsNoCondition) }

func lightRunEndsNoCondition(t *testing.T) {
	l, state := quietList(), Broken
	var efforts []Effort
	l.Prove(t.Context(), Restore, "a", func(_ context.Context, effort Effort) Evidence {
		efforts = append(efforts, effort)
		return Evidence{State: state}
	})
	wantState(t, l, Full, Broken)
	for _, state = range []State{NotKnown, Kept, Kept} {
		wantState(t, l, Light, state)
	}
	if want := []Effort{Full, Full, Full, Light}; !slices.Equal(efforts, want) {
		t.Errorf("the efforts are %v, want %v", efforts, want)
	}
	state = Broken
	efforts = nil
	for range 120 {
		wantState(t, l, Light, Broken)
		time.Sleep(30 * time.Second)
	}
	if len(efforts) < 6 || len(efforts) > 12 {
		t.Errorf("a broken backup was examined %d times in an hour", len(efforts))
	}
	state = Kept
	wantState(t, l, Full, Kept)
}

func TestConditionOfTwoParts(t *testing.T) {
	l := quietList()
	a, b := l.NewPart(), l.NewPart()
	a.Report(Condition{Name: DiskLow, Text: "a"})
	b.Report(Condition{Name: DiskLow, Text: "b"})
	first := l.All()[0]
	a.Report()
	if all := l.All(); first.Text != "a" || len(all) != 1 || all[0].Text != "b" || !all[0].Since.Equal(first.Since) {
		t.Errorf("got %+v, and then %+v", first, all)
	}
	if b.Report(); l.Holds(DiskLow) {
		t.Error("the condition outlasts its reports")
	}
}
