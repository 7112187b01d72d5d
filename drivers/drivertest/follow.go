package drivertest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers"
)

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
