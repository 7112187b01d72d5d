package spans

import (
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

type list []Step

func (l *list) Record(s Step) { *l = append(*l, s) }

func TestUntracedAllocatesNothing(t *testing.T) {
	ctx := t.Context()
	if n := testing.AllocsPerRun(100, func() {
		timer := Start(ctx)
		timer.End(Wait)
		timer.EndIn(nil)
		if timer != (Timer{}) || RemoteOf(ctx) != (Remote{}) {
			t.Error("a context without a recorder has a timer or a span")
		}
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

func TestEachRequestGetsTheStepsOfItsBatch(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		zero := time.Now()
		at := func(s time.Duration) time.Time { return zero.Add(s * time.Second) }
		var got [2]list
		var timers [2]Timer
		for i := range timers {
			timers[i] = StartFor(&got[i])
			time.Sleep(time.Second)
		}
		b := NewBatch(2)
		commit := StartFor(b)
		time.Sleep(time.Second)
		commit.End(Commit)
		time.Sleep(time.Second)
		for i, timer := range timers {
			timer.EndIn(b)
			if want := (list{{Wait, at(time.Duration(i)), at(2), 0}, {Commit, at(2), at(3), 2}}); !slices.Equal(got[i], want) {
				t.Errorf("request %d: got %v, want %v", i, got[i], want)
			}
		}
	})
}

func TestReadsLeaveRoomForTheCommit(t *testing.T) {
	b := NewBatch(1000)
	for range 1000 {
		b.Record(Step{Name: ReadValues})
	}
	b.Record(Step{Name: Commit})
	if n := len(b.steps); n >= MaxSteps || b.steps[n-1].Name != Commit {
		t.Errorf("%d steps, the last is %s", n, b.steps[n-1].Name)
	}
}
