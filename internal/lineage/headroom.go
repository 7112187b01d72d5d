package lineage

import (
	"math"
	"time"
)

// This file chooses the first revision of a store that is restored, replaced, or found to have gone back.
//
// Clients remember revisions. If such a store gave one of those to another write, a watcher would miss changes, and a compare could
// succeed by mistake. So [FirstRevision] begins above the highest revision that anybody knows. A floor, which follows the clock, stands in for the
// revisions that nobody knows.
//
//   - The result is at least the known revision plus a fixed distance, whatever the clock says.
//   - The floor rises faster than any store writes. So the floor is above every revision of a store that began at or below it.
//   - The clock adds less than 2^48. A clock that is far ahead leaves room for millions of restores below 2^53.
//   - A store may be above the floor, because of the distance or a wrong clock. Two raises from one revision would then be equal.
//     A drift with the clock keeps them apart.
//
// The package reads no clock.

const (
	// RestoreDistance is the distance of a restore: a week at 1,500 writes a second. Earlier releases recognize a restore by it.
	RestoreDistance = 1_000_000_000
	// UnattendedDistance is the distance by which a server raises its own store.
	UnattendedDistance = RestoreDistance / 5
	// TermDistance covers the elections that a store may have held since its term was read.
	TermDistance = 1_000_000

	// MaxExactRevision is the limit below which JSON and Prometheus keep every digit of a revision.
	MaxExactRevision = 1 << 53
	// MaxKnownRevision is the highest revision that can be raised. Only an operator's flag or another program takes a store above Exact.
	MaxKnownRevision = math.MaxInt64 / 2
)

// Stored revisions depend on these values, so the floor of a given time must never fall. It reaches maxFloor in 2061.
const (
	floorBegins    = 1_767_225_600_000 // 1 January 2026, in Unix milliseconds
	floorPerMilli  = 250
	maxFloor       = 1 << 48
	driftWrapsFrom = UnattendedDistance / 4 // the drift is 1 for each millisecond, and wraps after 14 hours

	// A restore of a store that is less than pacedWithin ahead of the floor rises with a fifth of the floor's pace, which outruns any store.
	pacedWithin, paceDivisor = 5 * RestoreDistance, 5
)

// RaiseCause says why a store needs a first revision.
type RaiseCause int

const (
	// CauseRestored is a restore, a recovery, a repair or a replacement.
	CauseRestored RaiseCause = iota
	// CauseSuspected is a server's own raise, when nothing shows how far the store had got.
	CauseSuspected
	// CauseShown is a server's own raise above a history that a backup, a peer or a file shows.
	//
	// It takes no floor, so it is below every restore of the lost history, whatever the clocks say. Two such raises together are below half
	// of Revisions. All releases take a larger raise for an operator's recovery, so an old copy would outrank its cluster.
	CauseShown
)

// FirstRevision returns the first revision of a store whose clients may have seen the known one. The zero time stands for no clock.
func FirstRevision(cause RaiseCause, known int64, now time.Time) int64 {
	floor := RevisionFloor(now)
	drift := floor / floorPerMilli % driftWrapsFrom
	switch cause {
	case CauseRestored:
		if floor > 0 {
			drift = max(drift, (floor-known+pacedWithin)/paceDivisor)
		}
		return max(known+drift+RestoreDistance, floor)
	case CauseSuspected:
		return max(known+drift+UnattendedDistance, floor)
	}
	return known + drift + UnattendedDistance
}

// RevisionFloor returns the revision that stands for a time. It is 0 if the clock must be wrong. A capped value would put all later
// restores below this one.
func RevisionFloor(now time.Time) int64 {
	if ms := now.UnixMilli() - floorBegins; ms > 0 && ms < maxFloor/floorPerMilli {
		return ms * floorPerMilli
	}
	return 0
}
