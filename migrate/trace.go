package migrate

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"hash"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"context"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable/kineconv"
)

// fileEvents calls fn with each event in f. It skips the deletes before a revision.
func fileEvents(ctx context.Context, f *etcdfile.File, deletesFrom int64, fn func(kineconv.Event)) error {
	seconds := map[int64]int64{}
	for _, l := range f.Meta().Leases {
		seconds[l.ID] = l.TTL
	}
	return changes(ctx, f, func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		if len(kv.Key) > 0 && (!row.Tombstone || row.Main >= deletesFrom) {
			fn(kineconv.Event{Revision: row.Main, Key: string(kv.Key), Value: kv.Value, Seconds: seconds[kv.Lease], Deleted: row.Tombstone})
		}
		return nil
	})
}

// trace hashes the events of kine's table in row order, for comparison with the source file. It is independent of toKine, so it
// detects errors in the conversion.
type trace struct {
	hash  hash.Hash
	n     int64
	lives map[string]struct{} // the live keys of the table
	// renumbered is true if the table's revisions differ from the source's. The hash then leaves revisions out.
	renumbered bool
}

func newTrace(renumbered bool) *trace {
	return &trace{hash: sha256.New(), lives: map[string]struct{}{}, renumbered: renumbered}
}

func (t *trace) add(e kineconv.Event) {
	if t.renumbered {
		e.Revision = 0
	}
	t.hash.Write(e.Append(nil))
	t.n++
}

// change adds one row of kine's table to the trace. It skips the rows that clients never see: kine's internal rows, and deletes of
// keys that do not exist.
func (t *trace) change(c *kinetable.Change) {
	if !c.Key() {
		return
	}
	e := kineconv.EventOf(c)
	if _, ok := t.lives[e.Key]; c.Deleted && !ok {
		return
	}
	if t.lives[e.Key] = struct{}{}; c.Deleted {
		delete(t.lives, e.Key)
	}
	t.add(e)
}

// equals returns ErrDiffers unless f has the same events as the table.
func (t *trace) equals(ctx context.Context, f *etcdfile.File) error {
	other := newTrace(t.renumbered)
	if err := fileEvents(ctx, f, f.Meta().Compact+1, other.add); err != nil {
		return err
	}
	if t.n != other.n || !bytes.Equal(t.hash.Sum(nil), other.hash.Sum(nil)) {
		return fmt.Errorf("%w: kine has %s of keys and the other side has %d, or different ones; this is a bug in keelson migrate", ErrDiffers, units.Count(t.n, "change"), other.n)
	}
	return nil
}

// confirm returns ErrDiffers unless the events of f match the checksum in w.
func confirm(ctx context.Context, w *kineconv.Audit, f *etcdfile.File) error {
	var copied kineconv.Sum
	if err := fileEvents(ctx, f, f.Meta().Compact, copied.Add); err != nil {
		return err
	}
	if err := w.Confirm(&copied); err != nil {
		return fmt.Errorf("%w: %w", ErrDiffers, err)
	}
	return nil
}
