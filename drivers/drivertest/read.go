package drivertest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers"
)

// errRefused stands for any error without a special meaning in the contract.
var errRefused = errors.New("refused")

// asRefusal maps every ordinary error to errRefused, so that a test can expect a failure without naming the error. The special errors
// listed below stay unchanged. Nil becomes an error with the text "accepted".
func asRefusal(err error) error {
	if err == nil {
		return errors.New("accepted")
	}
	for _, e := range []error{drivers.ErrUncertain, drivers.ErrUnresolved, drivers.ErrConflict, drivers.ErrCorrupt} {
		if errors.Is(err, e) {
			return err
		}
	}
	return errRefused
}

func noBatch(b *drivers.Batch) error {
	return fmt.Errorf("a batch of %d entries", len(b.Entries))
}

func noEntries(e []drivers.Entry) error { return fmt.Errorf("%d entries", len(e)) }

func testScanBounds(f *fixture) {
	f.grow(30, 200)
	end := f.want.end().Position
	for _, opts := range []drivers.ScanOptions{
		{After: -1}, {After: math.MinInt64}, {After: 1}, {After: end - 1}, {After: end}, {After: end + 1}, {After: math.MaxInt64},
		{UpTo: 1}, {UpTo: end - 1}, {UpTo: end}, {UpTo: end + 1}, {UpTo: math.MaxInt64},
		{After: 5, UpTo: 5}, {After: 5, UpTo: 4}, {After: 4, UpTo: 5}, {After: end, UpTo: end + 5},
	} {
		for i := range 4 {
			opts.Values, opts.Times = i&1 != 0, i&2 != 0
			f.want.compareScan(f, opts)
		}
	}
	f.scrubSome(end-1, 3)
	for range 20 {
		f.want.compareScan(f, drivers.ScanOptions{After: f.rand.Int64N(end), UpTo: f.rand.Int64N(end + 10), Values: f.rand.IntN(2) == 0, Times: f.rand.IntN(2) == 0})
	}
}

// scrubSome scrubs a random selection of about 1/n of the positions from 1 to upTo. It uses several calls of Scrub.
func (f *fixture) scrubSome(upTo int64, n int) {
	f.Helper()
	var positions []int64
	for p := int64(1); p <= upTo; p++ {
		if f.rand.IntN(n) == 0 {
			positions = append(positions, p)
		}
	}
	for part := range slices.Chunk(positions, 1000) {
		f.scrub(part...)
	}
}

// A scan's callback may be slow and may use the log. A running callback blocks no other call.
func testScanCallback(f *fixture) {
	f.grow(20, 500)
	want := f.want.entries(drivers.ScanOptions{})
	var got []drivers.Entry
	err := f.l.Scan(f.Context(), drivers.ScanOptions{}, func(e []drivers.Entry) error {
		got = append(got, e...)
		f.grow(3, 10)
		f.scrub(e[0].Position)
		f.want.compareScan(f, drivers.ScanOptions{After: f.want.end().Position - 3, Values: true})
		return nil
	})
	if err != nil {
		f.Fatal(err)
	}
	// The scan must stop where the log ended when the scan began.
	if err := equalEntries(got, want); err != nil {
		f.Error(err)
	}
	calls := 0
	err = f.l.Scan(f.Context(), drivers.ScanOptions{Values: true}, func([]drivers.Entry) error {
		calls++
		return errEnough
	})
	f.wantError("scan", err, errEnough)
	if calls != 1 {
		f.Errorf("called %d times after an error", calls-1)
	}
	ctx, cancel := context.WithCancel(f.Context())
	f.grow(3, 3000)
	err = f.l.Scan(ctx, drivers.ScanOptions{}, func([]drivers.Entry) error {
		cancel()
		return nil
	})
	f.wantError("scan", err, context.Canceled)
}

// A scan may miss entries that are scrubbed concurrently. It must return all other entries.
func testScanDuringScrub(f *fixture) {
	f.grow(40, 400)
	end := f.want.end().Position
	var positions []int64
	for p := int64(2); p < end; p += 2 {
		positions = append(positions, p)
	}
	done := make(chan error)
	go func() {
		for part := range slices.Chunk(positions, 50) {
			if err := f.l.Scrub(f.Context(), part); err != nil {
				done <- err
				return
			}
		}
		done <- nil
	}()
	for range 5 {
		got, err := scan(f.Context(), f.l, drivers.ScanOptions{UpTo: end, Values: true})
		if err != nil {
			f.Fatal(err)
		}
		next := int64(1)
		for _, e := range got {
			if e.Position%2 == 0 && e.Position < end {
				continue
			}
			if e.Position != next {
				f.Fatalf("position %d after %d", e.Position, next-2)
			}
			if next += 2; next == end+1 {
				next = end
			}
		}
		if next <= end {
			f.Fatalf("the scan ended before %d of %d", next, end)
		}
	}
	if err := <-done; err != nil {
		f.Fatal(err)
	}
	f.want.scrub(positions)
}

func testValues(f *fixture) {
	f.grow(30, 300)
	f.append(f.batch(20, 1<<20))
	end := f.want.end().Position
	for _, n := range []int{1, 2, 17, 5000} {
		positions, values := make([]int64, n), make([][]byte, n)
		for i := range positions {
			positions[i] = 1 + f.rand.Int64N(end) // with duplicates
		}
		if err := f.l.Values(f.Context(), positions, values); err != nil {
			f.Fatal(err)
		}
		for i, p := range positions {
			if err := equalEntries([]drivers.Entry{{Value: values[i]}}, []drivers.Entry{{Value: f.want.at(p).Value}}); err != nil {
				f.Errorf("position %d: %v", p, err)
			}
		}
	}
	f.scrub(7)
	for _, p := range []int64{7, 0, -1, math.MinInt64, end + 1, math.MaxInt64} {
		f.wantError(fmt.Sprintf("values at %d", p), f.l.Values(f.Context(), []int64{p}, make([][]byte, 1)), drivers.ErrScrubbed)
		f.wantError(fmt.Sprintf("values at 1, %d, 8", p), f.l.Values(f.Context(), []int64{1, p, 8}, make([][]byte, 3)), drivers.ErrScrubbed)
	}
	f.wantError("dst too short", asRefusal(f.l.Values(f.Context(), []int64{1, 2}, make([][]byte, 1))), errRefused)
}

func testScrub(f *fixture) {
	f.grow(30, 300)
	end := f.want.end().Position
	f.scrub(end - 1)
	f.examine()
	f.scrub(1)
	f.scrub(1, 2, 3, 10, 11, end-1)
	f.examine()
	f.scrubSome(end-1, 2)
	f.examine()
	f.scrubSome(end-1, 1)
	f.examine()
	f.grow(1, 1)
	f.scrub(end)
	f.grow(3, 3)
}

func testScrubRefused(f *fixture) {
	f.grow(5, 5)
	f.append(f.batch(2, 10))
	end := f.want.end().Position
	for what, positions := range map[string][]int64{
		"the last position":      {end},
		"the last beside others": {1, 2, end},
		"a position to come":     {1, end + 1},
		"position 0":             {0},
		"position 0 and others":  {0, 1},
		"a negative position":    {-5, 1},
		"descending positions":   {2, 1},
	} {
		f.wantError(what, asRefusal(f.l.Scrub(f.Context(), positions)), errRefused)
		if got := f.bounds(); got != f.want.bounds() {
			f.Fatalf("%s: the bounds are %v, want %v", what, got, f.want.bounds())
		}
	}
	f.examine()
	// Only the last entry is protected. The other entries of its batch may be scrubbed.
	f.scrub(end - 1)
}

// Defragment does not change the log's content.
func testDefragment(f *fixture) {
	f.grow(30, 300)
	f.scrubSome(f.want.end().Position-1, 2)
	if d, ok := f.l.(drivers.Defragmenter); ok {
		if err := d.Defragment(f.Context()); err != nil {
			f.Fatal(err)
		}
	}
	f.examine()
	f.grow(3, 30)
	if s, ok := f.l.(drivers.Sizer); ok {
		total, inUse, err := s.Size(f.Context())
		if err != nil || inUse <= 0 || total < inUse {
			f.Errorf("got total size %d, %d in use, error %v, want 0 < in use <= total", total, inUse, err)
		}
	}
}

func testFollowFromEverywhere(f *fixture) {
	f.grow(20, 40)
	f.append(f.batch(3000, 10))
	f.append(f.batch(5, 1<<20))
	f.grow(3, 3)
	for n := range len(f.want.batches) {
		f.want.compareFollow(f, f.want.endOf(n))
	}
	// At the end of the log, Follow must deliver no batch.
	ctx, cancel := context.WithCancel(f.Context())
	cancel()
	f.wantError("follow at the end", f.l.Follow(ctx, f.want.end(), noBatch), context.Canceled)
}

// Follow's callback may call the log's methods. A running callback blocks no other call.
func testFollowCallback(f *fixture) {
	f.grow(1, 3)
	n := 0
	err := f.l.Follow(f.Context(), drivers.End{}, func(b *drivers.Batch) error {
		if err := equalBatch(b, f.want.batches[n], f.want.firsts[n]); err != nil {
			return err
		}
		if n++; n == 20 {
			return errEnough
		}
		f.grow(1, 3)
		// Scrub the entry just before the current batch. Keep the batch itself, because Follow resumes from its last entry.
		if p := b.Entries[0].Position - 1; p > 0 {
			f.scrub(p)
		}
		return f.l.Values(f.Context(), []int64{f.want.end().Position}, make([][]byte, 1))
	})
	f.wantError("follow", err, errEnough)
	// An error from the callback stops Follow at once, although more batches are ready.
	after, calls := f.want.end(), 0
	f.grow(3, 3)
	err = f.l.Follow(f.Context(), after, func(*drivers.Batch) error {
		calls++
		return errEnough
	})
	f.wantError("follow", err, errEnough)
	if calls != 1 {
		f.Errorf("the callback was called %d times, want once", calls)
	}
	ctx, cancel := context.WithCancel(f.Context())
	err = f.l.Follow(ctx, f.want.endOf(len(f.want.batches)-1), func(*drivers.Batch) error {
		cancel()
		return nil
	})
	f.wantError("follow", err, context.Canceled)
}

// Several Follow calls run at once. Each call must get all batches. Meanwhile the test scrubs entries that every call has already read.
func testFollowDuringAppends(f *fixture) {
	const followers, batches = 4, 200
	todo := make([]*drivers.Batch, batches)
	var all model
	for i := range todo {
		todo[i] = f.batch(1+f.rand.IntN(20), 200)
		all.append(todo[i])
	}
	ends := make(chan error, followers)
	var reached [followers]atomic.Int64 // how far each Follow call has read
	for i := range followers {
		go func() {
			n := 0
			ends <- f.l.Follow(f.Context(), drivers.End{}, func(b *drivers.Batch) error {
				if err := equalBatch(b, all.batches[n], all.firsts[n]); err != nil {
					return fmt.Errorf("batch %d: %w", n, err)
				}
				n++
				reached[i].Store(all.endOf(n).Position)
				if n == batches {
					return errEnough
				}
				return nil
			})
		}()
	}
	for _, b := range todo {
		f.append(b)
		// Scrub only below position p. The slowest Follow call may still need the entry at p.
		p := reached[0].Load()
		for i := range reached {
			p = min(p, reached[i].Load())
		}
		if p > 2 && f.rand.IntN(3) == 0 {
			f.scrub(1+f.rand.Int64N(p-2), p-1)
		}
	}
	for range followers {
		f.wantError("follow", <-ends, errEnough)
	}
}

func testFollowBelowTheMark(f *fixture) {
	for range 10 {
		f.append(f.batch(4, 20))
	}
	f.scrub(2, 3, 20) // 20 is the last position of the fifth batch
	for n := range 6 {
		f.wantError(fmt.Sprintf("follow after batch %d", n), f.l.Follow(f.Context(), f.want.endOf(n), noBatch), drivers.ErrScrubbed)
	}
	for n := 6; n < 10; n++ {
		f.want.compareFollow(f, f.want.endOf(n))
	}
	// Move the scrub mark to a position that does not end a batch.
	f.scrub(25)
	f.wantError("follow after batch 6", f.l.Follow(f.Context(), f.want.endOf(6), noBatch), drivers.ErrScrubbed)
	f.want.compareFollow(f, f.want.endOf(7))
}

// Follow must fail with ErrScrubbed if the scrub mark moves beyond the position that Follow has reached.
// Before failing, Follow may still deliver the whole batches that it has already read.
func testFollowOvertaken(f *fixture) {
	for range 300 {
		f.append(f.batch(20, 3000))
	}
	all := f.want
	entered, hold := make(chan struct{}), make(chan struct{})
	result := make(chan error)
	go func() {
		n := 0
		result <- f.l.Follow(f.Context(), drivers.End{}, func(b *drivers.Batch) error {
			if n == 0 {
				close(entered)
				<-hold
			}
			if err := equalBatch(b, all.batches[n], all.firsts[n]); err != nil {
				return fmt.Errorf("batch %d: %w", n, err)
			}
			if n++; n == len(all.batches) {
				return errEnough
			}
			return nil
		})
	}()
	receive(f, "the first batch", entered)
	// Copy the model before scrubbing it. The goroutine above still reads the original entries, through the variable "all".
	f.want = model{firsts: all.firsts, scrubbed: all.scrubbed}
	for _, b := range all.batches {
		f.want.batches = append(f.want.batches, cloneBatch(b))
	}
	f.scrub(f.want.end().Position/2, f.want.end().Position-1)
	close(hold)
	if err := <-result; !errors.Is(err, drivers.ErrScrubbed) {
		f.Errorf("follow: got %v, want ErrScrubbed", err)
	}
	f.grow(2, 2)
}

func testFollowDiverged(f *fixture) {
	for range 5 {
		f.append(f.batch(3, 20))
	}
	end := f.want.end()
	other := f.want.endOf(3)
	other.Batch[0]++
	for what, after := range map[string]drivers.End{
		"another batch":          other,
		"a batch that goes on":   {Position: 5, Batch: f.want.endOf(2).Batch},
		"a batch at another end": {Position: 6, Batch: f.want.endOf(3).Batch},
		"beyond the end":         {Position: end.Position + 1, Batch: end.Batch},
		"far beyond the end":     {Position: end.Position + 1000, Batch: end.Batch},
		"a batch at the start":   {Position: 0, Batch: end.Batch},
	} {
		f.wantError(what, f.l.Follow(f.Context(), after, noBatch), drivers.ErrDiverged)
	}
	// A second log has the same positions, but other batch IDs.
	second := newFixture(f.T, f.h)
	second.rand = f.rand // its own source has the same seed, and would repeat the IDs
	for range 5 {
		second.append(second.batch(3, 20))
	}
	second.wantError("another history", second.l.Follow(f.Context(), f.want.endOf(3), noBatch), drivers.ErrDiverged)
	second.wantError("append to another history", second.l.Append(f.Context(), end, second.batch(1, 1)), drivers.ErrConflict)
	second.finish()
}
