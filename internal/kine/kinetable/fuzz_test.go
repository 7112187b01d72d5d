package kinetable

import (
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
)

// tableOf makes a row of each four bytes: its name and flags, its create revision, its previous revision, and its lease.
func tableOf(plan, value []byte) (rows []Change) {
	for id := int64(1); len(plan) >= 4; plan = plan[4:] {
		id += 1 + int64(plan[0]>>6)
		rows = append(rows, Change{
			ID: id, Name: []string{"a", "b", "c", "d", "gap-2", APIRow, CompactName, GapName(id)}[plan[0]&7],
			Created: plan[0]&8 != 0, Deleted: plan[0]&16 != 0, CreateRevision: int64(int8(plan[1])), PrevRevision: int64(int8(plan[2])),
			Lease: int64(int8(plan[3])), Value: value,
		})
	}
	return rows
}

// FuzzConvert converts any rows. The result must be a history that etcd could have written, with the events that the Audit finds.
func FuzzConvert(f *testing.F) {
	f.Add([]byte("\x08\x00\x00\x00\x00\x02\x02\x3c\x0d\x00\x00\x00\x17\x00\x00\x00\x10\x02\x03\x00\x45\x04\x04\x00\x09\x00\x00\x00"), []byte("3|value"), uint8(4))
	f.Add([]byte("\x08\x00\x00\x00\x10\x02\x02\x00"), []byte("value"), uint8(3)) // a delete at the compact revision
	f.Fuzz(func(t *testing.T, plan, value []byte, at uint8) {
		rows, compact := tableOf(plan[:min(len(plan), 400)], value), int64(at)
		audit, current := NewAudit(compact), compact
		for i := range slices.Backward(rows) {
			audit.Add(&rows[i])
			current = max(current, rows[i].ID)
		}
		var copied EventSum
		last := int64(1)
		k := NewConverter(compact, func(r etcdfile.Row) error {
			kv := new(mvccpb.KeyValue)
			err := proto.Unmarshal(r.KeyValue, kv)
			if r.Main <= last || !r.Marker() && !r.Tombstone && (kv.ModRevision != r.Main || kv.CreateRevision < 2 || kv.CreateRevision > r.Main || kv.Version < 1) {
				t.Errorf("%v at revision %d follows revision %d", kv, r.Main, last)
			}
			if last = r.Main; !r.Marker() {
				copied.Add(Event{Revision: r.Main, Key: string(kv.Key), Value: kv.Value, Seconds: kv.Lease, Deleted: r.Tombstone})
			}
			return err
		})
		for i, c := range rows {
			replaced := slices.ContainsFunc(rows[i+1:], func(later Change) bool { return later.Name == c.Name && later.ID <= compact })
			if c.ID < compact && (c.Deleted || replaced) {
				continue // the survey leaves out what compaction removes
			}
			if err := k.Add(&c); err != nil {
				t.Fatal(err)
			}
		}
		if meta, err := k.Finish(current); err != nil || meta.Revision != max(current, 1) {
			t.Errorf("got %+v and error %v, want revision %d", meta, err, current)
		}
		if err := audit.Confirm(&copied); err != nil {
			t.Error(err)
		}
	})
}
