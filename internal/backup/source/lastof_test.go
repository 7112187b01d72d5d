package source

import (
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
)

// The first snapshot of a schedule is often older than the first write. It must not give the choice back to the clock.
func TestLastSnapshotDespiteWrongClock(t *testing.T) {
	at := func(revision int64) destination.Snapshot {
		return destination.Snapshot{Revision: revision, Point: lineage.Point{Known: true, Root: 7, Tally: lineage.Tally{Revision: revision}}}
	}
	empty := destination.Snapshot{Revision: 1, Point: lineage.Point{Known: true}}
	ofRelease := destination.Snapshot{Revision: 3}
	for want, byDate := range map[int64][]destination.Snapshot{9: {empty, at(9), at(5)}, 8: {at(8), empty}, 7: {ofRelease, at(7), at(5)}, 3: {at(9), ofRelease}} {
		if got := lastOf(byDate).Revision; got != want {
			t.Errorf("got revision %d, want %d", got, want)
		}
	}
}
