package store

import "math"

// A Hold keeps the scrubber from removing entries that a reader of the log still needs.
type Hold interface {
	// Limit is sqllog.Options.Backup.
	Limit() (position int64, firm bool)
	// Overruled is called when the store lets its scrubber pass the limit. It must not block.
	Overruled()
}

const (
	// While a hold stands still, a store keeps superseded keys and values for it. They are firm up to 1/firmPart of the quota or the disk.
	firmPart = 20
	// maxHeld limits them in a store without a quota.
	maxHeld = 2 << 30
)

// boundedHold lets the quota and the disk limit what is kept for Attachment.Hold. Only the scrubber uses it.
type boundedHold struct {
	store *Store
	// keptBefore is the size of the retained entries when the limit moved to limitAt.
	keptBefore, limitAt int64
}

// limit implements sqllog.Options.Backup.
func (h *boundedHold) limit() (position int64, firm bool) {
	s := h.store
	position, firm = s.hold.Limit()
	kept := s.Data.RetentionStats().Bytes
	quota := s.Settings.QuotaBackendBytes
	if position != h.limitAt || kept < h.keptBefore {
		h.keptBefore = kept
		h.limitAt = position
	}
	if quota <= 0 && kept-h.keptBefore > maxHeld {
		s.hold.Overruled()
		return math.MaxInt64, false
	}
	if disk := s.diskBytes.Load(); disk > 0 {
		quota = min(quota, disk)
	}
	return position, firm && kept-h.keptBefore <= quota/firmPart
}
