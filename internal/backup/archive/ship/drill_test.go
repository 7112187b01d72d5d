package ship

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
)

// The restore of a drill names a timeline. That accepts a loss for the drill's store, and not for production.
func TestDrillLeavesBuriedWrites(t *testing.T) {
	for _, production := range []string{"runs", "is stopped", "has a gap afterwards"} {
		t.Run(production, func(t *testing.T) {
			inBothWorlds(t, func(t *testing.T, w *world) {
				w.opts.KeepFor, w.opts.Interval = time.Hour, 10*time.Second
				s := w.start(true)
				s.churn(3, time.Minute)
				old := w.clone()
				s.churn(9, time.Second)
				s.stop()
				s = old.start(true)
				if s.churn(10, 30*time.Minute); production == "is stopped" {
					s.stop()
				}
				drill := old.restored("2").start(true)
				synctest.Sleep(10 * time.Minute)
				if drill.stop(); production == "is stopped" {
					s = old.start(true)
				}
				if s.churn(2, 10*time.Minute); production == "has a gap afterwards" {
					w.place.away.Store(true)
					old.pressed.Store(true)
					for range 3 {
						s.churn(10, time.Minute)
						s.compact()
					}
					w.place.away.Store(false)
					synctest.Sleep(5 * time.Minute)
					w.reasons(archive.First, archive.Restored, archive.Diverged, archive.Gap)
				}
				s.churn(10, 30*time.Minute)
				w.has(archive.Moment{Timeline: "1"}, w.rev)
				s.reports(condition.BuriedWrites)
				w.accept()
				synctest.Sleep(5 * time.Minute)
				if s.reports(); len(w.place.store(t).Timelines) != 1 {
					t.Errorf("these are left: %s", archive.Describe(w.place.store(t).Timelines))
				}
			})
		})
	}
}

// A restore that stays in use gives the buried writes up. They expire with the timeline that it has replaced.
func TestRestoreEndsBuriedWrites(t *testing.T) {
	inBothWorlds(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = time.Hour, 10*time.Second
		s := w.start(true)
		old := w.clone()
		s.churn(3, time.Minute)
		s.stop()
		s = old.start(true)
		s.churn(10, 20*time.Minute)
		s.stop()
		s = old.restored("2").start(true)
		s.churn(10, 20*time.Minute)
		s.reports()
		w.reasons(archive.Restored)
	})
}

// A copy of production's data continues production's own timeline, with a shorter retention.
func TestCloneRemovesNothingOfProduction(t *testing.T) {
	slow.Test(t)
	for _, name := range []string{"nobody writes", "both write", "production keeps everything", "production lists rarely"} {
		t.Run(name, func(t *testing.T) {
			inBothWorlds(t, func(t *testing.T, w *world) {
				w.opts.KeepFor, w.opts.Interval = 7*day, 10*time.Second
				switch name {
				case "production keeps everything":
					w.opts.KeepFor = 0
				case "production lists rarely":
					w.opts.Interval = time.Minute
				}
				s := w.start(true)
				s.churn(4, 25*time.Hour+time.Second)
				clone := w.clone()
				clone.opts.KeepFor, clone.opts.Interval = time.Minute, 10*time.Second
				c := clone.start(true)
				if name == "both write" {
					s.put("production", "v")
					c.put("clone", "v")
					synctest.Sleep(time.Minute)
					c.churn(10, 10*time.Minute)
				}
				synctest.Sleep(time.Hour)
				for rev := int64(2); rev <= 5; rev++ {
					w.has(archive.Moment{Revision: rev}, rev)
				}
				if notes := w.place.store(t).Timelines[0].Notes; len(notes) > 2 {
					t.Errorf("the newest timeline has %d notes", len(notes))
				}
			})
		})
	}
}

// Nobody objects to a shorter retention, so it counts after a few listings. That holds also if the place has no room for its note.
func TestShorterRetentionCounts(t *testing.T) {
	slow.Test(t)
	for _, full := range []bool{false, true} {
		inBothWorlds(t, func(t *testing.T, w *world) {
			w.opts.Interval = 10 * time.Second
			s := w.start(true)
			s.churn(4, 25*time.Hour)
			s.churn(30, 5*time.Minute)
			if s.stop(); full {
				w.place.edit(func(all map[string][]byte) { w.place.room = len(all) })
			}
			w.opts.KeepFor = time.Hour
			w.start(true).churn(2, 10*time.Minute)
			line := w.place.store(t).Timelines[0]
			notes := slices.DeleteFunc(line.Notes, func(o *archive.Object) bool { return o.Reason != archive.Writer })
			if first := line.Spans[0].First.Revision; first < 3 || !full && len(notes) != 1 {
				t.Errorf("with a full place (%v), the backup begins at revision %d, and has %d notes", full, first, len(notes))
			}
			w.has(archive.Moment{}, w.rev)
		})
	}
}
