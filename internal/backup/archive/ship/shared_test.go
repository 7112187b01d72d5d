package ship

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// route is one server's way to a place that others reach directly.
type route struct {
	*place
	// listed is called when a listing has been made, and is on its way to the server.
	listed func() error
}

func (r route) ScanObjects(ctx context.Context, prefix string, begin func() destination.Visitor) error {
	if err := r.place.ScanObjects(ctx, prefix, begin); err != nil {
		return err
	}
	return r.listed()
}

// Two servers are in charge for a while when a paused one returns. What the other uploads and scrubs meanwhile is no gap.
func TestScrubOfAnotherServerIsNoGap(t *testing.T) {
	for name, listed := range map[string]func(over <-chan struct{}) error{
		"during a listing": func(over <-chan struct{}) error {
			<-over
			return nil
		},
		"between two failures": func(over <-chan struct{}) error {
			select {
			case <-over:
				return nil
			default:
				return errAway
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				other := w.start(true)
				other.churn(3, time.Second)
				over := make(chan struct{})
				w.opts.Place = route{w.place, func() error { return listed(over) }}
				s := w.start(true)
				s.update(func(st *state) { st.kept = other.current().kept }) // as if it had been in charge before
				synctest.Sleep(10 * time.Second)
				other.churn(20, time.Second)
				other.compact()
				if mark := w.log.Bounds().Scrubbed; mark <= s.current().kept.Position {
					t.Errorf("the test did too little: scrubbed up to %d", mark)
				}
				synctest.Sleep(time.Minute)
				close(over)
				other.inCharge.Store(false)
				s.churn(3, 10*time.Second)
				if gaps := s.current().gaps; gaps != 0 {
					t.Errorf("the server counts %d gaps", gaps)
				}
				w.reasons(archive.First)
				w.hasAll(1)
			})
		})
	}
}

// slowReads is a way to a place on which reads of log objects wait until over is closed.
type slowReads struct {
	*place
	over    chan struct{}
	waiting atomic.Bool
}

func (r *slowReads) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if strings.Contains(name, "/log-") {
		r.waiting.Store(true)
		<-r.over
	}
	return r.place.ReadObject(ctx, name, offset, length)
}

// A server is paused in a merge. Another one merges the same objects meanwhile, and removes them. No object is lost.
func TestMergeOfAnotherServerLeadsToNoBase(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		slow := &slowReads{place: w.place, over: make(chan struct{})}
		w.opts.Place = slow
		s := w.start(true)
		for !slow.waiting.Load() {
			s.churn(1, time.Second)
		}
		s.inCharge.Store(false)
		w.opts.Place = w.place
		other := w.start(true)
		other.churn(60, time.Second)
		other.inCharge.Store(false)
		s.inCharge.Store(true)
		close(slow.over)
		s.churn(60, time.Second)
		if s.current().failures == 0 {
			t.Error("the test did too little: the merge has found its objects")
		}
		if bases := len(w.place.store(t).Timelines[0].Bases); bases != 1 {
			t.Errorf("the backup has %d bases, want only the first", bases)
		}
		w.hasAll(1)
	})
}

// lateFailure is a way to a place on which the first read of a merged object waits until over is closed, and then fails.
type lateFailure struct {
	*place
	over   chan struct{}
	struck atomic.Bool
}

func (r *lateFailure) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	words := strings.Split(name, "-")
	if merges := words[len(words)-2]; strings.Contains(name, "/log-") && merges != "0" && !r.struck.Swap(true) {
		<-r.over
		return nil, errAway
	}
	return r.place.ReadObject(ctx, name, offset, length)
}

// A server is paused before it has read a merged object back. Another one proves the object meanwhile, and removes its sources.
func TestFailedReadKeepsAMergedObject(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		late := &lateFailure{place: w.place, over: make(chan struct{})}
		w.opts.Place = late
		s := w.start(true)
		for !late.struck.Load() {
			s.churn(1, 5*time.Second)
		}
		s.inCharge.Store(false)
		w.opts.Place = w.place
		other := w.start(true)
		other.churn(6, 10*time.Second)
		other.compact()
		close(late.over)
		other.churn(3, time.Minute)
		w.reasons(archive.First)
		w.hasAll(1)
	})
}

type cutOffStore struct {
	Engine
	over <-chan struct{}
}

func (s cutOffStore) Linearizable(ctx context.Context) (*mvcc.Index, error) {
	<-s.over
	return s.Engine.Linearizable(ctx)
}

// A leader lists an empty place, and is cut off. Its read succeeds when it is a follower, and its successor has begun the backup.
func TestDeposedLeaderBeginsNoTimeline(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		next := w.start(false)
		w.cutOff = make(chan struct{})
		deposed := w.start(true)
		deposed.inCharge.Store(false)
		next.inCharge.Store(true)
		next.churn(3, time.Second)
		close(w.cutOff)
		next.churn(3, 10*time.Second)
		w.reasons(archive.First)
		deposed.reports()
		next.reports()
	})
}

// unreadMerges is a way to a place on which no merged object can be read.
type unreadMerges struct {
	*place
	refused, removed atomic.Int64
}

func isLog(name string) bool { return strings.Contains(name, "/log-") }

func isMerged(name string) bool {
	words := strings.Split(name, "-")
	return isLog(name) && words[len(words)-2] != "0"
}

func (r *unreadMerges) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if isMerged(name) {
		r.refused.Add(1)
		return nil, errAway
	}
	return r.place.ReadObject(ctx, name, offset, length)
}

func (r *unreadMerges) RemoveObject(ctx context.Context, name string) error {
	if isLog(name) {
		r.removed.Add(1)
	}
	return r.place.RemoveObject(ctx, name)
}

// The place may have stored the merged object badly, so its sources stay until it was read back.
func TestSourcesStayUntilTheirMergeIsReadBack(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		unread := &unreadMerges{place: w.place}
		w.opts.Place = unread
		s := w.start(true)
		for unread.refused.Load() == 0 {
			s.churn(1, 5*time.Second)
		}
		s.churn(3, 2*time.Minute)
		if n := unread.removed.Load(); n > 0 {
			t.Errorf("%d objects were removed", n)
		}
	})
}

// slowClaims is a way to a place on which each claim waits until over is closed.
type slowClaims struct {
	*place
	over chan struct{}
}

func (r slowClaims) PutObject(ctx context.Context, name string, data []byte) error {
	if strings.Contains(name, "/claim-") {
		<-r.over
	}
	return r.place.PutObject(ctx, name, data)
}

// A leader's claim arrives when its successor has begun the backup. A base after it would begin a second timeline, with a gap before it.
func TestLateClaimGetsNoBase(t *testing.T) {
	for name, reelected := range map[string]bool{"it follows": false, "it leads again": true} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				next := w.start(false)
				slow := slowClaims{w.place, make(chan struct{})}
				w.opts.Place = slow
				deposed := w.start(true)
				deposed.inCharge.Store(false)
				next.inCharge.Store(true)
				next.churn(3, time.Second)
				if reelected {
					next.inCharge.Store(false)
					deposed.tenure.Add(1)
					deposed.inCharge.Store(true)
					deposed.churn(2, time.Second)
				}
				close(slow.over)
				next.churn(3, 10*time.Second)
				bases := 0
				for _, timeline := range w.place.store(t).Timelines {
					bases += len(timeline.Bases)
				}
				if bases != 1 {
					t.Errorf("the backup has %d bases, want only the successor's", bases)
				}
				w.has(archive.Moment{}, w.rev)
				deposed.reports()
				next.reports()
			})
		})
	}
}

// garbling is a way to a place that stores merged objects with one wrong byte, while "on" is set.
type garbling struct {
	*place
	on    atomic.Bool
	count atomic.Int64
}

func (g *garbling) PutObject(ctx context.Context, name string, data []byte) error {
	if g.on.Load() && isMerged(name) {
		g.count.Add(1)
		data = slices.Clone(data)
		data[len(data)/2] ^= 1
	}
	return g.place.PutObject(ctx, name, data)
}

// A merged object that is read back with other bytes must not cost its sources.
func TestGarbledMergeReplacesNothing(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		bad := &garbling{place: w.place}
		w.opts.Place = bad
		s := w.start(true)
		bad.on.Store(true)
		for bad.count.Load() == 0 {
			s.churn(1, 5*time.Second)
		}
		s.churn(3, 2*time.Minute)
		bad.on.Store(false)
		synctest.Sleep(time.Minute)
		w.has(archive.Moment{}, w.rev)
	})
}

// startWithLateCharge starts a server that is out of charge when its first listing ends. The changes apply before that.
func (w *world) startWithLateCharge(changes ...func(*state)) *server {
	w.place.listTime = 100 * time.Millisecond
	s := w.start(true)
	for _, change := range changes {
		s.update(change)
	}
	s.inCharge.Store(false)
	synctest.Sleep(150 * time.Millisecond)
	s.inCharge.Store(true)
	return s
}

// A raise of the term takes the charge from a starting server for a moment. It must still make its timeline the newest one, or its keeper
// would take the timeline of an old copy without writes for a rival.
func TestChargeThatReturnsIsTaken(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.Interval = 10 * time.Second
		s := w.start(true)
		s.churn(3, time.Minute)
		old := w.clone()
		s.churn(3, time.Minute)
		s.stop()
		old.start(true).stop()
		w.reasons(archive.First, archive.Diverged)

		s = w.startWithLateCharge()
		for range 10 {
			s.churn(1, time.Minute)
			s.reports()
		}
		w.has(archive.Moment{}, w.rev)
	})
}

// The server takes the charge again at once, and not after an interval. Otherwise a restore would refuse to choose a timeline.
func TestChargeThatReturnsIsTakenSoon(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.Interval = 30 * time.Minute
		s := w.start(true)
		s.churn(3, time.Minute)
		s.stop()
		old := w.clone()
		s = w.start(true)
		s.churn(3, time.Minute)
		s.stop()
		old.start(true).stop()

		s = w.startWithLateCharge()
		s.churn(3, time.Minute)
		s.inCharge.Store(false) // a leader resigns before it stops
		s.stop()
		w.has(archive.Moment{}, w.rev)
	})
}

// A chain that was found keeps the log from being scrubbed, even if the charge was away.
func TestChainFoundWithoutChargeKeepsTheLog(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.Interval = 10 * time.Second
		s := w.start(true)
		s.churn(3, time.Minute)
		s.stop()

		s = w.startWithLateCharge(func(st *state) { st.unchained = true })
		s.churn(20, 10*time.Millisecond)
		s.compact()
		synctest.Sleep(time.Minute)
		w.reasons(archive.First)
	})
}
