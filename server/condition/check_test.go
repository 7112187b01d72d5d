package condition

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestWatch(t *testing.T) {
	l := NewList(slog.New(slog.DiscardHandler))
	l.Set(Condition{Name: BuriedWrites})
	name := DiskLow
	stop := l.Watch(t.Context(), func(context.Context) []Condition { return []Condition{{Name: name}} })
	for _, name = range []Name{DiskLow, DiskFull} {
		if l.Refresh(t.Context()); !l.Holds(name) || len(l.All()) != 2 {
			t.Errorf("got %v, want %s and the other part's condition", l.All(), name)
		}
	}
	stop()
	if l.Refresh(t.Context()); len(l.All()) != 1 || !l.Holds(BuriedWrites) {
		t.Errorf("got %v after the stop", l.All())
	}
}

// A check that hangs runs once, and holds up no other. Its late result counts unless it was stopped.
func TestWatchOfCheckThatHangs(t *testing.T) {
	for _, stopped := range []bool{false, true} {
		simtime.Test(t, func(t *testing.T) {
			l, answer := NewList(slog.New(slog.DiscardHandler)), make(chan struct{})
			var calls atomic.Int32
			stop := l.Watch(t.Context(), func(context.Context) []Condition {
				calls.Add(1)
				<-answer
				return []Condition{{Name: DiskLow}}
			})
			l.Watch(t.Context(), func(context.Context) []Condition { return []Condition{{Name: MemberAway}} })
			for range 3 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				l.Refresh(ctx)
				cancel()
			}
			if stopped {
				stop()
			}
			synctest.Wait()
			close(answer)
			synctest.Wait()
			if calls.Load() != 1 || !l.Holds(MemberAway) || l.Holds(DiskLow) == stopped {
				t.Errorf("stopped %v: %d calls, and the conditions %v", stopped, calls.Load(), l.All())
			}
		})
	}
}

func TestHangLastsUntilTheLastCheckEnds(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		l, first, second := NewList(slog.New(slog.DiscardHandler)), make(chan []Condition), make(chan []Condition)
		defer close(second)
		l.Watch(t.Context(), func(context.Context) []Condition { return <-first })
		stop := l.Watch(t.Context(), func(context.Context) []Condition { return <-second })
		want := func(holds bool) {
			t.Helper()
			if synctest.Wait(); l.Holds(CheckHangs) != holds {
				t.Errorf("the conditions are %v", l.All())
			}
		}
		go l.Refresh(t.Context())
		time.Sleep(hangsAfter - time.Second)
		want(false)
		time.Sleep(time.Second)
		want(true)
		close(first)
		want(true)
		stop()
		want(false)
	})
}
