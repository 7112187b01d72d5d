package mvcc

import (
	"cmp"
	"encoding/binary"
	"iter"
	"slices"

	"github.com/keelson-io/keelson/drivers"
)

// Row is a row of etcd's key bucket. Row.KeyValue is a marshalled mvccpb.KeyValue. For a tombstone, that message has only the key. For a
// KindMarker entry, Row.KeyValue is empty.
type Row struct {
	Main      int64
	Sub       int32
	Tombstone bool
	KeyValue  []byte
}

// Dump converts log entries to the rows that etcd's database would hold once its compactions have finished. For etcd's rules, see the
// method compact in etcd's server/storage/mvcc/key_index.go.
//
// The entries must be a consistent view of the log, and the index must cover them, and each compaction that the view shows.
// The index decides which versions are kept, so scrubbing does not affect the result.
type Dump struct {
	index *Index
	// kept has the rows that the dump includes, in order. A log is in that order too, so next is usually the row to look for.
	kept   []keptRow
	next   int
	state  *Builder
	end    drivers.End
	row    Row
	record Record // reused for each entry
}

// NewDump starts a dump. The index decides which versions are kept. A dump takes 16 bytes for each of them.
func NewDump(index *Index) *Dump {
	versions, _ := index.Versions()
	d := &Dump{index: index, state: NewIndex().Edit(false), kept: make([]keptRow, 0, int(versions)+len(index.markers))}
	for key, rec := range index.keys.items(Everything) {
		if rec.Main > index.Compact {
			d.keep(key, rec.Version)
		}
		for p := rec.older; p != nil && p.Main > index.Compact; p = p.prev {
			d.keep(key, &p.Version)
		}
		// Unlike Index.Kept, keep a tombstone at the compact revision, because a watch may start at that revision.
		if v := rec.at(index.Compact); v != nil && (!v.Tombstone() || v.Main == index.Compact) {
			d.keep(key, v)
		}
	}
	for _, m := range index.markers {
		if d.includesMarker(m.rev) {
			d.kept = append(d.kept, keptRow{main: m.rev})
		}
	}
	slices.SortFunc(d.kept, keptRow.compare)
	return d
}

type keptRow struct {
	main int64
	sub  int32
	size int32 // of the KeyValue; negative for a tombstone
}

func (r keptRow) compare(other keptRow) int {
	if r.main != other.main {
		return cmp.Compare(r.main, other.main)
	}
	return cmp.Compare(r.sub, other.sub)
}

func (d *Dump) keep(key splitKey, v *Version) {
	if d.omits(v.Main) {
		return
	}
	size := keyValueSize(key.len(), v, int(v.Size))
	if v.Tombstone() {
		size = -keyValueSize(key.len(), &Version{}, 0)
	}
	d.kept = append(d.kept, keptRow{v.Main, v.Sub, int32(size)})
}

// Index returns the argument of NewDump.
func (d *Dump) Index() *Index { return d.index }

// Rows returns how many rows Sizes announces.
func (d *Dump) Rows() int { return len(d.kept) }

// Sizes announces the rows that the entries up to the end of the index give: the length of each KeyValue, and whether it is a tombstone.
func (d *Dump) Sizes() iter.Seq2[int, bool] {
	return func(yield func(int, bool) bool) {
		for _, r := range d.kept {
			if !yield(int(max(r.size, -r.size)), r.size < 0) {
				return
			}
		}
	}
}

// Add converts the next entry, which must include its value. It calls fn for each row, in order. fn must not retain the row.
// If Entry.Damaged is set and the dump needs the value, Add returns *drivers.DamagedValues.
func (d *Dump) Add(e *drivers.Entry, fn func(*Row) error) error {
	d.end.Position = e.Position
	if !changesKeys(e.Kind) && e.Kind != KindMarker {
		return d.state.load(e)
	}
	if err := d.record.decode(e); err != nil {
		return err
	}
	if e.Kind == KindMarker {
		return d.marker(d.record.Marker, fn)
	}
	for i := range d.record.Changes {
		c := &d.record.Changes[i]
		if lacksValue(e, &c.Version) && d.includes(&c.Version) {
			return errDamaged(e)
		}
		if err := d.change(c.Key, &c.Version, c.Value, fn); err != nil {
			return err
		}
	}
	return nil
}

func (d *Dump) marker(main int64, fn func(*Row) error) error {
	d.state.advance(main, 0)
	if !d.includesMarker(main) {
		return nil
	}
	d.row = Row{Main: main}
	return fn(&d.row)
}

func (d *Dump) change(key string, v *Version, value []byte, fn func(*Row) error) error {
	d.state.advance(v.Main, 0)
	if !d.includes(v) {
		return nil
	}
	d.row.Main, d.row.Sub, d.row.Tombstone = v.Main, v.Sub, v.Tombstone()
	if d.row.Tombstone {
		v = &Version{}
	}
	d.row.KeyValue = AppendKeyValue(d.row.KeyValue[:0], key, v, value)
	return fn(&d.row)
}

// omits reports whether a revision belongs to the half copy that Index.ForSnapshot leaves out.
func (d *Dump) omits(main int64) bool { return d.index.standby.Phase == Copying && main > d.index.Rev }

func (d *Dump) includesMarker(main int64) bool {
	return !d.omits(main) && d.index.keptMarker(main, d.index.Compact)
}

func (d *Dump) includes(v *Version) bool {
	if v.Main > d.index.Compact {
		return !d.omits(v.Main)
	}
	row := keptRow{main: v.Main, sub: v.Sub}
	kept := d.next < len(d.kept) && d.kept[d.next].compare(row) == 0
	if !kept {
		d.next, kept = slices.BinarySearchFunc(d.kept, row, keptRow.compare)
	}
	if kept {
		d.next++
	}
	return kept
}

// AppendRevision appends a revision in the key format of etcd's key bucket.
func AppendRevision(buf []byte, main int64, sub int32, tombstone bool) []byte {
	buf = binary.BigEndian.AppendUint64(buf, uint64(main))
	buf = append(buf, '_')
	buf = binary.BigEndian.AppendUint64(buf, uint64(sub))
	if tombstone {
		buf = append(buf, 't')
	}
	return buf
}
