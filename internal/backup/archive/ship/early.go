package ship

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/drivers"
)

// earlyBytes is the least size of an early upload. Each upload costs money, so frequent compactions alone must not cause any.
const earlyBytes = 512 << 10

// stretch is a part of the log, with the size of its entries.
type stretch struct {
	from, to drivers.End
	bytes    int
}

// dueEarly reports whether to upload before the interval ends, because the backup lacks at least earlyBytes.
//
// Once a compaction has passed the end of the backup, the store keeps entries only for the next upload. If those filled the quota, the
// store would give them up, and a healthy backup would get a gap. A place that fails keeps its pause.
func (u *uploader) dueEarly(ctx context.Context) bool {
	c := u.current().cursor
	if c == nil || u.failures > 0 {
		return false
	}
	w := &u.waiting
	if w.from != c.end {
		*w = stretch{from: c.end, to: c.end}
	}
	end := u.source.Store.Index().End.Position
	if w.to.Position >= end {
		return false
	}
	err := u.source.Log.Follow(ctx, w.to, func(b *drivers.Batch) error {
		for _, e := range b.Entries {
			w.bytes += len(e.Meta) + len(e.Value)
		}
		w.to = drivers.End{Position: w.to.Position + int64(len(b.Entries)), Batch: b.ID}
		if w.to.Position >= end || w.bytes >= earlyBytes {
			return errStopReading
		}
		return nil
	})
	return errors.Is(err, errStopReading) && w.bytes >= earlyBytes // the next upload reports a log that cannot be read
}
