package ship

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

// A read-back decides whether a stored object is intact or bad. A request that fails decides neither.

// putTries is how often an object that will replace others is uploaded before it is given up.
const putTries = 3

// errDiffers means that an object is bad for every server: each upload was acknowledged, and was then read back with other bytes.
var errDiffers = errors.New("differs from what was sent")

// putAndCompare uploads an object that will replace others, and reads it back. Without that, a bucket that stores wrong bytes would cost
// the only good copy. After any error but errDiffers, the place may have the object intact, now or later.
func (s *Shipper) putAndCompare(ctx context.Context, o *archive.Object, data []byte) error {
	var failed error
	for range putTries {
		var stored []byte
		err := s.put(ctx, o, data)
		if err == nil {
			stored, err = s.opts.Place.ReadObject(ctx, o.Name(), 0, o.Size+1)
		}
		switch {
		case err == nil && bytes.Equal(stored, data):
			return nil
		case err != nil && ctx.Err() != nil:
			return err
		case err != nil:
			failed = err
		}
	}
	if failed != nil {
		return failed
	}
	return fmt.Errorf("the stored object %s %w", o.Name(), errDiffers)
}

// intact reports whether a complete base was stored well. Only its last part is in doubt: the writer has read each other part back
// before it sent the next one.
func (s *Shipper) intact(ctx context.Context, b *archive.Base) (bool, error) {
	last := b.Parts[len(b.Parts)-1]
	if good, known := s.checked.Load(last.Name()); known {
		return good.(bool), nil
	}
	_, err := archive.ReadPieces(ctx, s.opts.Place, last)
	provenBad := archive.IsBad(err) && !errors.Is(err, fs.ErrNotExist) // a missing object may only mean that the listing is old
	if err != nil && !provenBad {
		return false, fmt.Errorf("read a base back: %w", err)
	}
	s.checked.Store(last.Name(), err == nil)
	return err == nil, nil
}

// lastBaseIntact reports whether one of the bases at the span's last position with a base is intact.
func (s *Shipper) lastBaseIntact(ctx context.Context, span *archive.Span) (bool, error) {
	return s.intactAt(ctx, span, span.Bases[len(span.Bases)-1])
}

// intactAt reports whether a base of the span is intact, or another one at its position. A bad base may have been taken again.
func (s *Shipper) intactAt(ctx context.Context, span *archive.Span, base *archive.Base) (bool, error) {
	for _, b := range slices.Backward(span.Bases) {
		if b.To != base.To {
			continue
		}
		if good, err := s.intact(ctx, b); good || err != nil {
			return good, err
		}
	}
	return false, nil
}

// hasIntactBase reports whether a span rests on an intact base. A log object shows that its uploader has checked that.
func (s *Shipper) hasIntactBase(ctx context.Context, span *archive.Span) (bool, error) {
	if len(span.Logs) > 0 {
		return true, nil
	}
	return s.lastBaseIntact(ctx, span)
}
