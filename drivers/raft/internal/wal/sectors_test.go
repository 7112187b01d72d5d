package wal

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"
	"unsafe"

	"go.etcd.io/raft/v3/raftpb"
)

// Each write is aligned, keeps the earlier frames, and adds only zeros after its frame. The write normally ends with the frame's last
// sector. If the frame ends in a new block, the write ends with that block instead.
func TestSectors(t *testing.T) {
	const limit = 4 << 20
	r := rand.New(rand.NewPCG(1, 2))
	var s sectors
	var written []byte
	for {
		frame := bytes.Repeat([]byte{byte(1 + r.IntN(255))}, frameAlign*(1+r.IntN(1<<r.IntN(12))))
		offset := int64(len(written))
		if written = append(written, frame...); len(written) > limit {
			return
		}
		data, start := s.around(frame, offset, limit)
		end := start + int64(len(data))
		if start%sectorBytes != 0 || end%sectorBytes != 0 || uintptr(unsafe.Pointer(&data[0]))%sectorBytes != 0 {
			t.Fatalf("the write from %d to %d, at address %p, is not aligned", start, end, data)
		}
		unit := int64(sectorBytes)
		if offset%blockBytes == 0 || offset/blockBytes != (int64(len(written))-1)/blockBytes {
			unit = blockBytes
		}
		if offset-start >= sectorBytes || end != roundUp(int64(len(written)), unit) {
			t.Fatalf("the frame from %d to %d is written from %d to %d", offset, len(written), start, end)
		}
		if !bytes.Equal(data, slices.Concat(written[start:], make([]byte, end-int64(len(written))))) {
			t.Fatalf("the write for the frame at %d has wrong bytes", offset)
		}
		s.advance(frame)
	}
}

func TestSectorsStopAtLimit(t *testing.T) {
	for limit, want := range map[int64]int{1000: 1000, 100: 600} {
		if data, _ := new(sectors).around(make([]byte, 600), 0, limit); len(data) != want {
			t.Errorf("limit %d: the write has %d bytes, want %d", limit, len(data), want)
		}
	}
}

func always() bool { return true }

// spyFile counts direct writes. If spyFile.broken is set, a direct write fills its whole range with garbage and fails.
type spyFile struct {
	file
	direct int
	broken bool
}

func (f *spyFile) WriteSectors(p []byte, off int64) (int, error) {
	f.direct++
	if !f.broken {
		return f.file.WriteSectors(p, off)
	}
	_, err := f.WriteAt(bytes.Repeat([]byte{0xEE}, len(p)), off)
	must(err)
	return 0, syscall.EIO
}

// spiedLog returns an open log that has one entry. The returned function "save" appends an entry of the given size.
func spiedLog(o Options) (w *WAL, spy *spyFile, save func(size int) error) {
	must(Create(o, Identity{1, 1, 0}, nil))
	w, err := Open(o)
	must(err)
	save = func(size int) error {
		return w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(w.state.last() + 1), Data: make([]byte, size)}}, true)
	}
	must(save(10))
	spy = &spyFile{file: w.current.f}
	w.current.f = spy
	return w, spy, save
}

func TestOnlySmallFramesAreDirect(t *testing.T) {
	allowed := false
	dir := newDisk(t, 1).logDir()
	_, spy, save := spiedLog(Options{Dir: dir, SegmentBytes: 1 << 20, CacheBytes: 40_000, Direct: func() bool { return allowed }})
	for _, c := range []struct {
		allowed    bool
		size, want int
	}{{false, 100, 0}, {true, 100, 1}, {true, 10_000, 0}} {
		allowed, spy.direct = c.allowed, 0
		if must(save(c.size)); spy.direct != c.want {
			t.Errorf("%+v: %d direct writes", c, spy.direct)
		}
	}
}

// A failed direct write may damage the earlier frames in its first sector. The rollback repairs them.
func TestRollbackRestoresCarriedBytes(t *testing.T) {
	d := newDisk(t, 1)
	o := Options{Dir: d.logDir(), SegmentBytes: 1 << 20, Direct: always}
	_, spy, save := spiedLog(o)
	must(save(10))
	spy.broken = true
	if err := save(10); err == nil {
		t.Fatal("the broken write succeeds")
	}
	o.Dir = d.powerLoss()
	w, err := Open(o)
	if err != nil {
		t.Fatal(err)
	}
	if last, _ := w.LastIndex(); last != 2 {
		t.Errorf("the log ends at %d, want 2", last)
	}
}
