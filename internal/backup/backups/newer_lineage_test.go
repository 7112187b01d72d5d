package backups

import (
	"testing"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
)

func TestWhichBackupIsNewerByLineage(t *testing.T) {
	type timelines = []*archive.Timeline
	const raised = lineage.RestoreDistance + 10
	wrote := func(l *lineage.Lineage, id uint64, from, to int64) *lineage.Lineage {
		return l.Begin(id, from).At(lineage.Tally{Revision: to})
	}
	timeline := func(number int64, l *lineage.Lineage, reached int64) *archive.Timeline {
		one := timelineOf(number, archive.First, 1, reached)
		one.Lineage = l
		return one
	}
	snapshot := func(cluster uint64, l *lineage.Lineage, revision int64) *destination.Snapshot {
		return &destination.Snapshot{Cluster: cluster, Revision: revision, Point: l.Point()}
	}
	accepted := func(b *destination.Snapshot) *destination.Snapshot { b.Mark = destination.Accepted; return b }
	// The member forked from the lost history at revision 10, and has revision 50.
	copied := wrote(new(lineage.Lineage), 1, 1, 10)
	lost, own := wrote(copied, 2, 10, 20), wrote(copied, 3, 10, 50)
	further, drill := wrote(lost, 4, 20, 30), wrote(own.Restore(raised), 5, raised, raised+1)
	member := cluster.DataExtent{Cluster: 1, Revision: 50, Position: 50, Lineage: own}

	// wantTimeline is the number of the newer timeline, or 0.
	for name, c := range map[string]struct {
		all          timelines
		snapshot     *destination.Snapshot
		wantTimeline int64
		wantSnapshot bool
	}{
		"lost writes at a lower revision":      {all: timelines{timeline(2, own, 50), timeline(1, lost, 20)}, wantTimeline: 1},
		"their loss is accepted":               {all: timelines{givenUp(timeline(1, lost, 20))}},
		"an accepted timeline has them":        {all: timelines{givenUp(timeline(2, further, 30)), timeline(1, lost, 20)}, wantTimeline: 1},
		"a higher revision without writes":     {all: timelines{timeline(1, own, raised)}},
		"a timeline without a lineage":         {all: timelines{timeline(1, nil, 51)}, wantTimeline: 1},
		"a snapshot with lost writes":          {snapshot: snapshot(1, lost, 20), wantSnapshot: true},
		"such a snapshot is accepted":          {snapshot: accepted(snapshot(1, lost, 20))},
		"a timeline has the snapshot's writes": {all: timelines{timeline(1, further, 30)}, snapshot: snapshot(1, lost, 20), wantTimeline: 1},
		"a timeline has only some of them":     {timelines{timeline(1, lost, 20)}, snapshot(1, further, 30), 1, true},
		"a raised snapshot without writes":     {snapshot: snapshot(1, own, raised)},
		"a relative with another cluster ID":   {snapshot: snapshot(2, lost, 20), wantSnapshot: true},
		"a drill with another cluster ID":      {snapshot: snapshot(2, drill, raised+1), wantSnapshot: true},
		"such a drill beside lost writes":      {all: timelines{timeline(1, lost, 20)}, snapshot: snapshot(2, drill, raised+1), wantTimeline: 1},
		"another store's snapshot":             {snapshot: snapshot(2, wrote(new(lineage.Lineage), 9, 1, 90), 90)},
		"a later snapshot without a lineage":   {snapshot: snapshot(1, nil, 51), wantSnapshot: true},
		"an earlier one without a lineage":     {snapshot: snapshot(1, nil, 20)},
	} {
		var s *archive.StoreBackup
		if c.all != nil {
			s = &archive.StoreBackup{Timelines: c.all}
		}
		var got int64
		var snapshots []destination.Snapshot
		if c.snapshot != nil {
			snapshots = append(snapshots, *c.snapshot)
		}
		best, b := furthestLacked(member, s, snapshots)
		if best != nil {
			got = best.ID.Number
		}
		if got != c.wantTimeline {
			t.Errorf("%s: timeline %d counts as newer, want %d", name, got, c.wantTimeline)
		}
		if (b != nil) != c.wantSnapshot {
			t.Errorf("%s: the snapshot counts as newer: %t, want %t", name, !c.wantSnapshot, c.wantSnapshot)
		}
	}
}
