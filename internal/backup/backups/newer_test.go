package backups

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/lineage"
)

func timelineOf(number int64, reason archive.Reason, began, reached int64) *archive.Timeline {
	last := archive.Point{Revision: reached}
	return &archive.Timeline{
		ID: archive.TimelineID{Number: number}, Rank: number, Reason: reason, Began: archive.Point{Revision: began}, Reached: last,
		Spans: []archive.Span{{Last: last, End: drivers.End{Position: reached}}},
	}
}

func givenUp(t *archive.Timeline) *archive.Timeline {
	t.Notes = append(t.Notes, &archive.Object{Reason: archive.Accepted, Range: archive.Range{To: t.End()}})
	return t
}

func TestWhichTimelineIsNewer(t *testing.T) {
	type timelines = []*archive.Timeline
	const restored = lineage.RestoreDistance + 10
	first := func(reached int64) *archive.Timeline { return timelineOf(1, archive.First, 1, reached) }
	back := func(reached int64) *archive.Timeline { return timelineOf(2, archive.Diverged, 5, reached) }
	copyAt := func(reached int64) *archive.Timeline { return timelineOf(2, archive.Restored, restored, reached) }
	// The member has revision 20. want is the number of the timeline that the advice names, and lacks that of one which it warns of.
	for name, c := range map[string]struct {
		all         timelines
		want, lacks int64
	}{
		"the same":                      {all: timelines{first(20)}},
		"newer":                         {all: timelines{first(21)}, want: 1},
		"buried writes":                 {all: timelines{back(20), first(90)}, want: 1, lacks: 2},
		"their loss is accepted":        {all: timelines{back(20), givenUp(first(90))}},
		"accepted, and a newer one":     {all: timelines{back(21), givenUp(first(90))}, want: 2},
		"a restore without writes":      {all: timelines{copyAt(restored), first(10)}, want: 2},
		"a drill without writes":        {all: timelines{copyAt(restored), first(20)}},
		"such a drill, and a newer one": {all: timelines{copyAt(restored), first(21)}, want: 1},
		"a drill with writes":           {all: timelines{copyAt(restored + 1), first(21)}, want: 2, lacks: 1},
	} {
		s := &archive.StoreBackup{Timelines: c.all}
		var got int64
		var text string
		if best, _ := furthestLacked(cluster.DataExtent{Revision: 20, Position: 20}, s, nil); best != nil {
			got, text = best.ID.Number, lackedBy(s, best)
		}
		if got != c.want {
			t.Errorf("%s: timeline %d counts as newer, want %d", name, got, c.want)
		}
		if (text != "") != (c.lacks != 0) || c.lacks != 0 && !strings.Contains(text, archive.TimelineID{Number: c.lacks}.String()) {
			t.Errorf("%s: the advice adds %q, want timeline %d", name, text, c.lacks)
		}
	}
}
