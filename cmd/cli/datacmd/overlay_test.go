package datacmd

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// TestOverlay compares an overlay with a plain log that gets the same calls.
func TestOverlay(t *testing.T) {
	ctx, r := t.Context(), rand.New(rand.NewPCG(testseed.For(t), 0))
	for round := range 50 {
		past, model := memory.NewDatastore(), memory.NewDatastore()
		var end drivers.End
		appendTo := func(log drivers.Log) {
			b := &drivers.Batch{ID: drivers.BatchID{byte(end.Position + 1)}, Time: time.UnixMilli(end.Position + 1)}
			for range 1 + r.IntN(3) {
				b.Entries = append(b.Entries, drivers.Entry{Kind: 1, Meta: fmt.Append(nil, r.Int()), Value: fmt.Append(nil, r.Int())})
			}
			assert.OK(t, errors.Join(log.Append(ctx, end, b), model.Append(ctx, end, b)))
			if err := log.Append(ctx, end, b); !errors.Is(err, drivers.ErrConflict) {
				t.Fatalf("a second append after %d: got %v", end.Position, err)
			}
			end = drivers.End{Position: end.Position + int64(len(b.Entries)), Batch: b.ID}
		}
		for range round % 5 {
			appendTo(past)
		}
		before := read(t, past, drivers.ScanOptions{}, nil)
		o, err := newOverlay(ctx, past)
		assert.OK(t, err)
		for range 30 {
			somewhere := func() int64 { return r.Int64N(end.Position + 2) }
			switch positions := []int64{somewhere(), somewhere()}; r.IntN(4) {
			case 0:
				appendTo(o)
			case 1:
				if got, want := o.Scrub(ctx, positions), model.Scrub(ctx, positions); (got == nil) != (want == nil) {
					t.Fatalf("scrub %v: got %v, want %v", positions, got, want)
				}
			default:
				opts := drivers.ScanOptions{After: somewhere(), UpTo: somewhere(), Values: r.IntN(2) == 0, Times: true}
				if got, want := read(t, o, opts, positions), read(t, model, opts, positions); got != want {
					t.Fatalf("%+v and the values at %v:\ngot  %s\nwant %s", opts, positions, got, want)
				}
			}
		}
		if read(t, past, drivers.ScanOptions{}, nil) != before {
			t.Fatal("the past was changed")
		}
	}
}

// read returns a log's bounds, the result of a scan, and some values, as text.
func read(t *testing.T, log drivers.Log, opts drivers.ScanOptions, positions []int64) string {
	bounds, err := log.ReadIndex(t.Context())
	assert.OK(t, err)
	var all []drivers.Entry
	assert.OK(t, log.Scan(t.Context(), opts, func(entries []drivers.Entry) error {
		all = append(all, entries...)
		return nil
	}))
	values := make([][]byte, len(positions))
	if err := log.Values(t.Context(), positions, values); errors.Is(err, drivers.ErrScrubbed) {
		values = nil
	} else {
		assert.OK(t, err)
	}
	return fmt.Sprint(bounds, all, values)
}
