// Package pace decides how far the appends and the reads of a driver overlap.
//
// Overlap saves the wait for an earlier round trip. But it makes batches smaller, which costs CPU time and syncs. So work overlaps only
// if most of its time goes to the network. No result depends on these decisions.
package pace

import (
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

const (
	// near is the shortest round trip that is worth any overlap.
	near = time.Millisecond
	// A round trip is remembered for one to two periods.
	period = 30 * time.Second

	maxDepth = 32
	// maxSerialDepth is the most syncs that a write can find ahead of it. A shallow window costs 1/16 of a round trip on average.
	maxSerialDepth = 8
	minGap         = 500 * time.Microsecond
	// smoothing is about the number of appends over which their work is averaged.
	smoothing = 16
)

// Meter measures a log's network and disk. The zero value allows no overlap. It is safe for concurrent use.
type Meter struct {
	mu sync.Mutex
	// shortest has the shortest round trips of this period and of the last. Longer ones have waited for something else than the network.
	shortest [2]time.Duration
	since    time.Time
	work     time.Duration // the average
	lastWork time.Duration
}

// Trip records the duration of an exchange that needs no disk.
func (m *Meter) Trip(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.since.IsZero():
		m.shortest = [2]time.Duration{d, d}
		m.since = time.Now()
	case time.Since(m.since) >= period:
		m.shortest = [2]time.Duration{d, m.shortest[0]}
		m.since = time.Now()
	default:
		m.shortest[0] = min(m.shortest[0], d)
	}
}

// Forget drops the round trips. It is called when the other side has changed.
func (m *Meter) Forget() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.shortest = [2]time.Duration{}
	m.since = time.Time{}
}

// Work records the part of an append that cannot overlap with another, such as its sync.
func (m *Meter) Work(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	usual, twice := 2*m.work+near, min(d, m.lastWork)
	m.lastWork = d
	if twice > max(usual, m.distance()) {
		m.work = twice // the disk has become slow, and needs large batches at once
		return
	}
	d = min(max(d, 0), usual) // a single stall must not end the overlap
	m.work += (d - m.work) / smoothing
}

// Distance returns the round trip of the network, or 0 if it is not known.
func (m *Meter) Distance() time.Duration {
	distance, _ := m.read()
	return distance
}

func (m *Meter) read() (distance, work time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.distance(), m.work
}

func (m *Meter) distance() time.Duration { return min(m.shortest[0], m.shortest[1]) }

// Appends returns the window for batches.
func (m *Meter) Appends() drivers.Window { return window(m.read()) }

// SerialAppends is like Appends, for a log that syncs each batch by itself. If its disk slows down, every batch in flight delays all
// later writes. So the window is shallow, and is closed while the oldest batch is overdue. The parameter is that batch's age.
func (m *Meter) SerialAppends(oldest time.Duration) drivers.Window {
	w := m.Appends()
	span := time.Duration(w.Depth) * w.Gap
	switch {
	case oldest > span+span/2:
		return drivers.Window{Depth: 1}
	case w.Depth > maxSerialDepth:
		return drivers.Window{Depth: maxSerialDepth, Gap: span / maxSerialDepth}
	}
	return w
}

// Reads returns the window for rounds of reads.
func (m *Meter) Reads() drivers.Window { return window(m.Distance(), 0) }

// window has room for one round trip. More would only queue up at the other side.
func window(distance, work time.Duration) drivers.Window {
	if distance < max(near, work) {
		return drivers.Window{Depth: 1}
	}
	gap := max(work, minGap, distance/maxDepth)
	return drivers.Window{Depth: min(int(distance/gap)+2, maxDepth), Gap: gap}
}
