package lineage

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func year(n int) time.Time { return time.Date(n, 3, 1, 0, 0, 0, 0, time.UTC) }

var (
	today  = year(2027)
	clocks = []time.Time{{}, year(1970), year(2025), today, today.Add(13 * time.Hour), year(2060), year(2062), year(2300), year(9999), year(200_000)}
	knowns = []int64{0, 6, RestoreDistance + 56, RevisionFloor(today) - 1, RevisionFloor(today) + RestoreDistance, maxFloor}
)

// Stores have revisions from this floor, so a later release must not give less.
func TestFloorIsFixed(t *testing.T) { assert.Equal(t, RevisionFloor(today), 9_158_400_000_000) }

func TestBoundsHoldWithAnyClock(t *testing.T) {
	for _, known := range knowns {
		for _, now := range clocks {
			if first := FirstRevision(CauseRestored, known, now); first < known+RestoreDistance || first > MaxExactRevision/16 {
				t.Errorf("a restore of %d at %v begins at %d", known, now, first)
			}
			if first := FirstRevision(CauseSuspected, known, now); first < known+UnattendedDistance || first > FirstRevision(CauseRestored, known, now) {
				t.Errorf("a suspected loss of %d at %v leads to %d", known, now, first)
			}
			shown := FirstRevision(CauseShown, known, now)
			if shown < known+UnattendedDistance || 2*(shown-known) >= RestoreDistance/2 {
				t.Errorf("a shown loss of %d at %v leads to %d", known, now, shown)
			}
			for _, other := range clocks {
				if restored := FirstRevision(CauseRestored, known, other); restored-shown < RestoreDistance/2 {
					t.Errorf("a restore at %v begins at %d, after a raise at %v to %d", other, restored, now, shown)
				}
			}
		}
	}
}

// The second raise knows nothing of the first, whose store has taken 500 writes a second.
func TestSecondRaiseIsAboveTheFirst(t *testing.T) {
	for _, cause := range []RaiseCause{CauseRestored, CauseSuspected, CauseShown} {
		for _, known := range knowns {
			if first, second := FirstRevision(cause, known, today), FirstRevision(cause, known, today.Add(time.Minute)); second <= first+60*500 {
				t.Errorf("cause %d, known %d: revision %d follows %d", cause, known, second, first)
			}
		}
	}
}

// A store has been restored up to three times within minutes. Its snapshot is then restored twice, with 40,000 writes a second between.
func TestBusyStoreIsRestoredTwiceSoonAfterARestore(t *testing.T) {
	known := int64(6)
	for restores := 1; restores <= 3; restores++ {
		known = FirstRevision(CauseRestored, known, today)
		if first, second := FirstRevision(CauseRestored, known, today.Add(time.Minute)), FirstRevision(CauseRestored, known, today.Add(2*time.Minute)); second <= first+60*40_000 {
			t.Errorf("after %d restores, revision %d follows %d", restores, second, first)
		}
	}
}

func TestAbsurdClockLeavesNoTrace(t *testing.T) {
	assert.Equal(t, FirstRevision(CauseRestored, 6, year(2100)), 6+RestoreDistance)
}
