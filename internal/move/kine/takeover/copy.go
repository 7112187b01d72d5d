package takeover

import (
	"context"
	"crypto/rand"
	"errors"
	"time"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable/kineconv"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Limits on the size of a batch. The copier holds at most three batches in memory, and also needs some memory for each key.
const (
	batchEntries = 5_000
	batchBytes   = 4 << 20
)

const progressEvery = 2 * time.Second

// copier copies kine's table into a draft, which is a store under a temporary name. Then the copier verifies the copy.
type copier struct {
	*tableAndStore
	state   kinetable.State
	written *xxhash.Digest // hash of all written entries
	logged  time.Time
}

// errGaps means that the copy must be repeated with site.compact as the compact revision.
var errGaps = errors.New("the history in kine's table has gaps")

// makeStore creates the store from kine's table.
func (s *tableAndStore) makeStore(ctx context.Context) error {
	fill := func(open opener) error { return s.copy(ctx, open) }
	err := s.store.create(ctx, fill)
	if errors.Is(err, errGaps) {
		s.Logger.Warn("the store will lack " + kineconv.Shortened(s.compact))
		err = s.store.create(ctx, fill)
	}
	return err
}

// copy makes two passes. The first copies kine's table into a draft store. The second compares the draft with the table.
func (s *tableAndStore) copy(ctx context.Context, open opener) error {
	start := time.Now()
	c := &copier{tableAndStore: s, written: xxhash.New(), logged: start}
	if s.status.Revision > 0 {
		s.Logger.Info("taking over kine's data", "revision", s.status.Revision, "store", s.store.name())
	} else {
		s.Logger.Info("kine has no data here: creating an empty store", "store", s.store.name())
	}
	var failed error // keeps the callback's error, because View wraps every error as a read error
	err := s.table.View(ctx, func(v *kinetable.View) error {
		kinetable.CompactTo(v, s.compact)
		c.state = v.State()
		if failed = c.write(ctx, v, open); failed == nil {
			failed = c.verifyCopy(ctx, v, open)
		}
		return failed
	})
	if failed != nil && !errors.Is(err, kinetable.ErrDamaged) {
		return failed
	}
	if err == nil && c.state.Rows > 0 {
		s.Logger.Info("kine's data is copied, and the copy matches the table", "rows", c.state.Rows, "revision", c.state.Current, "took", time.Since(start))
	}
	return err
}

func (c *copier) write(ctx context.Context, v *kinetable.View, open opener) error {
	log, err := open(false)
	if err != nil {
		return err
	}
	batches := make(chan []drivers.Entry, 1)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		defer close(batches)
		return c.convert(ctx, v, batches)
	})
	g.Go(func() error {
		var end drivers.End
		for entries := range batches {
			b := &drivers.Batch{Time: time.Now(), Entries: entries}
			rand.Read(b.ID[:])
			if err := log.Append(ctx, end, b); err != nil {
				return err
			}
			end = drivers.End{Position: end.Position + int64(len(entries)), Batch: b.ID}
		}
		return nil
	})
	return errors.Join(g.Wait(), log.Close())
}

// convert turns the table's rows into batches of entries.
func (c *copier) convert(ctx context.Context, v *kinetable.View, batches chan<- []drivers.Entry) error {
	var batch []drivers.Entry
	var size int
	send := func() error {
		select {
		case batches <- batch:
			batch = make([]drivers.Entry, 0, len(batch))
			size = 0
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	restorer := mvcc.NewRestorer(c.state.Compact, func(e drivers.Entry) error {
		hashEntry(c.written, &e)
		batch = append(batch, e)
		size = size + len(e.Meta) + len(e.Value)
		if len(batch) < batchEntries && size < batchBytes {
			return nil
		}
		return send()
	})
	converter := kineconv.NewConverter(c.state.Compact, func(r etcdfile.Row) error {
		return restorer.Add(&mvcc.Row{Main: r.Main, Tombstone: r.Tombstone, KeyValue: r.KeyValue})
	})
	if err := v.Kept(ctx, c.withProgress("copying kine's data", converter.Add)); err != nil {
		return err
	}
	meta, err := converter.Finish(c.state.Current)
	if err != nil {
		return err
	}
	for _, text := range converter.Lost() {
		c.Logger.Warn(text) // only warn: kine could not serve the missing changes either
	}
	if converter.Whole() > 0 && c.compact == 0 {
		c.compact = converter.Whole()
		return errGaps
	}
	rest := &mvcc.Metadata{AuthRev: 1}
	for _, l := range meta.Leases {
		rest.Leases = append(rest.Leases, mvcc.Lease{ID: l.ID, TTL: l.TTL})
	}
	if err := restorer.Finish(rest); err != nil || len(batch) == 0 {
		return err
	}
	return send()
}

func (c *copier) verifyCopy(ctx context.Context, v *kinetable.View, open opener) error {
	log, err := open(true)
	if err != nil {
		return err
	}
	audit := kineconv.NewAudit(c.state.Compact)
	copied := new(kineconv.Sum)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return c.readBack(ctx, log, copied) })
	g.Go(func() error {
		return v.Backward(ctx, c.withProgress("comparing the copy with kine's table", func(row *kinetable.Change) error {
			audit.Add(row)
			return nil
		}))
	})
	if err := errors.Join(g.Wait(), log.Close()); err != nil {
		return err
	}
	return audit.Confirm(copied)
}

var errDiffers = errors.New("the copy differs from what was written: examine the disk")

// readBack checks that log holds exactly the written entries. It adds each change that clients will see to the given checksum.
func (c *copier) readBack(ctx context.Context, log drivers.Log, events *kineconv.Sum) error {
	dump := mvcc.NewDump(mvcc.NewIndex())
	read := xxhash.New()
	var kv mvccpb.KeyValue
	add := func(r *mvcc.Row) error {
		err := proto.Unmarshal(r.KeyValue, &kv)
		if len(kv.Key) > 0 {
			events.Add(kineconv.Event{Revision: r.Main, Key: string(kv.Key), Value: kv.Value, Seconds: kv.Lease, Deleted: r.Tombstone})
		}
		return err
	}
	err := log.Scan(ctx, drivers.ScanOptions{Values: true}, func(entries []drivers.Entry) error {
		for i := range entries {
			hashEntry(read, &entries[i])
			if err := dump.Add(&entries[i], add); err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil && read.Sum64() != c.written.Sum64() {
		return errDiffers
	}
	return err
}

func hashEntry(h *xxhash.Digest, e *drivers.Entry) {
	h.Write([]byte{e.Kind})
	h.Write(e.Meta)
	h.Write(e.Value)
}

// withProgress returns a wrapper for fn that periodically logs the number of rows processed.
func (c *copier) withProgress(text string, fn func(*kinetable.Change) error) func(*kinetable.Change) error {
	var rows int64
	return func(row *kinetable.Change) error {
		if rows++; rows%256 == 0 && time.Since(c.logged) >= progressEvery {
			c.logged = time.Now()
			c.Logger.Info(text, "rows", rows, "of", c.state.Rows)
		}
		return fn(row)
	}
}
