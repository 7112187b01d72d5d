package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"iter"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/datastore"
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
	if c.metadata, err = source.MetadataOf(m); err != nil {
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

// liveCopy copies the live keys of a state, such as a moment of a continuous backup. The new log has:
//
//	the live keys, in revision order
//	a marker that raises the revision, and a compaction at that revision
//	leases, roles, users, authentication
//	the store's identity in the backup, and its lineage unless there are several members
//	the members of the new cluster
//
// The entries and batch IDs of several members depend only on the state at the moment, on the new revision and on the members. They do
// not depend on the objects that the state was read from. So members that restore separately get the same log.
//
// Alarms are left out. They name members and disks that are gone, and would make the new store refuse writes. A store above its quota
// raises NOSPACE again. A lease keeps the time of its last checkpoint, or gets all of its TTL, as after a change of leader.
type liveCopy struct {
	*restoration
	from origin
	// These describe the index of the state. The copy does not keep the index itself, which takes most of a restore's memory.
	keys     keySum
	metadata *mvcc.Metadata
}

func (r *restoration) copyLive(ctx context.Context, state *source.State, d *datastore.Draft) error {
	ix, err := r.count(ctx, state)
	if err != nil {
		return err
	}
	c := newLiveCopy(r, state, ix)
	return d.Fill(ctx,
		func(w *datastore.Writer) error { return c.write(ctx, w) },
		func(log *datastore.Reader) error { return c.compare(ctx, log) })
}

func newLiveCopy(r *restoration, state *source.State, ix *mvcc.Index) *liveCopy {
	c := &liveCopy{restoration: r, from: origin{state, ix.Rev, ix.LoggedLineage()}, metadata: ix.Metadata()}
	c.metadata.Alarms = nil
	if c.metadata.Standby.Active() {
		c.metadata.Standby = mvcc.Standby{} // the raised revision makes the copy a store of its own
	}
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		c.keys.add(key, *v)
	}
	return c
}

func (c *liveCopy) identity() mvcc.Identity {
	return mvcc.Identity{Store: uint64(cmp.Or(c.Store, c.from.state.Store)), Restored: c.Revision}
}

func (c *liveCopy) write(ctx context.Context, w *datastore.Writer) error {
	var keys int64
	w.Sent = func() { c.progress(StepWrite, keys, c.keys.count) }
	to := mvcc.NewRestorer(c.Revision, w.Add)
	var failed error // of the new log
	err := c.from.state.Live(ctx, func(key string, v *mvcc.Version, value []byte) error {
		keys++
		failed = to.Put(key, v, value)
		return failed
	})
	switch {
	case failed != nil:
		return failed
	case err != nil:
		return fmt.Errorf("%w: %w", ErrSource, err)
	}

	if err := to.Add(&mvcc.Row{Main: c.Revision}); err != nil {
		return err
	}
	if err := to.Finish(c.metadata); err != nil {
		return err
	}
	if err := to.Identify(c.identity()); err != nil {
		return err
	}
	if err := c.addLineage(w, to, c.from); err != nil {
		return err
	}
	return c.addMembers(w)
}

// compare decodes the new log, and compares it with the state.
func (c *liveCopy) compare(ctx context.Context, log *datastore.Reader) error {
	var keys keySum
	rest := mvcc.NewIndex().Edit(false) // gets all but the keys
	log.Read = func() { c.progress(StepReadBack, keys.count, c.keys.count) }
	err := log.Entries(ctx, func(e *drivers.Entry) error {
		r, err := mvcc.Decode(e)
		if err == nil && len(r.Changes) == 0 {
			err = rest.Load([]drivers.Entry{*e})
		}
		for _, change := range r.Changes {
			keys.add(change.Key, change.Version)
		}
		return err
	})

	switch ix := rest.Index(drivers.End{}); {
	case err != nil:
		return err
	case keys.count != c.keys.count:
		return datastore.Differs("the number of keys")
	case keys.hash != c.keys.hash:
		return datastore.Differs("the keys and their versions")
	case ix.Identity() != c.identity():
		return datastore.Differs("the identity")
	default:
		return cmp.Or(compareRevisions(ix, c.Revision, c.Revision), c.compareMetadata(ix, c.metadata))
	}
}

// keySum is a checksum of keys and their versions, without positions. Their order does not matter.
type keySum struct {
	count int64
	hash  uint64
}

var keySeed = maphash.MakeSeed()

func (s *keySum) add(key string, v mvcc.Version) {
	type change struct {
		key string
		mvcc.Version
	}
	v.Position = 0
	s.count++
	s.hash += maphash.Comparable(keySeed, change{key, v})
}
