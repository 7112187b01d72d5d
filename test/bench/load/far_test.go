package load

import (
	"context"
	"errors"
	"testing"
	"time"
)

// The null server responds without crossing a proxy.
func TestWriteFasterThanRoundTripFails(t *testing.T) {
	for _, kind := range []traffic{randomCreates, randomGets, busyCreates} {
		l := far{servers: 1, traffic: kind}.loads(60_000)[0]
		if _, err := l.Do(t.Context(), nullRun(t)); !errors.Is(err, errTooFast) {
			t.Errorf("traffic %d: %v, want errTooFast", kind, err)
		}
	}
}

func TestArrivalRate(t *testing.T) {
	if got := len(plan{measure: 100 * time.Second}.arrivals()) / 100; got < 295 || got > 305 {
		t.Errorf("%d arrivals a second, want 300", got)
	}
}

func TestArrivalsContinueDuringStall(t *testing.T) {
	p := plan{measure: 50 * time.Millisecond}
	times := p.arrivals()
	lastStarted := make(chan struct{})
	out, err := new(Run).driveOpen(t.Context(), &node{shared: []conn{{}}}, p, func(_ context.Context, w *worker) error {
		if w.done == len(times)-1 {
			close(lastStarted)
		}
		<-lastStarted
		return nil
	})
	if longest := out.hist.Quantile(1); err != nil || out.counted != len(times) || longest < p.measure/2 {
		t.Errorf("counted %d of %d operations, the longest with %v: %v", out.counted, len(times), longest, err)
	}
}
