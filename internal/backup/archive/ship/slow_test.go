package ship

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestUploadsWaitForNoListing(t *testing.T) {
	for name, fault := range map[string]func(*place) *atomic.Bool{
		"no fault":      func(*place) *atomic.Bool { return new(atomic.Bool) },
		"a refusal":     func(p *place) *atomic.Bool { return &p.away },
		"a lost answer": func(p *place) *atomic.Bool { return &p.deaf },
	} {
		simtime.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.opts.Interval, w.place.listTime = 100*time.Millisecond, 2*time.Second
			s := w.start(true)
			s.churn(100, w.opts.Interval)
			for range 5 {
				fault(w.place).Store(true)
				s.churn(1, w.opts.Interval)
				fault(w.place).Store(false)
				s.churn(2, w.opts.Interval)
				if s.current().kept != s.data.Index().End {
					t.Errorf("%s: the backup lacks a write of the last interval", name)
				}
			}
			w.hasAll(w.rev - 15)
			w.reasons(archive.First)
		})
	}
}

func TestOwnPlaceKeepsNoHistory(t *testing.T) {
	for name, lead := range map[string]func(*world) *server{
		"from the start":           func(w *world) *server { return w.startElsewhere() },
		"the leader has no backup": func(w *world) *server { return w.start(false) },
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				w := newWorld(t)
				leader, follower := lead(w), w.start(false)
				leader.churn(60, time.Second)
				follower.reports(condition.BackupNotShared)
				if limit, _ := follower.Limit(); limit != follower.data.Index().End.Position-1 {
					t.Errorf("the follower keeps the log after position %d", limit)
				}
				leader.stop()
				leader = w.start(true)
				leader.churn(60, time.Second)
				follower.reports()

				w.place.away.Store(true) // an outage is no such case
				leader.churn(120, time.Second)
				w.place.away.Store(false)
				for range 60 {
					leader.churn(1, time.Second)
					follower.reports()
				}
			})
		})
	}
}

// A former leader cannot tell a place of its own from failing uploads. It keeps the log for its backup only while the store has room.
func TestFormerLeaderGivesUpHistoryForRoom(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		first := w.start(true)
		first.churn(3, time.Second)
		first.stop()
		end := w.place.store(t).Timelines[0].Head().End.Position
		leader, follower := w.startElsewhere(), w.start(false)
		leader.churn(60, time.Second)
		follower.reports(condition.BackupNotShared)
		if limit, firm := follower.Limit(); limit != end-1 || firm {
			t.Errorf("the limit is %d (firm: %t), want %d and not firm", limit, firm, end-1)
		}

		follower.compact()
		w.pressed.Store(true)
		follower.compact()
		w.pressed.Store(false)
		leader.churn(60, time.Second)
		if limit, _ := follower.Limit(); limit != follower.data.Index().End.Position-1 {
			t.Errorf("after the gap the follower keeps the log after position %d", limit)
		}
	})
}

// startElsewhere starts a server in charge, with a place of its own.
func (w *world) startElsewhere() *server {
	w.opts.Place = newPlace()
	defer func() { w.opts.Place = w.place }()
	return w.start(true)
}

// heldUploads is a way to a place on which uploads wait while held is set.
type heldUploads struct {
	*place
	held atomic.Bool
}

func (r *heldUploads) PutObject(ctx context.Context, name string, data []byte) error {
	for r.held.Load() {
		time.Sleep(time.Second)
	}
	return r.place.PutObject(ctx, name, data)
}

// Another server leads during one slow upload, and merges across its end. The first server must not go on from there.
func TestChangeOfLeaderDuringUpload(t *testing.T) {
	for _, writes := range []int{40, 50, 55} {
		inWorld(t, func(t *testing.T, w *world) {
			slow := &heldUploads{place: w.place}
			w.opts.Place = slow
			s := w.start(true)
			s.churn(1, time.Second)
			slow.held.Store(true)
			s.churn(1, time.Second)
			s.inCharge.Store(false)
			w.opts.Place = w.place
			other := w.start(true)
			other.churn(writes, time.Second)
			other.stop()
			s.inCharge.Store(true)
			slow.held.Store(false)
			s.churn(2, time.Second)
			s.stop()
			w.hasAll(1)
		})
	}
}

// unmounted is a way to a place that looks empty while lost is set.
type unmounted struct {
	*place
	lost atomic.Bool
}

func (u *unmounted) ScanObjects(ctx context.Context, prefix string, begin func() destination.Visitor) error {
	if u.lost.Load() {
		begin()
		return nil
	}
	return u.place.ScanObjects(ctx, prefix, begin)
}

// If the leader's uploads stop, a follower keeps the log, and goes on without a gap when it leads.
func TestSharedPlaceKeepsHistory(t *testing.T) {
	failures := map[string]error{"unmounted and damaged": drivers.ErrCorrupt, "unmounted and cut off": io.ErrUnexpectedEOF}
	for _, name := range []string{"running", "restarted", "unmounted", "unmounted and damaged", "unmounted and cut off"} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				slow, mount := &heldUploads{place: w.place}, &unmounted{place: w.place}
				defer slow.held.Store(false)
				w.opts.Place = slow
				leader := w.start(true)
				w.opts.Place = mount
				follower := w.start(false)
				leader.churn(30, time.Second)
				slow.held.Store(true)
				mount.lost.Store(strings.HasPrefix(name, "unmounted"))
				if err := failures[name]; err != nil {
					follower.unreadable.Store(&err)
				}
				if name == "restarted" {
					follower.stop()
					follower = w.start(false)
				}
				leader.churn(90, time.Second)
				follower.reports(condition.BackupNotShared)
				if safeAt := follower.current().safeAt; time.Since(safeAt) < 90*time.Second-roundOf(time.Second) {
					t.Errorf("the follower believes that the backup was complete %v ago", time.Since(safeAt))
				}
				follower.compact()
				mount.lost.Store(false)
				follower.unreadable.Store(nil)
				leader.inCharge.Store(false)
				follower.inCharge.Store(true)
				follower.churn(3, time.Second)
				w.reasons(archive.First)
				w.hasAll(1)
			})
		})
	}
}

// The notes of a timeline have its retention. They must stay until the objects that a listing has omitted are gone too.
func TestOmittedObjectsKeepTheirTimeline(t *testing.T) {
	if new(remover).removeBefore(t.Context(), &archive.Timeline{Omitted: 1}, 1<<62) {
		t.Error("the timeline counts as removed")
	}
}

// The values are too large to be read when the View is opened. So the reader must find them in the merged object.
func TestLargeValuesAreFollowedThroughAMerge(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s, value := w.start(true), make([]byte, 300<<10)
		for i := range 3 {
			_, _ = rand.Read(value)
			s.put(fmt.Sprint(i), string(value))
			synctest.Sleep(2 * time.Second)
		}
		s.stop()
		v, store := got(w.open(archive.Moment{})), w.place.store(t)
		var pieces []*archive.Piece
		for _, o := range store.Timelines[0].Logs {
			pieces = append(pieces, got(archive.ReadPieces(t.Context(), w.place, o))...)
			must(w.place.RemoveObject(t.Context(), o.Name()))
		}
		merged := archive.NewLog(store.ID, v.Timeline, 1, pieces)
		must(w.place.PutObject(t.Context(), merged.Name(), archive.Encode(merged, pieces)))
		w.shows(v, w.rev)
	})
}
