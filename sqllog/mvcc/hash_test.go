package mvcc

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// modelRow is a row of etcd's key bucket.
type modelRow struct {
	key string
	v   modelVersion
}

// modelRows returns the rows that survive the model's compaction, in revision order.
func modelRows(m *model) []modelRow {
	var rows []modelRow
	for k, vs := range m.keys {
		at := m.at(k, m.compact)
		for _, v := range vs {
			if v.main > m.compact || at != nil && at.main == v.main || v.count == 0 && v.main == m.compact {
				rows = append(rows, modelRow{k, v})
			}
		}
	}
	slices.SortFunc(rows, func(a, b modelRow) int {
		if a.v.main != b.v.main {
			return int(a.v.main - b.v.main)
		}
		return int(a.v.sub - b.v.sub)
	})
	return rows
}

func (w modelRow) encode(t *testing.T) (name, value []byte) {
	t.Helper()
	name = binary.BigEndian.AppendUint64(nil, uint64(w.v.main))
	name = append(name, '_')
	name = binary.BigEndian.AppendUint64(name, uint64(w.v.sub))
	kv := &mvccpb.KeyValue{Key: []byte(w.key)}
	if w.v.count == 0 {
		name = append(name, 't')
	} else {
		kv = &mvccpb.KeyValue{Key: []byte(w.key), Value: w.v.value, CreateRevision: w.v.create, ModRevision: w.v.main,
			Version: w.v.count, Lease: w.v.lease}
	}
	value, err := proto.MarshalOptions{Deterministic: true}.Marshal(kv)
	if err != nil {
		t.Fatal(err)
	}
	return name, value
}

// modelHash computes HashKV as etcd 3.7 does after a compaction. It skips two kinds of rows at or below the compact revision:
// tombstones, and rows that a compaction at rev would free. If no key exists at rev, it skips only the tombstones.
func modelHash(t *testing.T, m *model, rev int64) uint32 {
	t.Helper()
	keep := map[[2]int64]bool{}
	for k := range m.keys {
		if at := m.at(k, rev); at != nil {
			keep[[2]int64{at.main, int64(at.sub)}] = true
		}
	}
	rows := slices.DeleteFunc(modelRows(m), func(r modelRow) bool { return r.v.main > rev })
	h := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	h.Write([]byte("key"))
	for _, w := range rows {
		if w.v.main <= m.compact && len(keep) > 0 && !keep[[2]int64{w.v.main, int64(w.v.sub)}] {
			continue
		}
		if w.v.main == m.compact && w.v.count == 0 {
			continue
		}
		name, value := w.encode(t)
		h.Write(name)
		h.Write(value)
	}
	return h.Sum32()
}

func logHash(t *testing.T, ix *Index, l *testLog, rev int64) uint32 {
	t.Helper()
	h := ix.NewHasher(rev)
	for _, e := range l.sorted() {
		if err := h.Add(&e); err != nil {
			t.Fatal(err)
		}
	}
	return h.Sum()
}

// TestHash checks HashKV against etcd's rules at every revision, before and after scrubbing.
func TestHash(t *testing.T) {
	for seed := range sweep.Count(uint64(10)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 3))
			m, l, ix := newModel(), newTestLog(), NewIndex()
			check := func() {
				t.Helper()
				for rev := max(m.compact, 1); rev <= m.rev; rev++ {
					if got, want := logHash(t, ix, l, rev), modelHash(t, m, rev); got != want {
						t.Fatalf("hash at %d of [%d, %d]: %d, etcd's rules give %d", rev, m.compact, m.rev, got, want)
					}
				}
			}
			for range 15 {
				for range 3 {
					ix = modelStep(t, r, m, l, ix)
				}
				check()
				pruned, freed := pruneAll(ix, 30)
				l.scrub(freed)
				ix = pruned
				check()
			}
			// Also check the hash after all keys are deleted. This is a special case in etcd, because a compaction would keep no row.
			all := &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
			for _, req := range []any{&pb.CompactionRequest{Revision: m.rev - 3}, all} {
				b, _ := Evaluate(ix, Env{Values: l.values}, []any{req})
				ix = b.Index(l.append(b.Entries()))
				_ = m.request(req) // ignore the error: the revision may be compacted already
			}
			check()
		})
	}
}

// TestHashOfEtcd compares Hasher's results with hashes recorded from etcd 3.7.4.
func TestHashOfEtcd(t *testing.T) {
	l, ix := newTestLog(), NewIndex()
	do := func(requests ...any) {
		for _, req := range requests {
			b, results := Evaluate(ix, Env{Values: l.values}, []any{req})
			if results[0].Err != nil {
				t.Fatal(results[0].Err)
			}
			ix = b.Index(l.append(b.Entries()))
		}
	}
	put := func(k, v string) any { return &pb.PutRequest{Key: []byte(k), Value: []byte(v)} }
	do(put("a", "1"), put("b", "1"), &pb.CompactionRequest{Revision: 3}, put("a", "2"), put("c", "3"))
	if got := logHash(t, ix, l, 5); got != 1000227552 {
		t.Errorf("hash at revision 5 = %d, want 1000227552", got)
	}
	if got := logHash(t, ix, l, 4); got != 2393049859 {
		t.Errorf("hash at revision 4 = %d, want 2393049859", got)
	}
	do(&pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if got := logHash(t, ix, l, 6); got != 3438234829 {
		t.Errorf("at revision 6, where nothing lives: %d", got)
	}
}

// hashOfRevisions returns etcd's hash of the rows of some revisions.
func hashOfRevisions(t *testing.T, l *testLog, revisions []int64) uint32 {
	t.Helper()
	data, all := []byte("key"), NewDump(NewIndex())
	for _, e := range l.sorted() {
		assert.OK(t, all.Add(&e, func(r *Row) error {
			if slices.Contains(revisions, r.Main) {
				data = append(AppendRevision(data, r.Main, r.Sub, r.Tombstone), r.KeyValue...)
			}
			return nil
		}))
	}
	return crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli))
}

// etcd hashes a marker as a version of the empty key. So a store with a marker never counts as empty.
func TestHashOfMarkers(t *testing.T) {
	history := []Event{change("a", 2, 2, 1), change("", 3, 0, 0), change("", 4, 0, 0), change("a", 5, 0, 0), change("", 6, 0, 0)}
	for _, c := range []struct {
		compact, rev int64
		hashed       []int64
	}{
		{0, 3, []int64{2, 3}},
		{0, 6, []int64{2, 3, 4, 5, 6}},
		{3, 3, []int64{2, 3}},
		{3, 4, []int64{2, 4}},
		{4, 4, []int64{2, 4}},
		{4, 5, []int64{4, 5}},
		{4, 6, []int64{5, 6}},
	} {
		s := newMirrored(t, followingRecord)
		s.must(t, &Mirror{Changes: history, Compact: c.compact})
		if logHash(t, s.Index, s.log, c.rev) != hashOfRevisions(t, s.log, c.hashed) {
			t.Errorf("after a compaction at %d, the hash at %d is not that of the revisions %v", c.compact, c.rev, c.hashed)
		}
	}
}

// A compaction hashes the rows since the previous one. It adds the older rows that it keeps, or all older rows if it keeps no row at all.
func TestHashOfACompaction(t *testing.T) {
	for _, c := range []struct {
		Compaction
		hashed []int64
	}{
		{Compaction{-1, 4}, []int64{2, 3, 4}},
		{Compaction{2, 3}, []int64{3}},
		{Compaction{2, 4}, []int64{3, 4}}, // it keeps the tombstone
		{Compaction{2, 9}, []int64{2, 3, 4}},
	} {
		s := newMirrored(t, Standby{Phase: Copying})
		s.must(t, &Mirror{Expect: s.Standby(), Next: &followingRecord, Compact: 9,
			Changes: []Event{change("a", 2, 2, 1), change("a", 3, 2, 2), change("a", 4, 0, 0)}})
		h := s.NewCompactionHasher(c.Compaction)
		for _, e := range s.log.sorted() {
			assert.OK(t, h.Add(&e))
		}
		if h.Sum() != hashOfRevisions(t, s.log, c.hashed) {
			t.Errorf("the hash of %+v is not that of the revisions %v", c.Compaction, c.hashed)
		}
	}
}

// Members hash a compaction at different times, and must agree. A later raise frees the marker that the compaction has kept.
func TestHashOfACompactionIgnoresALaterRaise(t *testing.T) {
	s := storeAfter(t, putValue("a", ""), &Bump{By: 10}, putValue("b", ""), &pb.CompactionRequest{Revision: 13})
	for raises := range 3 {
		h := s.NewCompactionHasher(Compaction{12, 13})
		for _, e := range s.log.sorted() {
			assert.OK(t, h.Add(&e))
		}
		if h.Sum() != hashOfRevisions(t, s.log, []int64{2, 12, 13}) {
			t.Errorf("the hash is wrong after %d more raises", raises)
		}
		s.must(t, &Bump{By: 10})
	}
}
