package migrate

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"math"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// toKine converts etcd's rows into kine's rows. It is the inverse of fromKine.
//
// kine has one row per revision. If changes share a revision, each gets a revision of its own, and all later revisions shift up. The
// caller must allow this with Options.Renumber.
//
// kine's row compact_rev_key gets id 1, because etcd has no change at revision 1.
// A gap row raises kine's revision without changing a key. A gap row is added for each bump marker (see etcdfile.Row.Marker) above the
// compact revision. Another gap row is added at the end if the current revision has no change.
//
// kine stores a TTL instead of a lease ID. So a key with a lease gets the TTL that the lease was granted with.
type toKine struct {
	add    func(*kinetable.Change) error
	leases map[int64]int64 // TTL by lease ID

	compact int64 // the source's compact revision
	shift   int64 // added to each revision by renumbering
	last    int64 // the id of the last row that was added
	keys    map[string]kineRow
}

// kineRow is the last change of a key.
type kineRow struct {
	id, create int64
	lives      bool
}

func newToKine(c *Content, add func(*kinetable.Change) error) *toKine {
	return &toKine{add: add, leases: c.leases, compact: c.Compact, last: 1, keys: map[string]kineRow{}}
}

func (k *toKine) row(row *etcdfile.Row) error {
	if row.Marker() && row.Main > k.compact {
		return k.gap(row.Main + k.shift)
	}
	return withChange(row, k.change)
}

func (k *toKine) change(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
	id, name := row.Main+k.shift, string(kv.Key)
	if row.Tombstone && row.Main <= k.compact {
		return nil // kine keeps no tombstones at or below the compact revision
	}
	if id <= k.last {
		k.shift += k.last + 1 - id
		id = k.last + 1
	}
	k.last = id
	before := k.keys[name]
	c := kinetable.Change{ID: id, Name: name, PrevRevision: before.id}
	if name == kinetable.CompactName {
		c.Name = kinetable.APIRow
	}
	switch {
	case row.Tombstone:
		c.Deleted, c.CreateRevision = true, before.create
	case kv.Version == 1:
		c.Created, before.create = true, id
	case before.lives:
		c.CreateRevision = before.create
	default:
		before.create = min(kv.CreateRevision+k.shift, id-1)
		c.CreateRevision = before.create
	}
	if !row.Tombstone {
		c.Value = kv.Value
		if name == kinetable.CompactName {
			c.Value = fmt.Appendf(nil, "%d|%s", kv.Version, kv.Value) // see kinetable.APIRow
		}
		c.Lease = min(k.leases[kv.Lease], math.MaxInt32) // the column has 32 bits
	}
	k.keys[name] = kineRow{id: id, create: before.create, lives: !row.Tombstone}
	return k.add(&c)
}

// gap raises the table's revision to id, by adding a row that changes no key. It does nothing if the table has already reached id.
func (k *toKine) gap(id int64) error {
	if id <= k.last {
		return nil
	}
	k.last = id
	return k.add(&kinetable.Change{ID: id, Name: kinetable.GapName(id), Deleted: true})
}

// targetCompact returns the compact revision as it will be after renumbering. To find out how far that revision shifts, the function
// converts all rows up to it, and discards the result.
func targetCompact(f *etcdfile.File, compact int64) (int64, error) {
	if compact <= 0 {
		return 0, nil
	}
	k := newToKine(&Content{Compact: compact}, func(*kinetable.Change) error { return nil })
	for row, err := range f.Rows() {
		if err != nil {
			return 0, err
		}
		if row.Main > compact {
			break
		}
		if err := k.row(&row); err != nil {
			return 0, err
		}
	}
	return compact + k.shift, nil
}

// kineTarget is kine's table.
type kineTarget struct {
	*migration
	sum kineSum // hash of the written rows
}

func (t *kineTarget) vacant(ctx context.Context) error {
	source, err := t.To.source()
	if err != nil {
		return err
	}
	return kinetable.Vacant(ctx, t.To.Dialect, source)
}

func (t *kineTarget) plan(_ context.Context, c *Content, p *Plan) error {
	if c.auth {
		return fmt.Errorf("%w: kine has no users. To show all keys to every client of kine, run 'etcdctl auth disable' on the source first", errUnprotected)
	}
	p.Kept = append(p.Kept, "every key with its value", "the history since the last compaction", "the compact revision")
	if c.shared == 0 {
		p.Kept = append(p.Kept, "create and mod revisions, and the current revision")
	} else {
		p.Lost = append(p.Lost, fmt.Sprintf("revisions: %s a revision with another one; such changes and all later ones get new revisions", human.Agree(c.shared, "change shares", "changes share")))
	}
	if c.versions > 0 {
		p.Lost = append(p.Lost, "versions: kine has none, and returns 0")
	}
	if c.Leases > 0 {
		p.Lost = append(p.Lost, "leases: each key gets the TTL of its lease, which begins when kine is started, and cannot be renewed or revoked")
	}
	p.Lost = append(p.Lost, c.authAndAlarms()...)
	if c.shared > 0 && !t.Renumber {
		return fmt.Errorf("%w: %s a revision with another one, but kine allows only one change per revision: --renumber gives new revisions to such changes and to all later ones", ErrLoss, human.Agree(c.shared, "change shares", "changes share"))
	}
	return nil
}

func (t *kineTarget) write(ctx context.Context, f *etcdfile.File, c *Content) error {
	bound, err := targetCompact(f, c.Compact)
	if err != nil {
		return err
	}
	source, err := t.To.source()
	if err != nil {
		return err
	}
	return kinetable.Fill(ctx, t.To.Dialect, source, func(add func(*kinetable.Change) error) error {
		t.sum = newKineSum()
		counted := func(change *kinetable.Change) error {
			t.sum.add(change)
			return add(change)
		}
		if err := counted(&kinetable.Change{ID: 1, Name: kinetable.CompactName, Created: true, PrevRevision: bound}); err != nil {
			return err
		}
		k := newToKine(c, counted)
		if err := t.eachRow(ctx, "writing", f, k.row); err != nil {
			return err
		}
		return k.gap(f.Meta().Revision + k.shift)
	})
}

// prove reads the table back, and makes two checks. The rows must equal the rows that were written. The changes that clients see in
// the table must equal those in the source.
func (t *kineTarget) prove(ctx context.Context, f *etcdfile.File, c *Content) (Proof, error) {
	proof := Proof{Of: "all rows: revisions, keys, values and seconds to live", Source: t.sum.digest()}
	t.sum.keys = nil // the keys are already counted, so free this large map before the read builds another one
	db, err := t.To.openKine(ctx)
	if err != nil {
		return proof, err
	}
	back, shown := newKineSum(), newTrace(c.shared > 0)
	err = db.All(ctx, func(c *kinetable.Change) error {
		back.add(c)
		shown.change(c)
		if back.Rows%1024 == 0 {
			t.Progress("reading the target back", back.Rows, t.sum.Rows)
		}
		return nil
	})
	if err = errors.Join(err, db.Close()); err != nil {
		return proof, err
	}
	proof.Target = back.digest()
	return proof, shown.equals(ctx, f)
}

// kineSum is a hash over rows.
type kineSum struct {
	Digest
	hash hash.Hash
	keys map[string]struct{}
}

func newKineSum() kineSum { return kineSum{hash: sha256.New(), keys: map[string]struct{}{}} }

func (s *kineSum) add(c *kinetable.Change) {
	fmt.Fprintf(s.hash, "%d %q %v %v %d %d %d %d\n", c.ID, c.Name, c.Created, c.Deleted, c.CreateRevision, c.PrevRevision, c.Lease, len(c.Value))
	s.hash.Write(c.Value)
	s.Rows++
	s.Revision = max(s.Revision, c.ID)
	switch {
	case !c.Key():
	case c.Deleted:
		delete(s.keys, c.Name)
	default:
		s.keys[c.Name] = struct{}{}
	}
}

func (s *kineSum) digest() Digest {
	d := s.Digest
	d.Keys, d.Hash = int64(len(s.keys)), hex.EncodeToString(s.hash.Sum(nil))
	return d
}

// fileEvents calls fn with each event in f. It skips the deletes before a revision.
func fileEvents(ctx context.Context, f *etcdfile.File, deletesFrom int64, fn func(kinetable.Event)) error {
	seconds := map[int64]int64{}
	for _, l := range f.Meta().Leases {
		seconds[l.ID] = l.TTL
	}
	return changes(ctx, f, func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		if len(kv.Key) > 0 && (!row.Tombstone || row.Main >= deletesFrom) {
			fn(kinetable.Event{Revision: row.Main, Key: string(kv.Key), Value: kv.Value, Seconds: seconds[kv.Lease], Deleted: row.Tombstone})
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

func (t *trace) add(e kinetable.Event) {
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
	e := kinetable.EventOf(c)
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
		return fmt.Errorf("%w: kine has %s of keys and the other side has %d, or different ones; this is a bug in keelson migrate", ErrDiffers, human.Count(t.n, "change"), other.n)
	}
	return nil
}

// confirm returns ErrDiffers unless the events of f match the checksum in w.
func confirm(ctx context.Context, w *kinetable.Audit, f *etcdfile.File) error {
	var copied kinetable.EventSum
	if err := fileEvents(ctx, f, f.Meta().Compact, copied.Add); err != nil {
		return err
	}
	if err := w.Confirm(&copied); err != nil {
		return fmt.Errorf("%w: %w", ErrDiffers, err)
	}
	return nil
}
