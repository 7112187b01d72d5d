package usage

import (
	"cmp"
	"math"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

const (
	// rowBytes estimates what an entry of the log takes beside its key and value.
	rowBytes = 64
	// growthMS is the window of the growth. With less than minGrowthMS of it there is no estimate.
	growthMS, minGrowthMS = 60_000, 5_000
	// kubeCompactionMS is how often Kubernetes' API server compacts by default.
	kubeCompactionMS = 300_000
)

// trend has what the growth is estimated from. Times are in milliseconds.
//
// The size of the database is no good basis: it rises and falls with each compaction, and it lags behind the writes. So the growth is
// that of the live keys, as long as compactions come in time to free the old versions. Otherwise every write counts.
type trend struct {
	now, started int64
	// written is the sum of the writes in the last "measured" milliseconds.
	written  writeCounts
	measured int64
	// These are the times of the last two compactions that the server has seen, or 0.
	compactedAt, compactedBefore int64
	// everCompacted is set if the store has a compact revision. autoEvery is the period of the automatic compaction, or 0.
	everCompacted bool
	autoEvery     int64
	// room is the quota minus the size in use.
	room     int64
	hasQuota bool
}

func (w *writes) trend(now, started int64) trend {
	in := windowOf(now, growthMS)
	w.mu.Lock()
	defer w.mu.Unlock()
	t := trend{now: now, started: started, measured: now - max(in.from, started), compactedAt: w.compactedAt, compactedBefore: w.compactedBefore}
	if w.recent != nil {
		t.written = w.recent.total.sum(in)
	}
	return t
}

// nextCompaction returns the time until the next compaction. The second result is false if none is expected, or if two were missed.
func (t trend) nextCompaction() (int64, bool) {
	every := cmp.Or(t.autoEvery, kubeCompactionMS)
	if t.compactedBefore != 0 {
		every = t.compactedAt - t.compactedBefore
	}
	last := cmp.Or(t.compactedAt, t.started)
	expected := (t.everCompacted || t.autoEvery > 0) && t.now-last < 3*max(every, kubeCompactionMS)
	return max(last+every-t.now, 0), expected
}

// growth returns nil if too little time was measured.
func (t trend) growth() *usagepb.Growth {
	if t.measured < minGrowthMS {
		return nil
	}
	w := t.written
	perMS := float64(w.bytes+rowBytes*w.writes) / float64(t.measured)
	// Right after a compaction the size still includes what the compaction is about to free.
	settled := t.now-t.compactedAt > growthMS
	if wait, expected := t.nextCompaction(); expected && !(t.hasQuota && settled && perMS*float64(wait) >= float64(t.room)) {
		perMS = float64(w.live+rowBytes*(w.newKeys-w.deletes)) / float64(t.measured)
	}
	g := &usagepb.Growth{BytesPerSecond: perMS * 1000, MeasuredMs: t.measured}
	if t.hasQuota && perMS > 0 {
		// The upper limit keeps the result within a time.Duration.
		g.FullInMs = int64(min(max(float64(t.room)/perMS, 1), math.MaxInt64/2e6))
	}
	return g
}
