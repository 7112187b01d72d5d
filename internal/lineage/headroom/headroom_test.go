package headroom

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func year(n int) time.Time { return time.Date(n, 3, 1, 0, 0, 0, 0, time.UTC) }

var (
	today  = year(2027)
	clocks = []time.Time{{}, year(1970), year(2025), today, today.Add(13 * time.Hour), year(2060), year(2062), year(2300), year(9999), year(200_000)}
	knowns = []int64{0, 6, Revisions + 56, Floor(today) - 1, Floor(today) + Revisions, maxFloor}
)

// Stores have revisions from this floor, so a later release must not give less.
func TestFloorIsFixed(t *testing.T) { assert.Equal(t, Floor(today), 9_158_400_000_000) }

func TestBoundsHoldWithAnyClock(t *testing.T) {
	for _, known := range knowns {
		for _, now := range clocks {
			if first := First(Restored, known, now); first < known+Revisions || first > Exact/16 {
				t.Errorf("a restore of %d at %v begins at %d", known, now, first)
			}
			if first := First(Suspected, known, now); first < known+Unattended || first > First(Restored, known, now) {
				t.Errorf("a suspected loss of %d at %v leads to %d", known, now, first)
			}
			shown := First(Shown, known, now)
			if shown < known+Unattended || 2*(shown-known) >= Revisions/2 {
				t.Errorf("a shown loss of %d at %v leads to %d", known, now, shown)
			}
			for _, other := range clocks {
				if restored := First(Restored, known, other); restored-shown < Revisions/2 {
					t.Errorf("a restore at %v begins at %d, after a raise at %v to %d", other, restored, now, shown)
				}
			}
		}
	}
}

// The second raise knows nothing of the first, whose store has taken 500 writes a second.
func TestSecondRaiseIsAboveTheFirst(t *testing.T) {
	for _, cause := range []Cause{Restored, Suspected, Shown} {
		for _, known := range knowns {
			if first, second := First(cause, known, today), First(cause, known, today.Add(time.Minute)); second <= first+60*500 {
				t.Errorf("cause %d, known %d: revision %d follows %d", cause, known, second, first)
			}
		}
	}
}

// A store has been restored up to three times within minutes. Its snapshot is then restored twice, with 40,000 writes a second between.
func TestBusyStoreIsRestoredTwiceSoonAfterARestore(t *testing.T) {
	known := int64(6)
	for restores := 1; restores <= 3; restores++ {
		known = First(Restored, known, today)
		if first, second := First(Restored, known, today.Add(time.Minute)), First(Restored, known, today.Add(2*time.Minute)); second <= first+60*40_000 {
			t.Errorf("after %d restores, revision %d follows %d", restores, second, first)
		}
	}
}

func TestAbsurdClockLeavesNoTrace(t *testing.T) {
	assert.Equal(t, First(Restored, 6, year(2100)), 6+Revisions)
}
