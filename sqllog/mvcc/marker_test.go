package mvcc

import "testing"

// The distance between two revisions need not fit into a 32-bit int.
func TestLastMarkerFarApart(t *testing.T) {
	markers := []marker{{rev: 5}, {rev: 3 << 30}, {rev: 1 << 40}}
	for rev, want := range map[int64]int{4: -1, 5: 0, 3<<30 - 1: 0, 3 << 30: 1, 1 << 39: 1, 1 << 41: 2} {
		if got := lastMarker(markers, rev); got != want {
			t.Errorf("revision %d: got marker %d, want %d", rev, got, want)
		}
	}
}
