package backup

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// wrote returns the lineage after a new generation, in which clients took the store from one revision to another.
func wrote(l *lineage.Lineage, id uint64, from, to int64) *lineage.Lineage {
	return l.Begin(id, from).At(lineage.Tally{Revision: to})
}

// The store's disk was copied at revision 10. The original went on to revision 20.
var (
	copied   = wrote(new(lineage.Lineage), 1, 1, 10)
	original = wrote(copied, 2, 10, 20)
)

const million = 1_000_000

func snapshotAt(s State) *Snapshot {
	snapshot := snapshotOf("content", s.Revision)
	snapshot.Lineage = s.Lineage
	return snapshot
}

// series makes one backup a day. Its first days are before the start of the fake clock.
type series struct {
	t      *testing.T
	target destination.Target
	now    time.Time
}

func newSeries(t *testing.T, target destination.Target) *series {
	return &series{t, target, at("1999-12-20T02:00:00Z")}
}

func (s *series) make(store State, keep Keep) *Made {
	s.t.Helper()
	s.now = s.now.Add(day)
	m := &Maker{Target: s.target, Cluster: store.Cluster, Keep: keep, Now: func() time.Time { return s.now }}
	made, err := m.Make(s.t.Context(), snapshotAt(store))
	assert.OK(s.t, err)
	return made
}

func (s *series) list() []destination.Snapshot {
	s.t.Helper()
	all, err := s.target.List(s.t.Context())
	assert.OK(s.t, err)
	destination.SortSnapshots(all)
	return all
}

// loss reviews the target as a server does.
func (s *series) loss(store State) *BuriedError {
	s.t.Helper()
	all := s.list()
	assert.OK(s.t, store.Review(s.t.Context(), s.target, all))
	return store.FindBuried(s.t.Context(), s.target, all)
}

func TestRetentionByLineage(t *testing.T) {
	const restored = lineage.RestoreDistance + 20
	gone := State{7, 20, original}
	withUser := copied.Begin(2, 10).At(lineage.Tally{Revision: 10, Settings: 1})
	// The target has a snapshot of the copied state, and then the last one. kept counts those of the two that stay.
	for name, c := range map[string]struct {
		last, store State
		kept        int
		loss        string
	}{
		"the store went on":              {last: gone, store: State{7, 30, wrote(original, 3, 20, 30)}},
		"the store was only raised":      {last: gone, store: State{7, restored, original}},
		"an old copy":                    {gone, State{7, 10, copied}, 2, "has revisions 11 to 20, which this store lacks"},
		"an old copy that was raised":    {gone, State{7, million + 10, copied}, 2, "has revisions 11 to 20, which"},
		"raised, and with later writes":  {gone, State{7, million + 50, wrote(copied, 3, million+10, million+50)}, 2, "has revisions 11 to 20, which"},
		"a fork at the same revision":    {gone, State{7, 20, wrote(copied, 3, 10, 20)}, 2, "has revisions 11 to 20, which"},
		"only a new user is lost":        {State{7, 10, withUser}, State{7, 30, wrote(copied, 3, 10, 30)}, 2, "has changes of users"},
		"another store with the same ID": {gone, State{7, 30, wrote(new(lineage.Lineage), 9, 1, 30)}, 2, "has revisions 2 to 20, which"},
		"a fork without clients' writes": {last: State{7, million + 10, copied}, store: State{7, 12, wrote(copied, 3, 10, 12)}},
		"a restore that gave it up":      {last: gone, store: State{7, restored, copied.Restore(restored).Waive(original.Point())}, kept: 2},
		"a restore that did not see it":  {gone, State{7, restored, copied.Restore(restored)}, 2, "has revisions 11 to 20, which"},
		"a snapshot without a lineage":   {last: State{7, 20, nil}, store: State{7, 30, wrote(original, 3, 20, 30)}},
		"such a snapshot is ahead":       {State{7, 20, nil}, State{7, 10, copied}, 2, "may have writes"},
		"a store without a lineage":      {last: gone, store: State{7, 30, nil}},
		"an adopted store":               {last: gone, store: State{7, 30, lineage.Adopt(9, 30)}},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				f := (&fake{}).with(7)
				s := newSeries(t, f)
				first, last := s.make(State{7, 10, copied}, Keep{}), s.make(c.last, Keep{})
				runner := runGuarded(t, f, c.store.Revision, func(o *Options) {
					o.Source = func(context.Context) (*Snapshot, error) { return snapshotAt(c.store), nil }
					o.Schedule = schedule(t, "@every 10m")
					o.Lineage = func() *lineage.Lineage { return c.store.Lineage }
				})
				defer runner.stop()
				synctest.Sleep(25 * time.Minute)
				if kept := 2 - f.missing([]string{first.Name(), last.Name()}); kept != c.kept || runner.Stats().Successes < 2 {
					t.Errorf("the target has %q, want new snapshots and %d old ones", f.has(), c.kept)
				}
				found, marked := runner.found.Load().Buried, slices.Contains(f.has(), last.Name()+string(destination.Buried))
				if want := c.loss != ""; marked != want || (found != nil) != want || want && !strings.Contains(found.Error(), last.Name()+" "+c.loss) {
					t.Errorf("marked: %t, reported: %v; want the loss %q", marked, found, c.loss)
				}
			})
		})
	}
}

func TestLackedSnapshotStaysWithoutItsMark(t *testing.T) {
	s := newSeries(t, (&fake{}).with(7))
	lacked := s.make(State{7, 20, original}, Keep{})
	made := s.make(State{7, million + 50, wrote(copied, 3, million+10, million+50)}, Keep{Count: 1})
	if !errors.Is(made.Left, ErrFutureBackups) || s.list()[0] != lacked.Snapshot {
		t.Errorf("got %+v, want ErrFutureBackups and no removal", made)
	}
}

func TestMarkGoesWhenTheWritesReturn(t *testing.T) {
	s := newSeries(t, (&fake{}).with(7))
	s.make(State{7, 20, original}, Keep{})
	if s.loss(State{7, 10, copied}) == nil || s.list()[0].Mark != destination.Buried {
		t.Fatalf("the old copy has not marked %+v", s.list())
	}
	if found := s.loss(State{7, 20, original}); found != nil || s.list()[0].Mark != "" {
		t.Errorf("the original reports %v, and the target has %+v", found, s.list())
	}
}

func TestSnapshotsOfDroppedGenerationsExpire(t *testing.T) {
	const keep, generationsPerDay = 8, 100
	s := newSeries(t, (&fake{}).with(7))
	store, forgotten := State{7, 10, copied}, 0
	for days := 1; days <= 4*keep; days++ {
		for range generationsPerDay {
			store.Lineage = wrote(store.Lineage, uint64(store.Revision), store.Revision, store.Revision+50)
			store.Revision += 50
		}
		if found := s.loss(store); found != nil {
			t.Fatalf("day %d: %v", days, found)
		}
		made := s.make(store, Keep{Count: keep})
		if got := len(s.list()); got != min(days, keep) || made.Left != nil {
			t.Fatalf("day %d: %d snapshots are kept, %d of them as former ones, with the error %v", days, got, len(made.Former), made.Left)
		}
		for _, b := range made.Removed {
			if store.Lineage.Judge(b.Point) == lineage.Forgotten {
				forgotten++
			}
		}
	}
	if forgotten == 0 {
		t.Error("no expired snapshot was of a dropped generation, so the test proves nothing")
	}
}

func TestSnapshotOfAForgottenForkStays(t *testing.T) {
	s := newSeries(t, (&fake{}).with(7))
	fork := s.make(State{7, 20, original}, Keep{})
	store := State{7, 11, wrote(copied, 3, 10, 11)}
	s.make(store, Keep{})
	for range 300 {
		store.Lineage = wrote(store.Lineage, uint64(store.Revision), store.Revision, store.Revision+50)
		store.Revision += 50
	}
	if v := store.Lineage.Judge(fork.Point); v != lineage.Forgotten {
		t.Fatalf("the verdict is %d, want Forgotten", v)
	}
	if made := s.make(store, Keep{Count: 1}); s.list()[0] != fork.Snapshot {
		t.Errorf("%+v were removed, although nothing shows that the store has the writes of the first", made.Removed)
	}
}

func TestSnapshotOfAnotherCluster(t *testing.T) {
	const restored = lineage.RestoreDistance + 20
	drill := original.Restore(restored)
	store := State{7, 20, original}
	for name, c := range map[string]struct {
		other    *lineage.Lineage
		reported bool
	}{
		"a relative with more writes": {wrote(drill, 3, restored, restored+5), true},
		"a drill without writes":      {drill, false},
		"another store":               {wrote(new(lineage.Lineage), 9, 1, restored+5), false},
		"no lineage":                  {nil, false},
	} {
		s := newSeries(t, (&fake{}).with(7))
		s.make(store, Keep{})
		other := s.make(State{8, restored + 5, c.other}, Keep{})
		if found := s.loss(store); (found != nil) != c.reported || c.reported && found.Backup != other.Snapshot {
			t.Errorf("%s: got the loss %v, want one: %t", name, found, c.reported)
		}
		if made := s.make(store, Keep{Count: 1}); made.Left != nil || len(made.Removed) != 1 || !slices.Contains(s.list(), other.Snapshot) {
			t.Errorf("%s: got %+v, want that the store's old snapshot expires, and the other stays without a mark", name, made)
		}
	}
}

func TestAcceptedSnapshotSettlesItsClone(t *testing.T) {
	const restored = lineage.RestoreDistance + 20
	clone := wrote(original.Restore(restored), 3, restored, restored+5)
	for name, c := range map[string]struct {
		later    State
		reported bool
	}{
		"the clone goes on":           {State{8, restored + 9, wrote(clone, 4, restored+5, restored+9)}, false},
		"a second clone":              {State{9, restored + 9, wrote(original.Restore(restored), 4, restored, restored+9)}, true},
		"the clone is restored again": {State{8, 2*restored + 9, wrote(original.Restore(2*restored), 4, 2*restored, 2*restored+9)}, true},
	} {
		s := newSeries(t, (&fake{}).with(7))
		assert.OK(t, destination.PutMark(t.Context(), s.target, s.make(State{8, restored + 5, clone}, Keep{}).Snapshot, destination.Accepted))
		later := s.make(c.later, Keep{})
		if found := s.loss(State{7, 20, original}); (found != nil) != c.reported || c.reported && found.Backup != later.Snapshot {
			t.Errorf("%s: got the loss %v, want one: %t", name, found, c.reported)
		}
	}
}

func TestLineageFileGoesWithItsSnapshot(t *testing.T) {
	dir := t.TempDir()
	s := newSeries(t, destination.NewWriteDir(dir))
	old := s.make(State{7, 10, copied}, Keep{})
	names := fileNames(t, dir)
	if len(names) != 2 || !strings.HasPrefix(names[0], strings.TrimSuffix(old.Name(), ".db")+".at-v1-") {
		t.Fatalf("the directory has %q, want the lineage and its snapshot", names)
	}
	if l, err := destination.ReadLineage(t.Context(), s.target, s.list()[0]); err != nil || l.Point() != copied.Point() {
		t.Errorf("ReadLineage() = %+v, %v; want %+v", l, err, copied)
	}

	stray := func(cluster uint64, made time.Time) string {
		name := lineageName(destination.Snapshot{Cluster: cluster, Time: made, Revision: 9, Point: copied.Point()})
		write(t, filepath.Join(dir, name))
		return name
	}
	stray(7, s.now)
	ofOther, ofUpload := stray(8, s.now), stray(7, s.now.Add(day-time.Minute))
	made := s.make(State{7, 20, original}, Keep{Count: 1})
	want := []string{ofUpload, lineageName(made.Snapshot), made.Name(), ofOther}
	if got := fileNames(t, dir); !slices.Equal(got, want) {
		t.Errorf("the directory has %q, want %q", got, want)
	}

	next := s.make(State{7, 20, original}, Keep{Count: 2})
	want = []string{lineageName(made.Snapshot), made.Name(), lineageName(next.Snapshot), next.Name(), ofOther}
	if got := fileNames(t, dir); !slices.Equal(got, want) {
		t.Errorf("a day later the directory has %q, want %q", got, want)
	}
}

func TestDamagedLineageFile(t *testing.T) {
	whole := original.Encode()
	for name, content := range map[string][]byte{"empty": nil, "cut off": whole[:len(whole)/2], "text": []byte("text"), "of another point": copied.Encode()} {
		dir := t.TempDir()
		s := newSeries(t, destination.NewWriteDir(dir))
		damaged := s.make(State{7, 20, original}, Keep{})
		assert.OK(t, os.WriteFile(filepath.Join(dir, lineageName(damaged.Snapshot)), content, 0o600))
		if l, err := destination.ReadLineage(t.Context(), s.target, damaged.Snapshot); l != nil || err != nil {
			t.Errorf("%s: ReadLineage() = %+v, %v; want neither", name, l, err)
		}
		if found := s.loss(State{7, million, copied}); found == nil || found.Loss != (lineage.Loss{Last: 20}) {
			t.Errorf("%s: an old copy reports %v, want writes up to revision 20", name, found)
		}
		if made := s.make(State{7, 20, original}, Keep{Count: 1}); made.Left != nil || len(fileNames(t, dir)) != 2 {
			t.Errorf("%s: got %v and the files %q, want only the new snapshot and its lineage", name, made.Left, fileNames(t, dir))
		}
	}
}

// lineageName returns the name of the file that holds the lineage of a backup without encryption.
func lineageName(b destination.Snapshot) string {
	return strings.TrimSuffix(b.Name(), ".db") + ".at-" + b.Point.String()
}
