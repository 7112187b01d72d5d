package wait

import (
	"math"
	"testing"
	"time"
)

func TestBackoff(t *testing.T) {
	usual := Backoff{First: time.Second, Max: 5 * time.Second}
	for _, c := range []struct {
		backoff  Backoff
		failures int
		want     time.Duration
	}{
		{usual, -1, 0},
		{usual, 0, 0},
		{usual, 1, time.Second},
		{usual, 2, 2 * time.Second},
		{usual, 3, 4 * time.Second},
		{usual, 4, 5 * time.Second},
		{usual, 35, 5 * time.Second},
		{usual, math.MaxInt, 5 * time.Second},
		{Backoff{First: time.Minute, Max: time.Second}, 1, time.Second},
		{Backoff{First: 1, Max: math.MaxInt64}, 64, math.MaxInt64},
		{Backoff{}, 100, 0},
	} {
		if got := c.backoff.Pause(c.failures); got != c.want {
			t.Errorf("%+v after %d failures: got %v, want %v", c.backoff, c.failures, got, c.want)
		}
	}
}

func TestPollPause(t *testing.T) {
	b := Backoff{First: time.Second, Max: 5 * time.Second}
	for waited, want := range map[time.Duration]time.Duration{0: b.First, 16 * time.Second: 2 * time.Second, time.Hour: b.Max} {
		if got := b.PollPause(waited); got != want {
			t.Errorf("after %v: got %v, want %v", waited, got, want)
		}
	}
}
