package wal

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"unsafe"
)

// Each write is aligned, keeps the earlier frames, and adds only zeros after its frame. It ends with the frame's last sector. If the
// frame ends in a new block, the write ends with that block instead.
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

// Reads go through the page cache, and must see the writes that bypass the cache. WriteSectors must also accept a
// write that is not aligned.
func TestWriteSectorsIsVisibleToReads(t *testing.T) {
	dir, err := os.MkdirTemp("/var/tmp", "wal") // the usual temporary directory may be in memory, which has no direct I/O
	must(err)
	defer os.RemoveAll(dir)
	f, err := osFS{}.create(filepath.Join(dir, "file"))
	must(err)
	defer f.Close()
	t.Logf("direct I/O: %v", f.(osFile).direct != nil)
	want := make([]byte, 2*blockBytes)
	must(f.Truncate(int64(len(want))))
	for i, w := range []struct{ off, size int }{{0, blockBytes}, {512, 512}, {700, 100}, {512, 1024}, {3584, 512 + blockBytes}} {
		data := alignedBuffer(w.size)[:w.size]
		copy(data, bytes.Repeat([]byte{byte(i + 1)}, w.size))
		copy(want[w.off:], data)
		if n, err := f.WriteSectors(data, int64(w.off)); n != w.size || err != nil {
			t.Fatalf("WriteSectors of %d bytes at %d = %d, %v", w.size, w.off, n, err)
		}
		if got, err := readAll(f, nil); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("the file has wrong bytes after write %d (%v)", i, err)
		}
	}
}
