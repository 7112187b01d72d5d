package pace

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

const far = 40 * near

func TestWindow(t *testing.T) {
	for name, c := range map[string]struct {
		distance, work time.Duration
		overlaps       bool
	}{
		"unknown":        {},
		"nearby":         {distance: near - 1},
		"just far":       {distance: near, overlaps: true},
		"far":            {distance: far, work: far / 8, overlaps: true},
		"very far":       {distance: 100 * far, overlaps: true},
		"very slow disk": {distance: far, work: 10 * far},
	} {
		w := window(c.distance, c.work)
		if w.Depth < 1 || w.Depth > maxDepth || (w.Depth > 1) != c.overlaps {
			t.Errorf("%s: got depth %d, want overlap: %v", name, w.Depth, c.overlaps)
		}
		if c.overlaps && (w.Gap < max(minGap, c.work) || time.Duration(w.Depth)*(w.Gap+1) < c.distance) {
			t.Errorf("%s: %+v must leave time for the work, and cover a round trip", name, w)
		}
	}
}

// Each case begins with one long round trip.
func TestMeter(t *testing.T) {
	repeat := func(n int, step func()) {
		for range n {
			step()
		}
	}
	slowDisk := func(m *Meter) { repeat(2, func() { m.Work(10 * far) }) }
	movedAway := func(periods int) func(*Meter) {
		return func(m *Meter) {
			m.Trip(near / 2)
			repeat(periods, func() { time.Sleep(period); m.Trip(far) })
		}
	}
	for name, c := range map[string]struct {
		then           func(*Meter)
		appends, reads bool // whether they overlap
	}{
		"forgotten":                 {then: (*Meter).Forget},
		"measured again":            {func(m *Meter) { m.Forget(); m.Trip(far) }, true, true},
		"the shortest trip counts":  {then: func(m *Meter) { m.Trip(near / 2); m.Trip(far) }},
		"short trip one period ago": {then: movedAway(1)},
		"short trip long ago":       {movedAway(2), true, true},
		"one stall":                 {func(m *Meter) { m.Work(time.Minute) }, true, true},
		"separate stalls":           {func(m *Meter) { repeat(smoothing, func() { m.Work(time.Minute); m.Work(0) }) }, true, true},
		"slow disk":                 {slowDisk, false, true},
		"the disk recovers":         {func(m *Meter) { slowDisk(m); repeat(4*smoothing, func() { m.Work(near) }) }, true, true},
	} {
		simtime.Test(t, func(t *testing.T) {
			var m Meter
			m.Trip(far)
			c.then(&m)
			if appends, reads := m.Appends(), m.Reads(); (appends.Depth > 1) != c.appends || (reads.Depth > 1) != c.reads {
				t.Errorf("%s: got %+v for appends and %+v for reads, want overlap: %v and %v", name, appends, reads, c.appends, c.reads)
			}
		})
	}
}

func TestSerialAppends(t *testing.T) {
	var m Meter
	m.Trip(far)
	if w := m.SerialAppends(far); w.Depth != maxSerialDepth || maxSerialDepth*w.Gap < far {
		t.Errorf("%+v must be shallow, and cover a round trip", w)
	}
	if w := m.SerialAppends(2 * far); w.Depth != 1 {
		t.Errorf("got %+v behind an overdue batch", w)
	}
}
