package moments

import (
	"errors"
	"maps"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/sim/simbucket"
)

func passes(t *testing.T, o Options, path string) {
	t.Helper()
	reached := map[string]bool{}
	o.Reached = func(path string) { reached[path] = true }
	if err := Check(t.Context(), o); err != nil || !reached[path] {
		t.Fatalf("the check reached %v, want %q: %v", reached, path, err)
	}
}

func fails(t *testing.T, o Options, want error) {
	t.Helper()
	if err := Check(t.Context(), o); !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func TestWrongModel(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t)
		s.start(t.TempDir())
		s.write(10)
		o := s.options()
		passes(t, o, "a moment by its time")
		for _, change := range []func(history.State){
			func(s history.State) { s["k0"].Value = nil },
			func(s history.State) { s["k0"].Lease++ },
			func(s history.State) { s["more"] = s["k0"] },
			func(s history.State) { delete(s, "k0") },
		} {
			wrong := s.model
			wrong.states = slices.Clone(wrong.states)
			for i := 1; i < len(wrong.states)-1; i++ {
				wrong.states[i] = maps.Clone(wrong.states[i])
				wrong.states[i]["k0"] = proto.CloneOf(wrong.states[i]["k0"])
				change(wrong.states[i])
			}
			o.Model = wrong
			fails(t, o, errDiffers)
		}
		s.model.states = s.model.states[:9]
		fails(t, s.options(), errNewest)
	})
}

func TestRemovedObject(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t)
		s.start(t.TempDir())
		s.write(5)
		o := s.options()
		listed, err := archive.List(t.Context(), o.Place)
		assert.OK(t, err)
		assert.OK(t, o.Place.RemoveObject(t.Context(), listed.Stores[0].Timelines[0].Logs[1].Name()))
		fails(t, o, errFaulty)
	})
}

func TestExpiryWithFaults(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t)
		var requests atomic.Int32
		s.bucket.OnRequest(func(simbucket.Kind, string) simbucket.Fault {
			if i := int(requests.Add(1) % 17); i < len(simbucket.Faults) {
				return simbucket.Faults[i]
			}
			return simbucket.None
		})
		s.start(t.TempDir())
		s.write(120)
		s.bucket.OnRequest(nil)
		s.write(20)
		o := s.options()
		passes(t, o, "expired moments")
		o.KeepFor, o.MayHaveGaps = 3*keepFor, true
		fails(t, o, errMissing)
	})
}

func TestClockJumpsAhead(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t)
		s.start(t.TempDir())
		s.write(10)
		s.ahead.Store(int64(5 * time.Hour))
		s.write(40)
		o := s.options()
		passes(t, o, "several bases")
		o.TrueClocks = true
		fails(t, o, errWrongTime)
	})
}

func TestEras(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t)
		era := func(dir string, writes int64, path string) {
			defer s.start(dir)()
			s.write(writes)
			passes(t, s.options(), path)
		}
		dir, older, restored := t.TempDir(), t.TempDir(), t.TempDir()
		era(dir, 3, "a moment by its time")
		assert.OK(t, os.CopyFS(older, os.DirFS(dir)))
		era(dir, 3, "a moment by its time")
		era(older, 5, "a timeline of another era")
		s.command("restore", "--to=3", "--data-dir="+restored)
		era(restored, 3, "a timeline of another era")

		// Another store does not begin beside this backup, so it begins elsewhere.
		own, other := s.flags[0], t.TempDir()
		s.flags[0] = "--backup-to=s3://backups/elsewhere"
		s.start(other)()
		s.flags[0] = own
		era(other, 3, "a moment by its time")
	})
}

// Only a second beginning excuses a timeline. A later restore, or any timeline that follows a first one, does not.
func TestOvertaken(t *testing.T) {
	timeline := func(reason archive.Reason, began, reached int64) *archive.Timeline {
		t := new(archive.Timeline)
		t.Reason, t.Began.Revision, t.Reached.Revision = reason, began, reached
		return t
	}
	for name, c := range map[string]struct {
		earlier, later *archive.Timeline
		want           bool
	}{
		"two first bases":        {timeline(archive.First, 1, 2), timeline(archive.First, 5, 9), true},
		"one restore, two bases": {timeline(archive.Restored, 3, 4), timeline(archive.Restored, 3, 9), true},
		"two restores":           {timeline(archive.Restored, 3, 4), timeline(archive.Restored, 7, 9), false},
		"a restore follows":      {timeline(archive.First, 1, 2), timeline(archive.Restored, 1, 9), false},
	} {
		store := &archive.StoreBackup{Timelines: []*archive.Timeline{c.earlier, c.later}}
		if earlier, later := isOvertaken(store, c.earlier), isOvertaken(store, c.later); earlier != c.want || later {
			t.Errorf("%s: got %v and %v, want %v and false", name, earlier, later, c.want)
		}
	}
}
