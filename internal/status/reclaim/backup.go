package reclaim

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	// pressedPercent is the part of the quota from which a server no longer keeps compacted history for its continuous backup.
	pressedPercent = 80
	// backupPatience limits the wait for an upload. Writes may be failing meanwhile.
	backupPatience, backupCheck = 30 * time.Second, time.Second
)

// risksBackup reports whether a compaction up to a moment may delete changes that the continuous backup lacks.
func (s *state) risksBackup(unixMs int64) bool {
	return s.any(func(m member) bool {
		return m.ContinuousBackup != nil && (m.diskFull() || m.QuotaBytes > 0 && m.SizeBytes >= m.QuotaBytes/100*pressedPercent)
	}) && !s.any(func(m member) bool { return m.ContinuousBackup.GetLastUnixMs() >= unixMs })
}

func (s *state) uploadsSoon() bool {
	return s.any(func(m member) bool {
		b := m.ContinuousBackup
		return b.GetInCharge() && !b.Failing && b.IntervalMs < backupPatience.Milliseconds()
	})
}

// awaitBackup reports whether a compaction that leaves so much history is safe for the continuous backup. A compaction
// ahead of the upload would take versions from the backup that it never gets.
func (r *run) awaitBackup(ctx context.Context, keep time.Duration) bool {
	moment, deadline := r.now.ago(keep), time.Now().Add(backupPatience)
	for r.now.risksBackup(moment) {
		if !r.now.uploadsSoon() || time.Now().After(deadline) || !wait.Sleep(ctx, backupCheck) || r.measureAgain(ctx) != nil {
			return false
		}
	}
	return true
}
