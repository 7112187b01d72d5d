package cluster

import (
	"testing"
	"time"
)

func TestHandoverBackoff(t *testing.T) {
	var p handoverBackoff
	now := time.Now()
	due := func(after time.Duration) {
		t.Helper()
		if now = now.Add(after); after > 0 && p.over(now.Add(-time.Millisecond)) {
			t.Errorf("handed on before %v", after)
		}
		if !p.over(now) {
			t.Errorf("not handed on after %v", after)
		}
	}
	p.reset()
	due(0)
	for pause := leaderCheck; pause < maxHandoverPause; pause *= 2 {
		due(pause)
	}
	due(maxHandoverPause)
	p.reset()
	due(leaderCheck)
	due(2 * leaderCheck)
}
