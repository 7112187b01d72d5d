package wal

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/sweep"
)

// damaged returns a synced log of several segments, for a test to damage.
func damaged(t *testing.T, seed uint64) *simulation {
	t.Helper()
	l := newSimulation(seed)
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

func (l *simulation) files() map[string]*node {
	out := maps.Clone(l.d.find(l.o.Dir).entries)
	maps.DeleteFunc(out, func(name string, _ *node) bool { return !strings.HasSuffix(name, segmentSuffix) })
	return out
}

// copyOf returns a copy with its own disk.
func (l *simulation) copyOf() *simulation {
	c := *l
	c.d = l.d.afterPowerLoss() // everything is synced, so this is an exact copy
	c.o.fs = c.d
	return &c
}

// tailOf returns the byte range of the unproven frames at the end of the last segment. No later frame records that they were synced.
func (l *simulation) tailOf(t *testing.T, name string) (from, end int64) {
	t.Helper()
	data := l.files()[name].data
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
	for seed := range uint64(2) {
		l := damaged(t, seed)
		names := slices.Sorted(maps.Keys(l.files()))
		if len(names) < 4 {
			t.Fatalf("got %d segments, want at least 4", len(names))
		}
		for _, name := range names {
			size := int64(len(l.files()[name].data))
			from, end := size, int64(len(bytes.TrimRight(l.files()[name].data, "\x00")))
			if name == names[len(names)-1] {
				from, end = l.tailOf(t, name)
			}
			for off := int64(0); off < min(size, end+40); off++ {
				if !sweep.Takes(off) {
					continue
				}
				c := l.copyOf()
				c.files()[name].data[off] ^= 1 << (off % 8)
				before := fmt.Sprint(c.contents())
				w, err := Open(c.o)
				if err != nil {
					if !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(err.Error(), name) || !strings.Contains(err.Error(), "offset") {
						t.Fatalf("%s offset %d: Open = %v, want ErrCorrupt with the file and offset", name, off, err)
					}
					if fmt.Sprint(c.contents()) != before {
						t.Fatalf("%s offset %d: the failed Open changed the files", name, off)
					}
					continue
				}
				got, err := observe(w)
				if err != nil || (off < from || off >= end || w.Doubt() == nil) && got.String() != l.m.String() {
					t.Fatalf("seed %d %s offset %d of %d to %d: opened, %v\n got %v\nwant %v", seed, name, off, from, end, err, got, l.m)
				}
			}
		}
	}
}

func (l *simulation) contents() map[string]string {
	out := map[string]string{}
	for name, n := range l.d.find(l.o.Dir).entries {
		out[name] = string(n.data)
	}
	return out
}

// Open returns ErrCorrupt if a segment is missing, truncated or misnamed, or belongs to another log.
func TestMissingSegments(t *testing.T) {
	l := damaged(t, 3)
	names := slices.Sorted(maps.Keys(l.files()))
	for _, name := range names[:len(names)-1] {
		c := l.copyOf()
		delete(c.d.find(c.o.Dir).entries, name)
		if _, err := Open(c.o); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("%s is missing: %v", name, err)
		}
		data := l.files()[name].data
		h, err := decodeHeader(name, data)
		if err != nil {
			t.Fatal(err)
		}
		// Always cut into the frames. Truncating only the unused space after them would be harmless.
		for size := int(endOf(h.scan(data, math.MaxUint64))) - 1; size >= 0; size -= 37 {
			c := l.copyOf()
			c.files()[name].data = c.files()[name].data[:size]
			if _, err := Open(c.o); !errors.Is(err, drivers.ErrCorrupt) {
				t.Errorf("%s is cut to %d: %v", name, size, err)
			}
		}
	}
	// Try two defects for each segment: replace it with a segment of another log, and add a duplicate of it under a wrong name.
	for _, name := range names {
		c := l.copyOf()
		c.d.find(c.o.Dir).entries[name] = damaged(t, 4).files()[name]
		if _, err := Open(c.o); name != names[len(names)-1] && !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("%s is another log's: %v", name, err)
		}
		c = l.copyOf()
		c.d.find(c.o.Dir).entries["0000000000000fff.seg"] = c.files()[name]
		if _, err := Open(c.o); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("%s has another name: %v", name, err)
		}
	}
	c := l.copyOf()
	clear(c.d.find(c.o.Dir).entries)
	if _, err := Open(c.o); !errors.Is(err, drivers.ErrCorrupt) {
		t.Errorf("empty directory: Open = %v, want ErrCorrupt", err)
	}
}

// WAL.Entries returns ErrCorrupt for an entry that was damaged after Open.
func TestEntryDamagedLater(t *testing.T) {
	l := newSimulation(1)
	l.o.CacheBytes = 1
	if err := l.open(); err != nil {
		t.Fatal(err)
	}
	must(l.w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(uint64(1)), Data: []byte("entry")}}, true))
	m := l.w.state.metas[0]
	l.d.find(segmentPath(l.o.Dir, uint64(m.segment))).data[m.off+int64(m.size)-1] ^= 4
	if _, err := l.w.Entries(1, 2, 1); !errors.Is(err, drivers.ErrCorrupt) {
		t.Fatal(err)
	}
}
