package wal

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

// ending is a log whose last segment a test tears or damages.
type ending struct {
	o    Options
	w    *WAL
	r    *rand.Rand
	from int64 // offset of the last frame

	copyDir string
	copy    *WAL // the last result of openWith
}

// newEnding returns an open log. The kind says what the file of its last segment is: "new", "reused" or "held".
func newEnding(t *testing.T, kind string, seed uint64) *ending {
	e := &ending{r: rand.New(rand.NewPCG(seed, 2)), copyDir: t.TempDir()}
	t.Cleanup(func() {
		kill(e.w)
		kill(e.copy)
	})
	e.o = Options{Dir: newDisk(t, seed).logDir(), SegmentBytes: 48 << 10, Direct: always, Held: func() bool { return kind == "held" }}
	must(Create(e.o, Identity{1 << 60, 1 << 61, 0}, nil))
	var err error
	e.w, err = Open(e.o)
	must(err)
	for kind == "reused" && e.w.current.number < 5 {
		e.save(e.value(3000))
		must(e.w.SetSnapshot(snapshotOf(e.w.state.last(), 1, "")))
		must(e.w.Compact(e.w.state.last()))
	}
	for range 2 + e.r.IntN(8) {
		e.save(e.value(2500))
	}
	return e
}

// value returns random letters. As in Kubernetes' objects, the last byte is zero.
func (e *ending) value(limit int) []byte {
	b := make([]byte, 1+e.r.IntN(limit))
	for i := range len(b) - 1 {
		b[i] = 'a' + byte(e.r.IntN(26))
	}
	return b
}

func (e *ending) save(value []byte) {
	e.from = e.w.end
	must(e.w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(e.w.state.last() + 1), Data: value}}, true))
}

func (e *ending) file() []byte { return readFile(e.w.current.path) }

// openWith opens a copy of the log, in which the last segment has the given content. It closes the previous copy.
func (e *ending) openWith(data []byte) (_ *WAL, err error) {
	kill(e.copy)
	files := segmentsIn(e.o.Dir)
	files[filepath.Base(e.w.current.path)] = data
	setSegments(e.copyDir, files)
	o := e.o
	o.Dir = e.copyDir
	e.copy, err = Read(o)
	return e.copy, err
}

func resized(b []byte, size int64) []byte {
	out := make([]byte, size)
	copy(out, b)
	return out
}

func eachEnding(t *testing.T, seeds uint64, test func(t *testing.T, kind string, e *ending)) {
	for _, kind := range []string{"new", "reused", "held"} {
		for seed := *seedFlag; seed < *seedFlag+sweep.Count(seeds); seed++ {
			t.Run(fmt.Sprint(kind, seed), func(t *testing.T) { test(t, kind, newEnding(t, kind, seed)) })
		}
	}
}

// harm returns a damaged copy of a file whose frames end at the given offset.
func harm(r *rand.Rand, data []byte, end int64) (harmed []byte, how string) {
	data = slices.Clone(data)
	at := max(0, min(end+40, int64(len(data)))-1-r.Int64N(1<<(3+r.IntN(12))))
	unit := []int64{sectorBytes, blockBytes}[r.IntN(2)]
	from := at / unit * unit
	block := data[from:min(from+unit, int64(len(data)))]
	switch r.IntN(6) {
	case 0:
		clear(block)
		return data, fmt.Sprintf("%d zeros at %d", unit, from)
	case 1:
		clear(data[from:])
		return data, fmt.Sprintf("zeros from %d on", from)
	case 2:
		for i := range block {
			block[i] = byte(r.Uint32())
		}
		return data, fmt.Sprintf("%d random bytes at %d", unit, from)
	case 3:
		at = []int64{at, from}[r.IntN(2)]
		return data[:at], fmt.Sprintf("cut to %d", at)
	}
	data[at] ^= 1 << r.IntN(8)
	return data, fmt.Sprintf("a flipped bit at %d", at)
}

// Damage never changes an entry. It removes entries only if the end is reported as uncertain.
func TestDamagedEndIsNeverHidden(t *testing.T) {
	eachEnding(t, 6, func(t *testing.T, _ string, e *ending) {
		want, err := observe(e.w)
		must(err)
		for _, state := range []string{"killed", "stopped"} {
			if state == "stopped" {
				must(e.w.Stop(1))
			}
			for range 100 {
				data, how := harm(e.r, e.file(), e.w.end)
				w, err := e.openWith(data)
				if err != nil {
					if !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(err.Error(), segmentPath(e.copyDir, e.w.current.number)) {
						t.Fatalf("%s, %s: got %v, want ErrCorrupt with the file", state, how, err)
					}
					continue
				}
				got, err := observe(w)
				if err != nil || got.compacted == want.compacted && !slices.Equal(got.entries, want.entries[:len(got.entries)]) {
					t.Fatalf("%s, %s: wrong entries, %v", state, how, err)
				}
				if got.last() < want.last() && w.Doubt() == nil {
					t.Fatalf("%s, %s: the log ends at %d instead of %d, in silence", state, how, got.last(), want.last())
				}
			}
		}
	})
}

// A flipped bit in the last frame is refused if no tear can explain it.
func TestFlippedBitInLastFrame(t *testing.T) {
	eachEnding(t, 4, func(t *testing.T, kind string, e *ending) {
		// In a reused file, only the rest of a block that has an earlier frame is known to have been zeros.
		for kind == "reused" && (e.from < blockBytes || e.from%blockBytes == 0 || e.from/blockBytes != (e.w.end-1)/blockBytes) {
			e.save(e.value(300))
		}
		for _, state := range []string{"killed", "stopped"} {
			if state == "stopped" {
				must(e.w.Stop(1))
			}
			tried, refused := 0, 0
			for at := e.from; at < e.w.end; at += 1 + (at-e.from)/32 {
				data := e.file()
				data[at] ^= 1 << e.r.IntN(8)
				tried++
				if _, err := e.openWith(data); errors.Is(err, drivers.ErrCorrupt) {
					refused++
				}
			}
			// Without a stop note, a few flips can be taken for a tear: those that add a zero, or hide the padding.
			if refused < tried && (state == "stopped" || refused < tried*9/10) {
				t.Errorf("%s: %d of %d flipped bits are refused", state, refused, tried)
			}
		}
	})
}

// No mix of old and new sectors is refused, even if they differ in one bit, or a sector has only the beginning of its new bytes.
func TestTornFrameIsNeverRefused(t *testing.T) {
	eachEnding(t, 10, func(t *testing.T, _ string, e *ending) {
		before, last := e.file(), e.w.state.last()
		value := e.value(9000)
		switch rest := before[e.w.end:]; e.r.IntN(3) {
		case 0:
			clear(value)
			value[e.r.IntN(len(value))] = 1
		case 1:
			// Write nearly what the file has there already. The value follows 10 bytes of the record and the entry.
			value = resized(slices.Clone(rest[min(len(rest), frameHeader+10):]), 6000)
			value[5000] ^= 1
		}
		e.save(value)
		after := e.file()
		before = resized(before, int64(len(after)))
		for range 60 {
			data, odds := slices.Clone(after), 1+e.r.IntN(12)
			for at := e.from / sectorBytes * sectorBytes; at < int64(len(data)); at += sectorBytes {
				if end := min(at+sectorBytes, int64(len(data))); e.r.IntN(odds) == 0 {
					from := []int64{at, max(at, end-1-e.r.Int64N(1<<e.r.IntN(9)))}[e.r.IntN(2)]
					copy(data[from:end], before[from:end])
				}
			}
			w, err := e.openWith(data)
			if err != nil {
				t.Fatal(err)
			}
			if whole := bytes.Equal(data[:e.w.end], after[:e.w.end]); w.state.last() < last || whole != (w.state.last() > last) {
				t.Fatalf("the log ends at %d, and ended at %d before the write", w.state.last(), last)
			}
		}
	})
}

// The end is certain after each stop. After a kill it is certain if unused space follows in the last frame's sector.
func TestCertainEnd(t *testing.T) {
	eachEnding(t, 8, func(t *testing.T, kind string, e *ending) {
		for e.r.IntN(2) == 0 && e.w.end%sectorBytes != 0 {
			e.save(e.value(2500))
		}
		w, err := e.openWith(e.file())
		must(err)
		if got, want := w.Doubt() == nil, kind != "held" && e.w.end%sectorBytes != 0; got != want {
			t.Errorf("after a kill at offset %d: the doubt is %v", e.w.end, w.Doubt())
		}
		for range 2 { // the second stop follows an Open without a write
			must(e.w.Stop(1))
			e.w, err = Open(e.o)
			if must(err); e.w.Doubt() != nil {
				t.Errorf("after a stop: the doubt is %v", e.w.Doubt())
			}
		}
	})
}

// The newest segment is deleted. Its predecessor was closed by Open, or because it was full.
func TestNewestSegmentIsMissing(t *testing.T) {
	for _, reopen := range []bool{false, true} {
		e := newEnding(t, "new", 1)
		number := e.w.current.number
		if reopen {
			must(e.w.Stop(1))
			e.w, _ = Open(e.o)
		}
		for e.w.current.number == number {
			e.save(bytes.Repeat([]byte{1}, 100))
		}
		must(disk.RemoveFile(e.w.current.path))
		if w, err := Open(e.o); err != nil || w.Doubt() == nil {
			t.Errorf("reopened %t: got %v and no doubt", reopen, err)
		}
	}
}

// The newest segment is deleted. Its predecessor still had room, because a copy began or a frame was unusually large.
func TestNewestSegmentIsMissingAfterEarlySwitch(t *testing.T) {
	for _, kind := range []string{"new", "reused"} {
		for _, held := range []bool{false, true} {
			e := newEnding(t, kind, 1)
			for e.w.end%sectorBytes == 0 || e.w.end > e.o.SegmentBytes/2 {
				e.save(e.value(300))
			}
			e.w.o.Held = func() bool { return held }
			if held {
				e.save(e.value(100))
			} else {
				e.save(make([]byte, e.o.SegmentBytes))
			}
			must(disk.RemoveFile(e.w.current.path))
			if w, err := Open(e.o); err != nil || w.Doubt() == nil {
				t.Errorf("%s, held %t: got %v and no doubt", kind, held, err)
			}
		}
	}
}

// The sector in which the last write began returns to its earlier content. The rest of that write is a trace.
func TestSectorReturnsToEarlierContent(t *testing.T) {
	for _, c := range []struct {
		name, kind string
		sizes      []int // of the entries in the last write; only the last one is synced
	}{
		{"a new file", "new", []int{2 * blockBytes}},
		{"the cleared block of a reused file", "reused", []int{2 * sectorBytes}},
		{"a later frame in a reused file", "reused", []int{2 * blockBytes, 10}},
	} {
		e := newEnding(t, c.kind, 1)
		for e.w.end < 2*blockBytes || e.w.end > e.o.SegmentBytes/2 || e.w.end%sectorBytes == 0 || e.w.end%blockBytes > blockBytes/2 {
			e.save(e.value(300))
		}
		from, last := e.w.end, e.w.state.last()
		for i, size := range c.sizes {
			entry := &raftpb.Entry{Term: new(uint64(1)), Index: new(e.w.state.last() + 1), Data: bytes.Repeat([]byte("x"), size)}
			must(e.w.Save(nil, []*raftpb.Entry{entry}, i == len(c.sizes)-1))
		}
		data := e.file()
		clear(data[from:roundUp(from, sectorBytes)])
		if len(c.sizes) > 1 {
			clear(data[from:roundUp(from, blockBytes)])
		}
		if w, err := e.openWith(data); err != nil || w.state.last() != last || w.Doubt() == nil {
			t.Errorf("%s: got %v, want the earlier entries and a doubt", c.name, err)
		}
	}
}

// A new log is certain, even on a disk that cannot preallocate.
func TestNewLogIsCertain(t *testing.T) {
	d := newDisk(t, 1)
	d.fail = func(_ int, what disk.Kind) error {
		if what == disk.Allocate {
			return syscall.ENOSPC
		}
		return nil
	}
	o := Options{Dir: d.logDir()}
	must(Create(o, Identity{1, 1, 0}, nil))
	w, err := Open(o)
	if must(err); w.Doubt() != nil {
		t.Errorf("the doubt is %v", w.Doubt())
	}
}

// Flash can destroy the block that it is writing when the power fails. That write was not acknowledged, so the log must open.
func TestDestroyedBlockOfLastWrite(t *testing.T) {
	for _, kind := range []string{"new", "held"} {
		e := newEnding(t, kind, 1)
		last := e.w.state.last()
		e.save(bytes.Repeat([]byte("x"), 3*blockBytes))
		for _, fill := range []func() byte{func() byte { return 0xff }, func() byte { return byte(e.r.Uint32()) }} {
			data := e.file()
			block := data[roundUp(e.from+frameHeader, blockBytes):][:blockBytes]
			for i := range block {
				block[i] = fill()
			}
			if w, err := e.openWith(data); err != nil || w.state.last() != last || w.Doubt() == nil {
				t.Errorf("%s: got %v, want the earlier entries and a doubt", kind, err)
			}
		}
		// A flipped bit is still refused: in the CRC, in the first block, and in the last one.
		for _, at := range []int64{4, 100, 3 * blockBytes} {
			data := e.file()
			data[e.from+at] ^= 1
			if _, err := e.openWith(data); !errors.Is(err, drivers.ErrCorrupt) {
				t.Errorf("%s, a flipped bit at %d: got %v, want ErrCorrupt", kind, at, err)
			}
		}
	}
}

// A tear splits a frame's header. The old content of the reused file looks like the header's second half.
func TestTornHeaderOverOldContent(t *testing.T) {
	e := newEnding(t, "reused", 1)
	saveUnsynced := func() {
		must(e.w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(e.w.state.last() + 1), Data: e.value(100)}}, false))
	}
	for e.w.end%sectorBytes != sectorBytes-8 || (e.w.end+8)%blockBytes == 0 || e.w.end/blockBytes*blockBytes <= e.w.synced {
		saveUnsynced()
	}
	from, last := e.w.end, e.w.state.last()
	saveUnsynced()
	data := e.file()
	copy(data[from+8:], "\x08\x00\x00\x00\x00\x00\x00\x00"+strings.Repeat("x", sectorBytes-8))
	if w, err := e.openWith(data); err != nil || w.state.last() != last {
		t.Errorf("got %v, want the earlier entries", err)
	}
}
