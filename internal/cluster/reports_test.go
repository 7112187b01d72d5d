package cluster

import (
	"testing"
	"time"
)

func TestRemovalBelievedOnlyWithoutLeader(t *testing.T) {
	const timeout = 3 * time.Second
	type heard struct {
		led  bool
		at   time.Duration
		want bool
	}
	for what, all := range map[string][]heard{
		"no leader":                {{false, 0, false}, {false, time.Second, false}, {false, 2 * time.Second, false}, {false, 3 * time.Second, true}},
		"a leader":                 {{true, 0, false}, {true, 2 * time.Second, false}, {true, 4 * time.Second, false}, {true, 6 * time.Second, false}},
		"an election":              {{true, 0, false}, {false, time.Second, false}, {false, 3 * time.Second, false}, {true, 3500 * time.Millisecond, false}, {false, 4 * time.Second, false}, {false, 6 * time.Second, false}, {false, 7 * time.Second, true}},
		"one election and another": {{false, 0, false}, {false, time.Second, false}, {false, time.Hour, false}, {false, time.Hour + 2*time.Second, false}, {false, time.Hour + 3*time.Second, true}},
	} {
		var h removalReports
		began := time.Now()
		for _, x := range all {
			if got := h.noteReport(x.led, began.Add(x.at), timeout); got != x.want {
				t.Errorf("%s: believed = %v at %v, want the opposite", what, got, x.at)
			}
		}
	}
}
