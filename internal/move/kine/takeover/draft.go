package takeover

import (
	"context"
	"crypto/rand"
	"errors"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Limits on the size of a batch. writeDraft holds at most three batches in memory.
const (
	batchEntries = 5_000
	batchBytes   = 4 << 20
)

// writeDraft appends the entries that produce emits to a new store. It returns their hash, for readDraft.
func writeDraft(ctx context.Context, open opener, produce func(ctx context.Context, emit func(drivers.Entry) error) error) (uint64, error) {
	log, err := open(false)
	if err != nil {
		return 0, err
	}
	written := xxhash.New()
	batches := make(chan []drivers.Entry, 1)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return appendAll(ctx, log, batches) })
	g.Go(func() error {
		defer close(batches)
		var batch []drivers.Entry
		var size int
		send := func() error {
			select {
			case batches <- batch:
				batch, size = make([]drivers.Entry, 0, len(batch)), 0
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		err := produce(ctx, func(e drivers.Entry) error {
			hashEntry(written, &e)
			batch = append(batch, e)
			size += len(e.Meta) + len(e.Value)
			if len(batch) < batchEntries && size < batchBytes {
				return nil
			}
			return send()
		})
		if err != nil || len(batch) == 0 {
			return err
		}
		return send()
	})
	err = errors.Join(g.Wait(), log.Close())
	return written.Sum64(), err
}

func appendAll(ctx context.Context, log drivers.Log, batches <-chan []drivers.Entry) error {
	var end drivers.End
	var stamper mvcc.LineageReader
	for entries := range batches {
		for i := range entries {
			if mvcc.HoldsLineage(&entries[i]) {
				_ = stamper.Add(&entries[i]) // a barrier never fails
			}
		}
		b := &drivers.Batch{Time: time.Now(), Entries: entries}
		rand.Read(b.ID[:])
		stamper.Stamp(&b.ID)
		if err := log.Append(ctx, end, b); err != nil {
			return err
		}
		end = drivers.End{Position: end.Position + int64(len(entries)), Batch: b.ID}
	}
	return nil
}

var errDiffers = errors.New("the copy differs from what was written: examine the disk")

// readDraft passes each entry of a new store to fn, and checks that they are those that writeDraft has written.
func readDraft(ctx context.Context, open opener, written uint64, fn func(*drivers.Entry) error) error {
	log, err := open(true)
	if err != nil {
		return err
	}
	read := xxhash.New()
	err = log.Scan(ctx, drivers.ScanOptions{Values: true}, func(entries []drivers.Entry) error {
		for i := range entries {
			hashEntry(read, &entries[i])
			if err := fn(&entries[i]); err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil && read.Sum64() != written {
		err = errDiffers
	}
	return errors.Join(err, log.Close())
}

func hashEntry(h *xxhash.Digest, e *drivers.Entry) {
	h.Write([]byte{e.Kind})
	h.Write(e.Meta)
	h.Write(e.Value)
}
