package wal

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Reads go through the page cache, and must see the writes that bypass the cache. WriteSectors must also accept a
// write that is not aligned.
func TestWriteSectorsIsVisibleToReads(t *testing.T) {
	dir, err := os.MkdirTemp("/var/tmp", "wal") // the usual temporary directory may be in memory, which has no direct I/O
	must(err)
	defer os.RemoveAll(dir)
	f, err := opener{}.create(filepath.Join(dir, "file"))
	must(err)
	defer f.Close()
	var st unix.Statx_t
	err = unix.Statx(unix.AT_FDCWD, filepath.Join(dir, "file"), 0, unix.STATX_DIOALIGN, &st)
	supported := err == nil && st.Dio_offset_align == sectorBytes && st.Dio_mem_align <= sectorBytes
	if supported {
		if _, err := f.(osFile).direct.WriteAt(alignedBuffer(sectorBytes)[:sectorBytes], 0); err != nil {
			t.Fatalf("the file system supports direct I/O, but a direct write fails: %v", err)
		}
	}
	t.Logf("the file system supports direct I/O: %v", supported)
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

func TestReadsKeepTheAccessTime(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	f, err := opener{}.create(path)
	must(err)
	defer f.Close()
	// A file system that is mounted with noatime keeps the time in any case. So the flag is checked too.
	if flags, err := unix.FcntlInt(f.(osFile).Fd(), unix.F_GETFL, 0); err != nil || flags&unix.O_NOATIME == 0 {
		t.Errorf("the file has the flags %#o (%v), without O_NOATIME", flags, err)
	}
	_, err = f.WriteAt([]byte("frame"), 0)
	must(err)
	long := time.Unix(1e9, 0)
	must(os.Chtimes(path, long, time.Time{}))
	_, err = f.ReadAt(make([]byte, 5), 0)
	must(err)
	var st unix.Stat_t
	must(unix.Stat(path, &st))
	if got := time.Unix(st.Atim.Unix()); !got.Equal(long) {
		t.Errorf("a read has changed the access time to %v", got)
	}
}
