package wal

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

// damaged returns a synced log of several segments, for a test to damage.
func damaged(t *testing.T, seed uint64) *simulation {
	t.Helper()
	l := newSimulation(t, seed)
	l.o.SegmentBytes = 1500
	if err := l.open(); err != nil {
		t.Fatal(err)
	}
	l.a.maxData = 300
	for range 60 {
		if err := l.actOn(l.a.save(l.m)); err != nil {
			t.Fatal(err)
		}
	}
	if err := l.actOn(l.a.snapshot(l.m)); err != nil {
		t.Fatal(err)
	}
	for range 4 {
		if err := l.actOn(l.a.save(l.m)); err != nil {
			t.Fatal(err)
		}
	}
	must(l.w.Save(nil, nil, true))
	l.allowed = []model{l.m}
	l.powerLoss()
	return l
}

// tailOf returns the byte range of the unproven frames at the end of the last segment. No later frame records that they were synced.
func tailOf(t *testing.T, name string, data []byte) (from, end int64) {
	t.Helper()
	h, err := decodeHeader(name, data)
	if err != nil {
		t.Fatal(err)
	}
	frames := h.scan(data, math.MaxUint64)
	tail, err := findTail(newSegment(h, name, nil), data, frames)
	if err != nil {
		t.Fatal(err)
	}
	return tail.end - int64(len(tail.unproven)), tail.end
}

// After a bit flip, Open must report the damage or return the same log. Only the final frames (see tailOf) may be lost, with a Doubt.
// The test damages each byte in turn.
func TestFlippedBits(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for seed := range uint64(2) {
		l := damaged(t, seed)
		files := segmentsIn(l.o.Dir)
		names := slices.Sorted(maps.Keys(files))
		if len(names) < 4 {
			t.Fatalf("got %d segments, want at least 4", len(names))
		}
		for _, name := range names {
			size := int64(len(files[name]))
			from, end := size, int64(len(bytes.TrimRight(files[name], "\x00")))
			if name == names[len(names)-1] {
				from, end = tailOf(t, name, files[name])
			}
			for off := int64(0); off < min(size, end+40); off++ {
				if !sweep.Takes(off) {
					continue
				}
				data := slices.Clone(files[name])
				data[off] ^= 1 << (off % 8)
				must(os.WriteFile(filepath.Join(l.o.Dir, name), data, 0o600))
				changed := false
				l.d.fail = func(_ int, what disk.Kind) error {
					changed = changed || what != disk.SyncDir
					return nil
				}
				w, err := Open(l.o)
				if err != nil {
					if !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(err.Error(), name) || !strings.Contains(err.Error(), "offset") {
						t.Fatalf("%s offset %d: Open = %v, want ErrCorrupt with the file and offset", name, off, err)
					}
					if changed {
						t.Fatalf("%s offset %d: the failed Open changed the files", name, off)
					}
					continue
				}
				got, err := observe(w)
				if err != nil || (off < from || off >= end || w.Doubt() == nil) && got.String() != l.m.String() {
					t.Fatalf("seed %d %s offset %d of %d to %d: opened, %v\n got %v\nwant %v", seed, name, off, from, end, err, got, l.m)
				}
				kill(w)
				setSegments(l.o.Dir, files)
			}
			setSegments(l.o.Dir, files)
		}
	}
}

// Open returns ErrCorrupt if a segment is missing, truncated or misnamed, or belongs to another log.
func TestMissingSegments(t *testing.T) {
	l := damaged(t, 3)
	files, foreign := segmentsIn(l.o.Dir), segmentsIn(damaged(t, 4).o.Dir)
	// expectRefusal gives one file another content. Nil removes it.
	expectRefusal := func(name string, data []byte, how string) {
		changed := maps.Clone(files)
		if changed[name] = data; data == nil {
			delete(changed, name)
		}
		setSegments(l.o.Dir, changed)
		if _, err := Open(l.o); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("%s is %s: %v", name, how, err)
		}
	}
	names := slices.Sorted(maps.Keys(files))
	for _, name := range names[:len(names)-1] {
		expectRefusal(name, nil, "missing")
		expectRefusal(name, foreign[name], "another log's")
		data := files[name]
		h, err := decodeHeader(name, data)
		if err != nil {
			t.Fatal(err)
		}
		// Always cut into the frames. Truncating only the unused space after them would be harmless.
		for size := int(endOf(h.scan(data, math.MaxUint64))) - 1; size >= 0; size -= 37 {
			expectRefusal(name, data[:size], fmt.Sprint("cut to ", size))
		}
	}
	for _, name := range names {
		expectRefusal("0000000000000fff.seg", files[name], "a copy of "+name)
	}
	setSegments(l.o.Dir, nil)
	if _, err := Open(l.o); !errors.Is(err, drivers.ErrCorrupt) {
		t.Errorf("empty directory: Open = %v, want ErrCorrupt", err)
	}
}

// WAL.Entries returns ErrCorrupt for an entry that was damaged after Open.
func TestEntryDamagedLater(t *testing.T) {
	l := newSimulation(t, 1)
	l.o.CacheBytes = 1
	if err := l.open(); err != nil {
		t.Fatal(err)
	}
	must(l.w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(uint64(1)), Data: []byte("entry")}}, true))
	must(l.w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(uint64(2))}}, true)) // the newest entry stays in memory
	m := l.w.state.metas[0]
	path := segmentPath(l.o.Dir, uint64(m.segment))
	data := readFile(path)
	data[m.off+int64(m.size)-1] ^= 4
	must(os.WriteFile(path, data, 0o600))
	if _, err := l.w.Entries(1, 2, 1); !errors.Is(err, drivers.ErrCorrupt) {
		t.Fatal(err)
	}
}
