package ship

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

const day = 24 * time.Hour

// The clock jumps ahead, objects get its time, and the server restarts. To the next server, a sleep of the stopped one is the same.
func TestJumpBeforeARestartRemovesNothing(t *testing.T) {
	for name, jumps := range map[string][]time.Duration{
		"400 days": {400 * day}, "a little more than the retention": {31 * day}, "three times": {400 * day, 50 * day, 400 * day},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.opts.KeepFor, w.opts.Interval = 30*day, 5*time.Minute
				s := w.start(true)
				s.churn(10, 13*time.Hour)
				for _, jump := range jumps {
					s.stop()
					synctest.Sleep(jump)
					for range 3 {
						s.stop()
						s = w.start(true)
						s.churn(2, 10*time.Minute)
					}
				}
				w.hasAll(1)
			})
		})
	}
}

// A device boots with a wrong clock each time, and is then set right.
func TestClockThatIsWrongAtEachStartRemovesNothing(t *testing.T) {
	for _, wrong := range []time.Duration{400 * day, -400 * day} {
		inWorld(t, func(t *testing.T, w *world) {
			w.opts.KeepFor, w.opts.Interval = 3*day, time.Minute
			for range 12 {
				w.skew.Store(int64(wrong))
				s := w.start(true)
				s.churn(2, 10*time.Minute)
				w.skew.Store(0)
				s.churn(2, 10*time.Minute)
				s.stop()
			}
			w.hasAll(1)
		})
	}
}

// A server that never runs for as long as its retention still removes old moments.
func TestShortRunsExpire(t *testing.T) {
	for _, c := range []struct{ pause, most time.Duration }{{time.Hour, 4 * day}, {7 * day, 80 * day}} {
		inWorld(t, func(t *testing.T, w *world) {
			w.opts.KeepFor, w.opts.Interval = 2*day, 5*time.Minute
			for range 30 {
				synctest.Sleep(c.pause)
				s := w.start(true)
				s.churn(2, 2*time.Hour)
				s.stop()
			}
			first := w.place.store(t).Timelines[0].Spans[0].First
			if age := time.Since(first.Time); age < w.opts.KeepFor || age > c.most {
				t.Errorf("with pauses of %v, the oldest moment is %v old", c.pause, age)
			}
		})
	}
}

// The clock was wrong for one write, and is right again. A time after later writes is their moment, or a question.
func TestTimeAfterTheClockIsRightAgain(t *testing.T) {
	for _, c := range []struct {
		name        string
		jump, pause time.Duration // pause is between the last write and the wanted time
		stays, asks bool
	}{
		{name: "400 days ahead", jump: 400 * day, pause: time.Second},
		{name: "400 days ahead, and a later time", jump: 400 * day, pause: time.Hour},
		{name: "400 days behind", jump: -400 * day, pause: time.Second},
		{name: "7 s ahead", jump: 7 * time.Second, pause: time.Second, asks: true},
		{name: "an hour ahead", jump: time.Hour, pause: time.Second, asks: true},
		{name: "400 days ahead, and a much later time", jump: 400 * day, pause: 3 * day, asks: true},
		{name: "still ahead", jump: 400 * day, pause: time.Second, stays: true, asks: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				s := w.start(true)
				s.churn(3, time.Second)
				w.skew.Store(int64(c.jump))
				if s.churn(1, 2*time.Second); !c.stays {
					w.skew.Store(0)
				}
				s.churn(50, 10*time.Millisecond)
				s.stop()
				synctest.Sleep(c.pause)
				m := archive.Moment{Time: time.Now()}
				if !c.asks {
					w.has(m, w.rev)
				} else if _, err := w.open(m); !errors.As(err, new(*archive.NotWholeError)) {
					t.Errorf("got %v, want a question", err)
				}
			})
		})
	}
}

// The real time of a write is unknown while the clock is ahead.
func TestTimeDuringAJumpIsAQuestion(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(3, time.Second)
		w.skew.Store(int64(time.Hour))
		s.churn(3, time.Minute)
		during := time.Now().Add(-time.Second)
		w.skew.Store(0)
		s.churn(3, time.Minute)
		s.stop()
		synctest.Sleep(day)
		if _, err := w.open(archive.Moment{Time: during}); !errors.As(err, new(*archive.NotWholeError)) {
			t.Errorf("got %v, want a question", err)
		}
	})
}

// An older timeline ends with a jump. A time after the writes of the newer one must not fall into that jump.
func TestJumpInAnOlderTimeline(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(3, time.Second)
		w.skew.Store(int64(400 * day))
		s.churn(1, time.Minute)
		s.stop()
		restored := w.restored("")
		restored.start(true).churn(5, time.Minute)
		restored.has(archive.Moment{Time: time.Now()}, restored.rev)
	})
}

// A leader with a clock that is far behind has dated all recent moments. Its predecessor leads again.
func TestOtherLeadersClockRemovesNothing(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = 4*time.Hour, time.Minute
		s := w.start(true)
		s.churn(3, 10*time.Minute)
		s.inCharge.Store(false)
		synctest.Sleep(10 * time.Minute)

		w.skew.Store(int64(-100 * time.Hour))
		other := w.start(true)
		other.churn(12, 10*time.Minute)
		first := w.rev
		other.churn(18, 10*time.Minute)
		other.stop()

		w.skew.Store(0)
		s.inCharge.Store(true)
		s.churn(3, 10*time.Minute)
		w.hasAll(first)
	})
}

// A store is restored on a machine whose clock is far behind, and is set right later. The older timeline has times from between, but
// those say nothing about the age of the new one.
func TestOlderTimelineProvesNoAge(t *testing.T) {
	for name, goOn := range map[string]func(*world) *server{
		"the clock is set": func(w *world) *server {
			w.skew.Store(0)
			return w.start(true)
		},
		"the clock is set before a restore": func(w *world) *server {
			w.skew.Store(0)
			return w.restored("").start(true)
		},
		"the clock is set after a restore": func(w *world) *server {
			next := w.restored("")
			next.skew.Store(w.skew.Load())
			s := next.start(true)
			s.churn(1, 10*time.Minute)
			next.skew.Store(0)
			return s
		},
		"a server with a shorter retention follows": func(w *world) *server {
			next := w.restored("")
			next.opts.KeepFor = 30 * time.Minute
			next.skew.Store(w.skew.Load())
			s := next.start(true)
			s.churn(1, 5*time.Minute)
			next.skew.Store(0)
			s.churn(2, 10*time.Minute)
			return s
		},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.opts.KeepFor, w.opts.Interval = 4*time.Hour, time.Minute
				s := w.start(true)
				s.churn(30, 10*time.Minute)
				s.stop()

				behind := w.restored("")
				first := behind.rev
				behind.skew.Store(int64(-100 * time.Hour))
				s = behind.start(true)
				s.churn(16, 10*time.Minute)
				s.stop()

				goOn(behind).churn(4, 10*time.Minute)
				behind.has(archive.Moment{Timeline: "2", Revision: first}, first)
			})
		})
	}
}

// The clock of a running server goes back, and returns. What it has dated meanwhile is young, and expires later.
func TestClockThatGoesBackAndReturns(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = 4*time.Hour, time.Minute
		s := w.start(true)
		s.churn(1, 8*time.Hour+20*time.Minute)
		first := w.rev
		w.skew.Store(int64(-100 * time.Hour))
		s.churn(17, 10*time.Minute)
		w.skew.Store(0)
		s.churn(3, 10*time.Minute)
		w.hasAll(first)

		last := w.rev
		s.churn(24, 30*time.Minute)
		if oldest := w.place.store(t).Timelines[0].Spans[0].First; oldest.Revision < last {
			t.Errorf("after three retentions the backup still begins at %s", oldest)
		}
	})
}

// A board without a clock or a lasting disk restores its store at each boot. So each timeline begins in 1970, and is short.
func TestRestoresIn1970Expire(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = 4*time.Hour, time.Minute
		for range 16 {
			w.unsetClock()
			s := w.start(true)
			s.churn(1, 15*time.Minute)
			w.skew.Store(0)
			s.churn(3, 15*time.Minute)
			s.stop()
			w = w.restored("")
		}
		if n := len(w.place.store(t).Timelines); n > 8 {
			t.Errorf("%d timelines of an hour are left", n)
		}
	})
}

// unsetClock makes the wall clock begin in 1970.
func (w *world) unsetClock() { w.skew.Store(int64(time.Until(time.Unix(20, 0)))) }

// A write with an early date may have come after the wanted time.
func TestTimeAroundABootInThePast(t *testing.T) {
	for _, c := range []struct {
		name                string
		idle                time.Duration // before the wanted time
		writes, unset, asks bool          // writes is set if a write follows the wanted time before the boot
	}{
		{name: "1970", writes: true, unset: true},
		{name: "1970, after idle days", idle: 2 * day, writes: true, unset: true},
		{name: "1970, next to the time", unset: true, asks: true},
		{name: "behind, after idle days", idle: 2 * day, writes: true, asks: true},
		{name: "behind, next to the time", asks: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.opts.Interval = time.Minute
				s := w.start(true)
				s.churn(3, 2*time.Minute)
				synctest.Sleep(c.idle)
				m, want := archive.Moment{Time: time.Now()}, w.rev
				if synctest.Sleep(time.Second); c.writes {
					s.churn(1, 2*time.Minute)
				}
				s.stop()
				if w.skew.Store(int64(-30 * time.Minute)); c.unset {
					w.unsetClock()
				}
				s = w.start(true)
				s.churn(2, 2*time.Minute)
				w.skew.Store(0)
				s.churn(2, 2*time.Minute)
				if !c.asks {
					w.has(m, want)
				} else if _, err := w.open(m); !errors.As(err, new(*archive.NotWholeError)) {
					t.Errorf("got %v, want a question", err)
				}
			})
		})
	}
}

func TestBootsIn1970Expire(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = 8*time.Hour, time.Minute
		var revisions []int64 // one for each hour
		for range 24 {
			w.unsetClock()
			s := w.start(true)
			s.churn(1, 15*time.Minute)
			w.skew.Store(0)
			s.churn(3, 15*time.Minute)
			s.stop()
			revisions = append(revisions, w.rev)
		}
		w.hasAll(revisions[15])
		if span := w.place.store(t).Timelines[0].Spans[0]; span.First.Revision < revisions[7] || len(span.Bases) > 5 {
			t.Errorf("the backup begins at %s, and has %d bases", span.First, len(span.Bases))
		}
	})
}
