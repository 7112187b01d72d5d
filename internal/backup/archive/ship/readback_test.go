package ship

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// unsure is a way to a place that mistreats some objects. Each removal of one times out, and takes effect only in settle.
type unsure struct {
	*place
	concerns func(name string) bool
	// The next uploads of such objects are stored with a wrong byte. The next reads fail, or return a wrong byte.
	badPuts, failedReads, badReads atomic.Int64

	late sync.Map
}

func isBase(name string) bool { return strings.Contains(name, "/base-") }

func flipped(data []byte) []byte {
	data = slices.Clone(data)
	data[len(data)-1] ^= 1
	return data
}

func (u *unsure) PutObject(ctx context.Context, name string, data []byte) error {
	if u.concerns(name) {
		u.edit(func(objects map[string][]byte) { delete(objects, name) }) // the place takes other bytes for a bug
		if u.badPuts.Add(-1) >= 0 {
			data = flipped(data)
		}
	}
	return u.place.PutObject(ctx, name, data)
}

func (u *unsure) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	data, err := u.place.ReadObject(ctx, name, offset, length)
	switch {
	case err != nil || !u.concerns(name):
	case u.failedReads.Add(-1) >= 0:
		return nil, errAway
	case u.badReads.Add(-1) >= 0:
		data = flipped(data)
	}
	return data, err
}

func (u *unsure) RemoveObject(ctx context.Context, name string) error {
	if !u.concerns(name) {
		return u.place.RemoveObject(ctx, name)
	}
	u.late.Store(name, true)
	return errAway
}

func (u *unsure) settle() {
	u.edit(func(objects map[string][]byte) {
		for name := range u.late.Range {
			delete(objects, name.(string))
		}
	})
}

// The read-back of a first base fails. The base must stay, and a server continues it only if it is intact.
func TestLateRemovalTakesNoContinuedBase(t *testing.T) {
	for name, c := range map[string]struct{ badPuts, failedReads int64 }{
		"intact and unread": {0, putTries},
		"bad and unread":    {putTries, putTries},
		"bad":               {putTries, 0},
	} {
		for who, restart := range map[string]bool{"the same server": false, "another server": true} {
			t.Run(name+", "+who, func(t *testing.T) {
				inWorld(t, func(t *testing.T, w *world) {
					place := &unsure{place: w.place, concerns: isBase}
					place.badPuts.Store(c.badPuts)
					place.failedReads.Store(c.failedReads)
					w.opts.Place = place
					s := w.start(true)
					if s.Failure() == nil {
						t.Fatal("the first base has not failed")
					}
					if restart {
						s.inCharge.Store(false)
						s = w.start(true)
					}
					s.churn(4, time.Second)
					w.has(archive.Moment{}, w.rev)
					place.settle()
					w.has(archive.Moment{}, w.rev)
				})
			})
		}
	}
}

// One wrong read proves nothing about a merged object. The next read is right, and the sources go.
func TestLateRemovalTakesNoProvedMerge(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		place := &unsure{place: w.place, concerns: isMerged}
		place.badReads.Store(1)
		w.opts.Place = place
		s := w.start(true)
		for place.badReads.Load() > 0 {
			s.churn(1, 5*time.Second)
		}
		synctest.Sleep(2 * time.Minute)
		s.stop()
		place.settle()
		w.hasAll(1)
	})
}

// A later base is stored badly, and its server does not learn that.
func TestUnreadBaseReplacesNothing(t *testing.T) {
	for name, repairs := range map[string]bool{"a new base follows": true, "no base can be stored": false} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				place := &unsure{place: w.place, concerns: isBase}
				w.opts.Place, w.opts.KeepFor = place, time.Hour
				s := w.start(true)
				s.churn(3, time.Second)
				place.badPuts.Store(1 << 20)
				place.failedReads.Store(putTries)
				if err := s.Rebase(t.Context()); err == nil {
					t.Fatal("the base has not failed")
				}
				s.stop()
				if repairs {
					place.badPuts.Store(0)
				}
				place.late.Clear() // that removal was lost
				w.start(true)
				for range 9 {
					synctest.Sleep(20 * time.Minute)
					place.settle()
				}
				if repairs {
					w.shows(w.openAsRestore(), w.rev)
					if bases := w.place.store(t).Timelines[0].Bases; bases[0].ToRev != w.rev {
						t.Errorf("the base of revision %d was not replaced", bases[0].ToRev)
					}
				} else {
					w.has(archive.Moment{Revision: w.rev - 1}, w.rev-1) // from the first base
				}
			})
		})
	}
}

// openAsRestore opens the newest moment, and opens it again if another base can replace a bad one. Two bases of one position have no
// fixed order, so a reader may meet either first.
func (w *world) openAsRestore() *archive.View {
	ctx, store := w.t.Context(), w.place.store(w.t)
	for {
		v := got(store.Open(ctx, archive.OpenOptions{}))
		w.t.Cleanup(func() { v.Close() })
		err := v.Live(ctx, got(v.Index(ctx)), func(string, *mvcc.Version, []byte) error { return nil })
		if bad, ok := errors.AsType[*archive.BadObjectError](err); !ok || !bad.Retry {
			return v
		}
	}
}
