package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/backup/source/snapshotlog"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// fileCopy copies a state that is a file in etcd's format, row by row and with its history.
// The entries depend only on the file, the new revision and the members. So members that restore separately get the same log.
type fileCopy struct {
	*restoration
	from     origin
	file     *etcdfile.File
	metadata *mvcc.Metadata // the leases, alarms, quotas and users that the new log gets

	bump   []drivers.Entry // the entries that raise the revision, which are not in the file
	bumpAt int64           // the position of bump[0], once the comparison has found it
}

func (r *restoration) copyFile(ctx context.Context, state *source.State, d *datastore.Draft) error {
	c, err := newFileCopy(r, state)
	if err != nil {
		return err
	}
	return d.Fill(ctx, c.write, func(log *datastore.Reader) error { return c.compare(ctx, log) })
}

func newFileCopy(r *restoration, state *source.State) (c *fileCopy, err error) {
	m := state.File.Meta()
	c = &fileCopy{restoration: r, from: origin{state, m.Revision, source.LineageOf(m)}, file: state.File}
	if c.metadata, err = snapshotlog.Metadata(m); err != nil {
		return nil, err
	}
	r.result.Alarms = len(c.metadata.Alarms)
	if !r.AsIs {
		c.metadata.Alarms = nil
	}
	if r.Revision != 0 {
		err = mvcc.NewRestorer(0, func(e drivers.Entry) error {
			c.bump = append(c.bump, e)
			return nil
		}).Bump(r.Revision)
	}
	return c, err
}

func (c *fileCopy) write(w *datastore.Writer) error {
	var rows int64
	w.Sent = func() { c.progress(StepWrite, rows, c.file.RowCount()) }
	to := mvcc.NewRestorer(c.file.Meta().Compact, w.Add)
	for row, err := range c.file.Rows() {
		if err != nil {
			return err
		}
		if err := to.Add(&mvcc.Row{Main: row.Main, Sub: int32(row.Sub), Tombstone: row.Tombstone, KeyValue: row.KeyValue}); err != nil {
			return err
		}
		rows++
	}
	if c.Revision != 0 {
		if err := to.Bump(c.Revision); err != nil {
			return err
		}
	}
	if err := to.Finish(c.metadata); err != nil {
		return err
	}
	if c.from.lineage != nil || c.Revision != 0 {
		if err := c.addLineage(w, to, c.from); err != nil {
			return err
		}
	}
	return c.addMembers(w)
}

// compare compares the new log with the file, and sets the summary. It reads the log twice, and keeps the index in memory.
func (c *fileCopy) compare(ctx context.Context, log *datastore.Reader) error {
	whole, unbumped, err := c.loadIndexes(ctx, log)
	if err != nil {
		return err
	}
	m := c.file.Meta()
	if err := compareRevisions(unbumped, m.Revision, m.Compact); err != nil {
		return err
	}
	if err := compareRevisions(whole, cmp.Or(c.Revision, m.Revision), cmp.Or(c.Revision, m.Compact)); err != nil {
		return err
	}
	c.result.Summary = Summary{Revision: whole.Rev, Compact: whole.Compact, Keys: whole.Keys(), Leases: int64(len(c.metadata.Leases))}
	if err := c.compareRows(ctx, log, whole, unbumped); err != nil {
		return err
	}
	return c.compareMetadata(whole, c.metadata)
}

func compareRevisions(ix *mvcc.Index, revision, compact int64) error {
	if ix.Rev != revision || ix.Compact != compact {
		return datastore.Differs("it is at revision %d, compacted at %d, but should be at %d, compacted at %d", ix.Rev, ix.Compact, revision, compact)
	}
	return nil
}

// isBump reports whether e is one of the entries that raise the revision. They are consecutive in the log.
func (c *fileCopy) isBump(e *drivers.Entry) bool {
	is := func(n int64) bool {
		return n >= 0 && n < int64(len(c.bump)) && e.Kind == c.bump[n].Kind && bytes.Equal(e.Meta, c.bump[n].Meta)
	}
	if c.bumpAt == 0 && is(0) {
		c.bumpAt = e.Position
	}
	return c.bumpAt > 0 && is(e.Position-c.bumpAt)
}

// loadIndexes returns the index of the whole log, and that of the log without the bump. Only the second one still has the file's history.
func (c *fileCopy) loadIndexes(ctx context.Context, log *datastore.Reader) (whole, unbumped *mvcc.Index, _ error) {
	// The few entries from the bump on wait in "rest", because they go into two indexes that share all keys.
	var rest []drivers.Entry
	loader := mvcc.NewLoader()
	err := log.Metas(ctx, func(e *drivers.Entry) error {
		if !c.isBump(e) && rest == nil {
			return loader.LoadLean([]drivers.Entry{*e})
		}
		rest = append(rest, drivers.Entry{Position: e.Position, Kind: e.Kind, Meta: bytes.Clone(e.Meta)})
		return nil
	})
	if err != nil {
		return nil, nil, err
	}
	shared := loader.Finish(drivers.End{})
	with, without := shared.Edit(false), shared.Edit(false)
	if err := with.Load(rest); err != nil {
		return nil, nil, err
	}
	if err := without.Load(slices.DeleteFunc(rest, func(e drivers.Entry) bool { return c.isBump(&e) })); err != nil {
		return nil, nil, err
	}
	return with.Index(drivers.End{}), without.Index(drivers.End{}), nil
}

// compareRows compares each change of a key in the log with the next row of the file. It also computes the hash of the keys.
func (c *fileCopy) compareRows(ctx context.Context, log *datastore.Reader, whole, unbumped *mvcc.Index) error {
	next, stop := iter.Pull2(c.file.Rows())
	defer stop()
	summary := &c.result.Summary
	compare := func(r *mvcc.Row) error {
		want, err, more := next()
		switch {
		case err != nil:
			return err
		case !more:
			return datastore.Differs("revision %d.%d is not in the file", r.Main, r.Sub)
		case r.Main != want.Main || int64(r.Sub) != want.Sub || r.Tombstone != want.Tombstone || !bytes.Equal(r.KeyValue, want.KeyValue):
			return datastore.Differs("row %d of the file, revision %v, was read back as revision %d.%d, or with other content",
				summary.Rows+1, want.Revision, r.Main, r.Sub)
		}
		summary.Rows++
		return nil
	}

	log.Read = func() { c.progress(StepReadBack, summary.Rows, c.file.RowCount()) }
	dump, hasher := mvcc.NewDump(unbumped), whole.NewHasher(whole.Rev)
	err := log.Entries(ctx, func(e *drivers.Entry) error {
		if err := hasher.Add(e); err != nil || c.isBump(e) {
			return err
		}
		return dump.Add(e, compare)
	})
	if err != nil {
		return err
	}
	if row, err, more := next(); more || err != nil {
		return errors.Join(err, datastore.Differs("revision %v of the file is missing", row.Revision))
	}
	summary.Hash = hasher.Sum()
	return nil
}
