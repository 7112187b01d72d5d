package restore

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/backup/source/snapshotlog"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options configures the copy of a file.
type Options struct {
	// Bump is added to the file's revision, and the store is compacted at the new revision. This invalidates client caches that are
	// newer than the snapshot. 0 keeps the revision. See etcdutl's --bump-revision and --mark-compacted.
	Bump int64
	// DropAlarms leaves the alarms out.
	DropAlarms bool
	// Members are the initial members of the new cluster. If nil, the first server started on the store creates the cluster.
	Members *mvcc.Bootstrap
	// Term is a Raft term that clients may have seen under the cluster ID of Members. The new members begin above it. Optional.
	Term uint64
	// Progress is called periodically with the number of rows written. Optional.
	Progress func(rows int64)
	// Proved is called periodically with the number of rows verified. Optional.
	Proved func(rows int64)
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine

	// waive, if set, adds the writes that the restore gives up.
	waive func(*lineage.Lineage) *lineage.Lineage
	// pending, if set, gets the lineage that stays out of the log of several members.
	pending *lineage.Pending
}

// A batch ends when it reaches one of these limits.
const (
	batchEntries = 5_000
	batchBytes   = 4 << 20
)

// Write appends the contents of f to an empty log, and returns the log's end. As in etcd, Write omits the old cluster's members. The
// entries and batch IDs depend only on f and o, so all members restore the same log. After an error the log is unusable.
func Write(ctx context.Context, log drivers.Log, f *etcdfile.File, o Options) (drivers.End, error) {
	m := f.Meta()
	w := &writer{ctx: ctx, log: log, o: o}
	r := mvcc.NewRestorer(m.Compact, w.add)
	for row, err := range f.Rows() {
		if err != nil {
			return drivers.End{}, err
		}
		if err := r.Add(&mvcc.Row{Main: row.Main, Sub: int32(row.Sub), Tombstone: row.Tombstone, KeyValue: row.KeyValue}); err != nil {
			return drivers.End{}, err
		}
		w.rows++
	}
	if o.Bump > 0 {
		if err := r.Bump(m.Revision + o.Bump); err != nil {
			return drivers.End{}, err
		}
	}
	rest, err := o.metadata(m)
	if err != nil {
		return drivers.End{}, err
	}
	if err := r.Finish(rest); err != nil {
		return drivers.End{}, err
	}
	if l := source.LineageOf(m); l != nil || o.Bump > 0 {
		if err := w.descend(r, l, m.Revision, m.Revision+o.Bump); err != nil {
			return drivers.End{}, err
		}
	}
	if err := w.members(); err != nil {
		return drivers.End{}, err
	}
	err = w.flush()
	return w.end, err
}

// metadata returns the leases, alarms, quotas and authentication that the new log gets.
func (o Options) metadata(m *etcdfile.Meta) (*mvcc.Metadata, error) {
	rest, err := snapshotlog.Metadata(m)
	if err == nil && o.DropAlarms {
		rest.Alarms = nil
	}
	return rest, err
}

// writer appends entries in batches.
type writer struct {
	ctx   context.Context
	log   drivers.Log // nil for a dry run, which only computes writer.end
	o     Options
	end   drivers.End
	batch []drivers.Entry
	bytes int
	rows  int64
	// stamper has seen the barriers.
	stamper mvcc.LineageReader
}

// add adds e to the batch, without copying its bytes.
func (w *writer) add(e drivers.Entry) error {
	if mvcc.HoldsLineage(&e) {
		_ = w.stamper.Add(&e) // a barrier never fails
	}
	w.batch = append(w.batch, e)
	w.bytes += len(e.Meta) + len(e.Value)
	if len(w.batch) < batchEntries && w.bytes < batchBytes {
		return nil
	}
	if err := w.flush(); err != nil {
		return err
	}
	if w.o.Progress != nil {
		w.o.Progress(w.rows)
	}
	return nil
}

func (w *writer) flush() error {
	if len(w.batch) == 0 {
		return nil
	}
	b := &drivers.Batch{ID: w.id(), Time: w.o.Machine.Now(), Entries: w.batch}
	if w.log != nil {
		if err := w.log.Append(w.ctx, w.end, b); err != nil {
			return err
		}
	}
	w.end = drivers.End{Position: w.end.Position + int64(len(w.batch)), Batch: b.ID}
	w.batch, w.bytes = w.batch[:0], 0
	return nil
}

// id returns a hash of all entries up to the end of the batch.
func (w *writer) id() (id drivers.BatchID) {
	h := sha256.New()
	h.Write(w.end.Batch[:])
	var head []byte
	for i := range w.batch {
		e := &w.batch[i]
		head = binary.AppendUvarint(append(head[:0], e.Kind), uint64(len(e.Meta)))
		head = binary.AppendUvarint(head, uint64(len(e.Value)))
		h.Write(head)
		h.Write(e.Meta)
		h.Write(e.Value)
	}
	copy(id[:], h.Sum(nil))
	w.stamper.Stamp(&id)
	return id
}

// descend records the lineage of a store that is restored from one revision to another (rule LI6). A state without one is adopted.
func (w *writer) descend(r *mvcc.Restorer, l *lineage.Lineage, from, to int64) error {
	if l == nil {
		id := w.id()
		l = lineage.Adopt(max(binary.BigEndian.Uint64(id[:]), 1), from)
	}
	if l = l.Restore(to); w.o.waive != nil {
		l = w.o.waive(l)
	}
	if w.o.Members == nil || len(w.o.Members.Members) <= 1 {
		return r.Descend(l, to)
	}
	if w.o.pending != nil {
		w.o.pending.Lineage = l
	}
	return nil
}

// members appends the entries for the initial members of the new cluster.
func (w *writer) members() error {
	if w.o.Members == nil {
		return nil
	}
	b, results := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, []any{w.o.Members})
	if results[0].Err != nil {
		return fmt.Errorf("members: %w", results[0].Err)
	}
	for _, e := range b.Entries() {
		if err := w.add(e); err != nil {
			return err
		}
	}
	return nil
}
