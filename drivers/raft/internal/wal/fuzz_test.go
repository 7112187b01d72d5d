package wal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
)

const fuzzSegmentBytes = 1024

// seedSegments returns the two segments of a log that has every kind of record.
func seedSegments(f *testing.F) (first, second []byte) {
	o := Options{Dir: filepath.Join(f.TempDir(), "wal"), SegmentBytes: fuzzSegmentBytes}
	if err := Create(o, Identity{Cluster: 1, Member: 2}, nil); err != nil {
		f.Fatal(err)
	}
	w, err := Open(o)
	if err != nil {
		f.Fatal(err)
	}
	save := func(term, index uint64) error {
		return w.Save(&raftpb.HardState{Term: &term, Commit: new(index - 1)}, []*raftpb.Entry{{Term: &term, Index: &index, Data: []byte("data")}}, true)
	}
	snap := &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{Index: new(uint64(1)), Term: new(uint64(1)), ConfState: &raftpb.ConfState{Voters: []uint64{2}}}}
	err = errors.Join(save(1, 1), save(1, 2), save(2, 2), w.SetSnapshot(snap), save(2, 3), w.Stop(5))
	first, firstErr := os.ReadFile(segmentPath(o.Dir, 1))
	second, secondErr := os.ReadFile(segmentPath(o.Dir, 2))
	if err := errors.Join(err, firstErr, secondErr); err != nil {
		f.Fatal(err)
	}
	return first, second
}

// resealed returns a copy of a segment in which the header and the frames have the right checksums.
func resealed(data []byte) []byte {
	data = bytes.Clone(data)
	if len(data) < fileHeader {
		return data
	}
	binary.LittleEndian.PutUint32(data[8:], crc32.Checksum(data[12:fileHeader], castagnoli))
	s := newSeal(binary.LittleEndian.Uint64(data[16:]))
	for b := data[fileHeader:]; len(b) >= frameHeader && binary.LittleEndian.Uint32(b) == s.magic; {
		size := frameSize(uint64(binary.LittleEndian.Uint32(b[8:])))
		if size > int64(len(b)) {
			break
		}
		binary.LittleEndian.PutUint32(b[4:], crc32.Update(s.seed, castagnoli, b[8:size]))
		b = b[size:]
	}
	return data
}

// openAndRead opens a log, and reads all its entries. The log is nil if Open has refused the files.
func openAndRead(t *testing.T, o Options) (*WAL, []*raftpb.Entry) {
	w, err := Open(o)
	if err != nil {
		if !errors.Is(err, drivers.ErrCorrupt) && !errors.Is(err, drivers.ErrNewer) {
			t.Fatal(err)
		}
		return nil, nil
	}
	t.Cleanup(func() { _ = w.Close() })
	first, _ := w.FirstIndex()
	last, _ := w.LastIndex()
	entries, err := w.Entries(first, last+1, math.MaxUint64)
	if err != nil || uint64(len(entries)) != last+1-first {
		t.Fatalf("the log has the entries %d to %d, but returns %d and error %v", first, last, len(entries), err)
	}
	return w, entries
}

// trySegments salvages and opens a log. A log that Open accepts must take another entry, and have all entries after a restart.
func trySegments(t *testing.T, segments ...[]byte) {
	o := Options{Dir: t.TempDir(), SegmentBytes: fuzzSegmentBytes, CacheBytes: 1}
	for i, data := range segments {
		if err := os.WriteFile(segmentPath(o.Dir, uint64(i+1)), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	switch s, err := Salvage(o); {
	case errors.Is(err, drivers.ErrNewer):
	case err != nil:
		t.Fatal(err)
	default:
		for i := 1; i < len(s.Entries); i++ {
			if s.Entries[i].GetIndex() <= s.Entries[i-1].GetIndex() {
				t.Errorf("the salvaged entries do not ascend: %v", s.Entries)
			}
		}
	}
	w, entries := openAndRead(t, o)
	if w == nil {
		return
	}
	last, _ := w.LastIndex()
	term, _ := w.Term(last)
	next := &raftpb.Entry{Term: &term, Index: new(last + 1), Data: []byte("next")}
	if err := errors.Join(w.Save(nil, []*raftpb.Entry{next}, true), w.Close()); err != nil {
		t.Fatal(err)
	}
	_, again := openAndRead(t, o)
	if want := append(entries, next); !slices.EqualFunc(again, want, func(a, b *raftpb.Entry) bool { return proto.Equal(a, b) }) {
		t.Errorf("after a restart the log has %v, want %v", again, want)
	}
}

// FuzzSegments changes the files of a log, with and without mending their checksums.
func FuzzSegments(f *testing.F) {
	first, second := seedSegments(f)
	f.Add(first, second, true)
	f.Add(first, second, false)
	f.Fuzz(func(t *testing.T, first, second []byte, mend bool) {
		if mend {
			first, second = resealed(first), resealed(second)
		}
		trySegments(t, first, second)
	})
}

// FuzzRecords puts any records into valid frames.
func FuzzRecords(f *testing.F) {
	_, data := seedSegments(f)
	h, err := decodeHeader("seed", data)
	if err != nil {
		f.Fatal(err)
	}
	frames := h.scan(data, math.MaxUint64)
	for i := 1; i+1 < len(frames); i++ {
		f.Add(frames[0].records, frames[i].records, frames[i+1].records)
	}
	f.Fuzz(func(t *testing.T, first, second, third []byte) {
		h := header{number: 1, first: 1, initialSize: fileHeader + frameSize(uint64(len(first))), seal: newSeal(7)}
		data := h.append(nil)
		for i, records := range [][]byte{first, second, third} {
			data = h.seal.close(append(h.seal.open(data), records...), len(data), uint64(i+1), 0)
		}
		trySegments(t, data)
	})
}
