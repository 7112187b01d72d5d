package drivertest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

func testEmpty(f *fixture) {
	f.wantError("scrub on an empty log", asRefusal(f.l.Scrub(f.Context(), []int64{1})), errRefused)
	if err := f.l.Scrub(f.Context(), nil); err != nil {
		f.Errorf("scrub of nothing: %v", err)
	}
	f.wantError("values of an empty log", f.l.Values(f.Context(), []int64{1}, make([][]byte, 1)), drivers.ErrScrubbed)
	if err := f.l.Values(f.Context(), nil, nil); err != nil {
		f.Errorf("values of nothing: %v", err)
	}
	f.wantError("follow beyond the end", f.l.Follow(f.Context(), drivers.End{Position: 1}, noBatch), drivers.ErrDiverged)
	ctx, cancel := context.WithCancel(f.Context())
	cancel()
	f.wantError("follow an empty log", f.l.Follow(ctx, drivers.End{}, noBatch), context.Canceled)
}

func testRoundTrip(f *fixture) {
	all := make([]byte, 256)
	for i := range all {
		all[i] = byte(i)
	}
	large := randomBytes(f.rand, 4<<20)
	entries := []drivers.Entry{
		{Kind: 0, Meta: []byte{0}, Value: nil},
		{Kind: 255, Meta: []byte{0xff}, Value: []byte{}},
		{Kind: 1, Meta: all, Value: all},
		{Kind: 2, Meta: []byte("'; DROP TABLE log; --\x00"), Value: []byte{0}},
		{Kind: 3, Meta: bytes.Repeat(all, 256), Value: []byte("a meta of 64 KiB")},
		{Kind: 4, Meta: []byte("m"), Value: large},
		{Kind: 5, Meta: []byte("m"), Value: make([]byte, 4<<20)},
		{Kind: 6, Meta: []byte{0xc3, 0x28}, Value: []byte{0xc3, 0x28}}, // not UTF-8
	}
	few := entries[:4] // without the large ones
	ids := []drivers.BatchID{{1}, {15: 1}, {0xff, 15: 0xff}, {0, 1}}
	for i, at := range []time.Time{time.UnixMilli(0), time.Now(), time.UnixMilli(1), time.Unix(1<<33, 999_999_999)} {
		b := &drivers.Batch{ID: ids[i], Time: at, Server: []uint64{0, 1, math.MaxInt64 + 1, math.MaxUint64}[i], Entries: few}
		f.append(b)
	}
	// Also append each entry alone, so that each one ends a batch.
	for i := range entries {
		f.append(&drivers.Batch{ID: drivers.BatchID{2, byte(i)}, Time: time.Now(), Entries: entries[i : i+1]})
	}
	f.append(&drivers.Batch{ID: drivers.BatchID{3}, Time: time.Now(), Entries: entries})
	for size := 0; size < 5000; size += 97 {
		f.append(f.batch(1, size))
	}
}

func testHugeBatch(f *fixture) {
	f.grow(2, 3)
	f.append(f.batch(sweep.Count(200_000), 20))
	f.grow(2, 3)
	f.append(f.batch(10, 1<<20))
}

func testBadBatch(f *fixture) {
	f.grow(2, 3)
	bad := f.batch(3, 3)
	bad.Entries[1].Meta = []byte{}
	for what, b := range map[string]*drivers.Batch{
		"an empty batch":          {ID: drivers.BatchID{1}, Time: time.Now()},
		"an entry without a meta": bad,
	} {
		err := f.l.Append(f.Context(), f.want.end(), b)
		f.wantError(what, asRefusal(err), errRefused)
	}
}

func testConflict(f *fixture) {
	f.conflicts(drivers.End{Position: 1}, drivers.End{Batch: drivers.BatchID{1}}, drivers.End{Position: -1})
	for range 5 {
		f.grow(1, 4)
		end := f.want.end()
		other := end
		other.Batch[15]++
		f.conflicts(
			drivers.End{},
			other,
			drivers.End{Position: end.Position},
			drivers.End{Position: end.Position + 1, Batch: end.Batch},
			drivers.End{Position: end.Position - 1, Batch: end.Batch},
			f.want.endOf(len(f.want.batches)-1),
			drivers.End{Position: math.MaxInt64, Batch: end.Batch},
		)
	}
	f.reopen()
	f.conflicts(f.want.endOf(len(f.want.batches) - 1))
}

// conflicts calls Append with each of the given values as the expected end of the log. Every call must fail with ErrConflict.
func (f *fixture) conflicts(ends ...drivers.End) {
	f.Helper()
	for _, end := range ends {
		f.wantError("append after another end", f.l.Append(f.Context(), end, f.batch(2, 10)), drivers.ErrConflict)
	}
}

// Append must return ErrConflict if the caller's expected end of the log is outdated, even if the entries just after that end were
// scrubbed. A driver that detects conflicts only by duplicate primary keys would accept such an append.
func testConflictOverHoles(f *fixture) {
	f.grow(1, 4)
	stale := f.want.end()
	f.append(f.batch(4, 10))
	p := stale.Position
	f.scrub(p+1, p+2, p+3)
	f.wantError("append into holes", f.l.Append(f.Context(), stale, f.batch(2, 10)), drivers.ErrConflict)
	f.scrub(p)
	f.wantError("append into holes", f.l.Append(f.Context(), stale, f.batch(2, 10)), drivers.ErrConflict)
}

func testByteOwnership(f *fixture) {
	b := f.batch(5, 100)
	for i := range b.Entries {
		b.Entries[i].Position = 77 // Append must ignore this field
	}
	kept := cloneBatch(b)
	f.append(b)
	for i := range b.Entries {
		e, k := &b.Entries[i], &kept.Entries[i]
		if e.Position != 77 || e.Kind != k.Kind || !bytes.Equal(e.Meta, k.Meta) || !bytes.Equal(e.Value, k.Value) {
			f.Errorf("append has changed entry %d", i)
		}
		clear(e.Meta)
		clear(e.Value)
	}
	// Overwrite the bytes that each read method returns. That must not change the log.
	for _, opts := range []drivers.ScanOptions{{}, {Values: true}} {
		got, err := scan(f.Context(), f.l, opts)
		if err != nil {
			f.Fatal(err)
		}
		for _, e := range got {
			clear(e.Meta)
			clear(e.Value)
		}
	}
	values := make([][]byte, 1)
	if err := f.l.Values(f.Context(), []int64{1}, values); err != nil {
		f.Fatal(err)
	}
	clear(values[0])
	err := f.l.Follow(f.Context(), drivers.End{}, func(b *drivers.Batch) error {
		for i := range b.Entries {
			clear(b.Entries[i].Meta)
			clear(b.Entries[i].Value)
		}
		return errEnough
	})
	f.wantError("follow", err, errEnough)
}

func testDoubt(f *fixture, d Doubt) {
	f.grow(3, 4)
	for range 3 {
		after, b := f.want.end(), f.batch(3, 100)
		f.h.Doubt(f.T, f.l, d)
		f.wantError("append", f.l.Append(f.Context(), after, b), drivers.ErrUncertain)
		for range 2 {
			f.wantError("append before ReadIndex", f.l.Append(f.Context(), after, f.batch(1, 1)), drivers.ErrUnresolved)
			f.wantError("scrub before ReadIndex", f.l.Scrub(f.Context(), []int64{1}), drivers.ErrUnresolved)
		}
		if err := f.l.Values(f.Context(), []int64{1}, make([][]byte, 1)); err != nil {
			f.Errorf("values before ReadIndex: %v", err)
		}
		if d.Done {
			f.want.append(b)
		}
		f.compareBounds()
		if d.Done {
			f.wantError("append at the old end", f.l.Append(f.Context(), after, f.batch(1, 1)), drivers.ErrConflict)
		}
		f.examine()
		f.grow(2, 4)
	}
	f.scrub(1)
}

func testDoubtfulScrub(f *fixture, d Doubt) {
	f.grow(5, 4)
	f.h.Doubt(f.T, f.l, d)
	f.wantError("scrub", f.l.Scrub(f.Context(), []int64{1, 3}), drivers.ErrUncertain)
	f.wantError("append before ReadIndex", f.l.Append(f.Context(), f.want.end(), f.batch(1, 1)), drivers.ErrUnresolved)
	if d.Done {
		f.want.scrub([]int64{1, 3})
	}
	f.examine()
	f.scrub(1, 2, 3)
	f.grow(2, 4)
}

// belated is a cancelled context. It is used to test that ReadIndex reports the cancellation even if the read's result is ready too.
// To make sure that the result is ready, the Done method runs a second ReadIndex before it returns.
type belated struct {
	context.Context
	f *fixture
}

func (b belated) Done() <-chan struct{} {
	if _, err := b.f.l.ReadIndex(b.f.Context()); err != nil {
		b.f.Errorf("read index: %v", err)
	}
	return b.Context.Done()
}

func testEndedContext(f *fixture) {
	f.grow(3, 4)
	ctx, cancel := context.WithCancel(f.Context())
	cancel()
	for range 30 { // repeat, because a select between the answer and ctx.Done chooses at random
		_, err := f.l.ReadIndex(belated{ctx, f})
		f.wantError("read index", err, context.Canceled)
	}
	f.wantError("append", f.l.Append(ctx, f.want.end(), f.batch(1, 1)), context.Canceled)
	f.wantError("scan", f.l.Scan(ctx, drivers.ScanOptions{}, noEntries), context.Canceled)
	f.wantError("follow", f.l.Follow(ctx, drivers.End{}, noBatch), context.Canceled)
	f.wantError("values", f.l.Values(ctx, []int64{1}, make([][]byte, 1)), context.Canceled)
	f.wantError("scrub", f.l.Scrub(ctx, []int64{1}), context.Canceled)
}

func testClosed(f *fixture) {
	f.grow(3, 4)
	following := make(chan error)
	begun := make(chan struct{}, len(f.want.batches))
	go func() {
		following <- f.l.Follow(f.Context(), drivers.End{}, func(*drivers.Batch) error {
			begun <- struct{}{}
			return nil
		})
	}()
	for range f.want.batches {
		receive(f, "the first batch", begun)
	}
	for range 2 {
		if err := f.l.Close(); err != nil {
			f.Fatalf("close: %v", err)
		}
	}
	f.wantError("follow", <-following, drivers.ErrClosed)
	_, err := f.l.ReadIndex(f.Context())
	f.wantError("read index", err, drivers.ErrClosed)
	f.wantError("append", f.l.Append(f.Context(), f.want.end(), f.batch(1, 1)), drivers.ErrClosed)
	f.wantError("scan", f.l.Scan(f.Context(), drivers.ScanOptions{}, noEntries), drivers.ErrClosed)
	f.wantError("follow", f.l.Follow(f.Context(), drivers.End{}, noBatch), drivers.ErrClosed)
	f.wantError("values", f.l.Values(f.Context(), []int64{1}, make([][]byte, 1)), drivers.ErrClosed)
	f.wantError("scrub", f.l.Scrub(f.Context(), []int64{1}), drivers.ErrClosed)
	f.l = f.open()
}

func testSecondOpen(f *fixture) {
	f.grow(3, 4)
	second, err := f.h.Open(f.place)
	if !f.h.Shared {
		f.wantError("a second open", err, drivers.ErrLocked)
		f.grow(3, 4)
		return
	}
	if err != nil {
		f.Fatalf("a second open: %v", err)
	}
	defer second.Close()
	for range 5 {
		after := f.want.end()
		f.appendTo(second, f.batch(3, 10))
		f.compareBounds()
		f.wantError("append", f.l.Append(f.Context(), after, f.batch(1, 1)), drivers.ErrConflict)
		f.grow(1, 4)
		f.wantError("append", second.Append(f.Context(), after, f.batch(1, 1)), drivers.ErrConflict)
	}
}

// testTogether runs a writer, a scrubber and all kinds of readers concurrently. The scrubber skips every fourth position, so that
// readers can always expect an entry there.
func testTogether(f *fixture) {
	const batches, readers = 120, 6
	var shared struct {
		sync.RWMutex
		want model
	}
	ctx, cancel := context.WithCancel(f.Context())
	errs := make(chan error, readers+1)
	for i := range readers {
		r := rand.New(rand.NewPCG(f.rand.Uint64(), 0))
		go func() {
			for ctx.Err() == nil {
				shared.RLock()
				want := shared.want
				shared.RUnlock()
				if err := readOne(ctx, f.l, &want, r, i); err != nil && ctx.Err() == nil {
					errs <- fmt.Errorf("reader %d: %w", i, err)
					return
				}
			}
			errs <- nil
		}()
	}
	go func() {
		errs <- scrubBehind(ctx, f.l, func() drivers.Bounds {
			shared.RLock()
			defer shared.RUnlock()
			return shared.want.bounds()
		})
	}()
	var failure error
	for range batches {
		b := f.batch(1+f.rand.IntN(30), 500)
		if failure = f.l.Append(f.Context(), shared.want.end(), b); failure != nil {
			break
		}
		shared.Lock()
		shared.want.append(b)
		shared.Unlock()
	}
	cancel()
	for range readers + 1 {
		failure = errors.Join(failure, <-errs)
	}
	if failure != nil {
		f.Fatal(failure)
	}
	f.want = shared.want
	// Apply the scrubs to the model. The log's scrub mark shows how far the scrubber got.
	var gone []int64
	for p := int64(1); p <= f.bounds().Scrubbed; p++ {
		if p%4 != 0 {
			gone = append(gone, p)
		}
	}
	f.want.scrub(gone)
}

// scrubBehind scrubs the first half of the log, except for the positions that are multiples of four.
func scrubBehind(ctx context.Context, l drivers.Log, bounds func() drivers.Bounds) error {
	next := int64(1)
	for ctx.Err() == nil {
		var positions []int64
		for half := bounds().End.Position / 2; next <= half && len(positions) < 100; next++ {
			if next%4 != 0 {
				positions = append(positions, next)
			}
		}
		// Ignore the error if ctx has ended, because a scrub that fails for this reason has removed nothing.
		if err := l.Scrub(ctx, positions); err != nil && ctx.Err() == nil {
			return fmt.Errorf("scrub: %w", err)
		}
	}
	return nil
}

// readOne calls one read method, chosen by the parameter "how", and compares the result with the model.
func readOne(ctx context.Context, l drivers.Log, want *model, r *rand.Rand, how int) error {
	end := want.end().Position
	if end == 0 {
		return nil
	}
	switch how % 4 {
	case 0:
		b, err := l.ReadIndex(ctx)
		if err == nil && b.End.Position < end {
			err = fmt.Errorf("read index says %d after %d was acknowledged", b.End.Position, end)
		}
		return err
	case 1:
		p := (1 + r.Int64N(end)) / 4 * 4
		if p == 0 {
			return nil
		}
		var v [1][]byte
		if err := l.Values(ctx, []int64{p}, v[:]); err != nil {
			return err
		}
		if !bytes.Equal(v[0], want.at(p).Value) {
			return fmt.Errorf("the value at %d differs from the model", p)
		}
		return nil
	case 2:
		after := r.Int64N(end)
		next := after
		return l.Scan(ctx, drivers.ScanOptions{After: after, UpTo: end, Values: r.IntN(2) == 0}, func(got []drivers.Entry) error {
			for _, e := range got {
				if e.Position <= next || e.Position > (next/4+1)*4 {
					return fmt.Errorf("scan: position %d after %d", e.Position, next)
				}
				if next = e.Position; !bytes.Equal(e.Meta, want.at(next).Meta) {
					return fmt.Errorf("scan: the entry at %d differs from the model", next)
				}
			}
			return nil
		})
	default:
		n := r.IntN(len(want.batches))
		err := want.followTo(ctx, l, want.endOf(n), len(want.batches))
		if !errors.Is(err, drivers.ErrScrubbed) {
			return err
		}
		b, berr := l.ReadIndex(ctx)
		if berr == nil && b.Scrubbed < want.endOf(n).Position {
			return fmt.Errorf("the log is scrubbed up to %d: %w", b.Scrubbed, err)
		}
		return berr
	}
}

// testCompetition runs several writers that retry after conflicts.
func testCompetition(f *fixture) {
	const writers, each = 4, 50
	logs := []Log{f.l}
	if f.h.Shared {
		for range writers - 1 {
			l := f.open()
			defer l.Close()
			logs = append(logs, l)
		}
	}
	type outcome struct {
		batches []*drivers.Batch
		err     error
	}
	done := make(chan outcome)
	for i, l := range logs {
		r := rand.New(rand.NewPCG(f.rand.Uint64(), uint64(i)))
		go func() {
			var o outcome
			for len(o.batches) < each && o.err == nil {
				var b *drivers.Batch
				if b, o.err = appendWithRetry(f.Context(), l, r); o.err == nil {
					o.batches = append(o.batches, b)
				}
			}
			done <- o
		}()
	}
	acknowledged := make(map[drivers.BatchID]*drivers.Batch)
	for range logs {
		o := <-done
		if o.err != nil {
			f.Fatal(o.err)
		}
		for _, b := range o.batches {
			acknowledged[b.ID] = b
		}
	}
	err := f.l.Follow(f.Context(), drivers.End{}, func(b *drivers.Batch) error {
		want, ok := acknowledged[b.ID]
		if !ok {
			return fmt.Errorf("batch %x was not acknowledged or comes twice", b.ID)
		}
		delete(acknowledged, b.ID)
		f.want.append(want)
		if len(acknowledged) == 0 {
			return errEnough
		}
		return nil
	})
	f.wantError("follow", err, errEnough)
}

// appendWithRetry appends a random batch, and retries after each conflict.
func appendWithRetry(ctx context.Context, l drivers.Log, r *rand.Rand) (*drivers.Batch, error) {
	b := newBatch(r, 1+r.IntN(5), 50)
	for {
		bounds, err := l.ReadIndex(ctx)
		if err != nil {
			return nil, err
		}
		if err = l.Append(ctx, bounds.End, b); !errors.Is(err, drivers.ErrConflict) {
			return b, err
		}
	}
}
