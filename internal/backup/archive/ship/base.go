package ship

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// A base reads at most this many values, or bytes, at once.
	valuesAtOnce, bytesAtOnce = 1024, 1 << 20
	// maxPause limits the pause of a paced base after one read.
	maxPause = 100 * time.Millisecond
)

// baseWriter uploads the live state of one moment.
type baseWriter struct {
	*Shipper
	at     time.Time
	paced  bool
	packer *archive.Packer
	// part describes the part that is being filled.
	part   archive.Object
	pieces []*archive.Piece
	size   int64
}

// writeBase uploads a base. The caller must keep the scrubber's limit below m. A paced base works at most half of the time.
func (s *Shipper) writeBase(ctx context.Context, m *moment, paced bool) error {
	w := &baseWriter{Shipper: s, at: m.wall, paced: paced, packer: archive.NewPacker(s.opts.Recipients)}
	w.part = archive.Object{Store: m.store, Timeline: m.timeline, Kind: archive.KindBase, Keys: archive.KeysOf(s.opts.Recipients), Tag: rand.Uint32()}
	w.part.To, w.part.ToRev, w.part.Latest = m.end, m.rev, max(m.wall.UnixMilli(), 1)
	err := w.write(ctx, m.index)
	if err == nil {
		s.checked.Store(w.part.Name(), true)
		return nil
	}
	// Once the last part was sent, the base may be complete in spite of the error, and another server may come to rely on it.
	// So it stays, unless it is proven bad.
	if !w.part.Final || errors.Is(err, errDiffers) {
		w.removeParts(ctx)
	}
	return fmt.Errorf("take a base: %w", err)
}

// removeParts removes the parts of a failed base, the last one first. It stops at an error, because readers would report a hole among the
// parts as damage. The keeper removes the rest after a later base.
func (w *baseWriter) removeParts(ctx context.Context) {
	for part := w.part; part.Number >= 0; part.Number-- {
		if err := w.opts.Place.RemoveObject(ctx, part.Name()); err != nil {
			return
		}
		part.Final = false
	}
}

func (w *baseWriter) write(ctx context.Context, ix *mvcc.Index) error {
	compact := ix.Rev
	if compact == 1 {
		compact = 0 // nothing was ever written
	}
	r := mvcc.NewRestorer(compact, func(e drivers.Entry) error { return w.add(ctx, e) })
	if err := w.writeKeys(ctx, r, ix); err != nil {
		return err
	}
	if err := r.Finish(ix.Metadata()); err != nil {
		return err
	}
	if err := r.Descend(ix.Lineage(), ix.Rev); err != nil {
		return err
	}
	if err := w.pack(); err != nil {
		return err
	}
	w.part.Final = true
	return w.flush(ctx)
}

// liveKey is a key whose value is not read yet.
type liveKey struct {
	key string
	*mvcc.Version
}

// writeKeys passes the live keys to r, with their values.
func (w *baseWriter) writeKeys(ctx context.Context, r *mvcc.Restorer, ix *mvcc.Index) error {
	var keys []liveKey
	size := 0
	for key, v := range ix.InLogOrder() {
		keys = append(keys, liveKey{key, v})
		size += int(v.Size)
		if len(keys) < valuesAtOnce && size < bytesAtOnce {
			continue
		}
		if err := w.writeSome(ctx, r, keys); err != nil {
			return err
		}
		keys, size = keys[:0], 0
	}
	return w.writeSome(ctx, r, keys)
}

func (w *baseWriter) writeSome(ctx context.Context, r *mvcc.Restorer, keys []liveKey) error {
	if len(keys) == 0 {
		return nil
	}
	began, positions := time.Now(), make([]int64, len(keys))
	for i, k := range keys {
		positions[i] = k.Position
	}
	values, err := w.source.Store.PastValues(ctx, positions)
	if err != nil {
		return err
	}
	for i, k := range keys {
		if err := r.Put(k.key, k.Version, values[i]); err != nil {
			return err
		}
	}
	if w.paced && !wait.Sleep(ctx, min(time.Since(began), maxPause)) {
		return ctx.Err()
	}
	return nil
}

func (w *baseWriter) add(ctx context.Context, e drivers.Entry) error {
	if err := w.packer.Add(&drivers.Batch{Time: w.at, Entries: []drivers.Entry{e}}); err != nil || int64(w.packer.Bytes()) < w.tuning.pieceBytes {
		return err
	}
	if err := w.pack(); err != nil || w.size < w.tuning.objectBytes {
		return err
	}
	return w.flush(ctx)
}

func (w *baseWriter) pack() error {
	if w.packer.Empty() {
		return nil
	}
	p, err := w.packer.Pack(0)
	if err == nil {
		w.pieces, w.size = append(w.pieces, p), w.size+p.Size()
	}
	return err
}

// flush uploads the part, and begins the next one.
func (w *baseWriter) flush(ctx context.Context) error {
	data := archive.Encode(&w.part, w.pieces)
	w.pieces, w.size = nil, 0
	err := w.putAndCompare(ctx, &w.part, data)
	if err == nil && !w.part.Final {
		w.part.Number++
	}
	return err
}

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
