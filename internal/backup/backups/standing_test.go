package backups

import (
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// The server's conditions, the retention, a restore and a recovery must find the same writes in one destination.
func TestEverybodyFindsTheSameLoss(t *testing.T) {
	const raised = lineage.RestoreDistance + 50
	wrote := func(l *lineage.Lineage, id uint64, from, to int64) *lineage.Lineage {
		return l.Begin(id, from).At(lineage.Tally{Revision: to})
	}
	copied := wrote(new(lineage.Lineage), 1, 1, 10)
	lost, own := wrote(copied, 2, 10, 20), wrote(copied, 3, 10, 50)
	further := wrote(lost, 4, 20, 30)
	state := func(l *lineage.Lineage, revision int64) backup.State {
		return backup.State{Cluster: 1, Revision: revision, Lineage: l}
	}
	timeline := func(number int64, s backup.State) *archive.Timeline {
		one := timelineOf(number, archive.Diverged, 1, s.Revision)
		one.Lineage, one.Bases = s.Lineage, []*archive.Base{{}}
		return one
	}
	type timelines = []*archive.Timeline
	store, drill := state(own, 50), backup.State{Cluster: 2, Revision: raised + 1, Lineage: wrote(own.Restore(raised), 5, raised, raised+1)}

	for name, c := range map[string]struct {
		store, snapshot backup.State
		mark            destination.Mark
		older           timelines
		lacked          bool
	}{
		"its own past":           {store: store, snapshot: state(copied, 10), older: timelines{timeline(1, state(copied, 10))}},
		"a lost snapshot":        {store: store, snapshot: state(lost, 20), lacked: true},
		"it is accepted":         {store: store, snapshot: state(lost, 20), mark: destination.Accepted},
		"its writes are back":    {store: state(further, 30), snapshot: state(lost, 20), mark: destination.Buried},
		"a lost timeline":        {store: store, snapshot: store, older: timelines{timeline(1, state(lost, 20))}, lacked: true},
		"that one is accepted":   {store: store, snapshot: store, older: timelines{givenUp(timeline(1, state(lost, 20)))}},
		"a restore gave them up": {store: state(copied.Restore(raised).Waive(lost.Point()), raised), snapshot: state(lost, 20)},
		"an accepted timeline has the writes of another": {
			store: store, snapshot: store, older: timelines{givenUp(timeline(2, state(further, 30))), timeline(1, state(lost, 20))}, lacked: true,
		},
		"an accepted timeline has the writes of a snapshot": {
			store: store, snapshot: state(lost, 20), older: timelines{givenUp(timeline(1, state(further, 30)))}, lacked: true,
		},
		"a restored copy with a new cluster ID": {store: store, snapshot: drill, lacked: true},
		"no lineage, and a lower revision":      {store: state(nil, 50), snapshot: state(nil, 20)},
		"no lineage, and a higher revision":     {store: state(nil, 50), snapshot: state(nil, 51), lacked: true},
		"no lineage, and a mark":                {store: state(nil, 50), snapshot: state(nil, 20), mark: destination.Buried, lacked: true},
		"a raise after that mark":               {store: state(nil, raised), snapshot: state(nil, 20), mark: destination.Buried, lacked: true},
	} {
		ctx, dir := t.Context(), destination.NewWriteDir(t.TempDir())
		maker := &backup.Maker{Target: dir, Cluster: c.snapshot.Cluster, Now: time.Now}
		content := io.NopCloser(strings.NewReader("x"))
		made, err := maker.Make(ctx, &backup.Snapshot{ReadCloser: content, Size: 1, Revision: c.snapshot.Revision, Lineage: c.snapshot.Lineage})
		assert.OK(t, err)
		if c.mark != "" {
			assert.OK(t, destination.PutMark(ctx, dir, made.Snapshot, c.mark))
		}
		snapshots, err := dir.List(ctx)
		assert.OK(t, err)
		catalog, err := archive.List(ctx, dir)
		assert.OK(t, err)
		s := &archive.StoreBackup{ID: 1, Timelines: append(timelines{timeline(9, c.store)}, c.older...)}
		catalog.Stores = append(catalog.Stores, s)

		found := map[string]bool{}
		reviewed := slices.Clone(snapshots)
		assert.OK(t, c.store.Review(ctx, nil, reviewed))
		found["the server"] = c.store.FindBuried(ctx, dir, reviewed) != nil || s.Buried(s.Timelines[0]) != nil

		from, err := source.FromListing(catalog, source.Options{Identities: source.Keys(nil)})
		assert.OK(t, err)
		found["a restore"] = source.PassesOver(from.CheckMoment(ctx, source.Moment{}))

		member := cluster.DataExtent{Cluster: 1, Revision: c.store.Revision, Position: c.store.Revision, Lineage: c.store.Lineage}
		newer, b := furthestLacked(member, s, snapshots)
		found["a recovery"] = newer != nil || b != nil

		if c.snapshot.Cluster == c.store.Cluster && c.snapshot != c.store {
			maker.Keep.Count, maker.Now = 1, func() time.Time { return time.Now().Add(time.Hour) }
			found["the retention"] = maker.Preview(ctx, snapshots, &backup.Snapshot{Revision: c.store.Revision, Lineage: c.store.Lineage}).Left != nil
		}
		for who, got := range found {
			if got != c.lacked {
				t.Errorf("%s: %s finds a loss: %t, want %t", name, who, got, c.lacked)
			}
		}
	}
}
