package wal

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
)

const (
	segmentSuffix = ".seg"
	tempSuffix    = ".tmp"
	spareName     = "spare" + segmentSuffix + tempSuffix
)

// segment is an open segment file. It counts its references, so that the file stays open until the last reader is done.
type segment struct {
	header
	path string
	f    file
	refs atomic.Int64

	// These fields serve Verify. The frames of the last sync lie between the offsets syncedBefore and synced.
	synced, syncedBefore atomic.Int64
	verified             atomic.Pointer[reading]
}

func newSegment(h header, path string, f file) *segment {
	s := &segment{header: h, path: path, f: f}
	s.refs.Store(1)
	s.syncedTo(h.initialSize)
	return s
}

func (s *segment) acquire() { s.refs.Add(1) }

func (s *segment) release() error {
	if s.refs.Add(-1) > 0 {
		return nil
	}
	return s.f.Close()
}

func segmentPath(dir string, number uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%016x%s", number, segmentSuffix))
}

// IsSegment reports whether name is the file name of a segment or of the spare file that is kept for reuse. After Open, the WAL opens
// files only under temporary names that IsSegment rejects. So if a file is opened under an accepted name, another program has opened it.
func IsSegment(name string) bool {
	_, ok := segmentNumber(name)
	return ok || name == spareName
}

func segmentNumber(name string) (uint64, bool) {
	hex, ok := strings.CutSuffix(name, segmentSuffix)
	if !ok || len(hex) != 16 {
		return 0, false
	}
	n, err := strconv.ParseUint(hex, 16, 64)
	return n, err == nil && filepath.Base(segmentPath("", n)) == name
}

// image is the initial content of a segment: the header, a frame with the state, and optionally the caller's frame.
type image struct {
	header
	bytes  []byte
	frames uint64
	metas  []meta
}

func newImage(number, first uint64, head, body *batch) (image, error) {
	im := image{number: number, first: first, seal: randomSeal(), bytes: make([]byte, fileHeader)}
	for _, b := range []*batch{head, body} {
		if b == nil {
			continue
		}
		at := len(im.bytes)
		var err error
		im.bytes, im.metas, err = b.append(im.seal.open(im.bytes), im.metas, number, 0)
		if err != nil {
			return im, err
		}
		im.bytes = im.seal.close(im.bytes, at, first+im.frames, uint32(im.frames))
		im.frames++
	}
	im.initialSize = int64(len(im.bytes))
	copy(im.bytes, im.header.append(nil))
	return im, nil
}

// errUndoFailed means that creating a segment failed, but the segment may exist after a crash.
var errUndoFailed = errors.New("a failed write could not be undone")

// make durably creates the segment. If "reuse" is not empty, it is the path of an old file to overwrite. If make fails, the
// segment does not exist, unless the error is errUndoFailed: then it may exist.
//
// The file is synced before it gets its final name. So a crash never leaves a segment without a valid header and state.
func (im image) make(files opener, dir string, allocate int64, reuse string) (*segment, error) {
	path := segmentPath(dir, im.number)
	temp := path + tempSuffix
	var f file
	var err error
	if reuse == "" {
		f, err = im.write(files, temp, allocate)
	} else if err = disk.RenameFile(reuse, temp); err == nil {
		f, err = im.overwrite(files, dir, temp)
	}
	if err != nil {
		_ = disk.RemoveFile(temp) // if this fails, the next attempt overwrites the file, or Open deletes it
		return nil, err
	}
	if err = disk.RenameFile(temp, path); err == nil {
		err = disk.SyncStrictly(dir)
	}
	if err == nil {
		return newSegment(im.header, path, f), nil
	}
	// The rename may reach the disk later. The segment would then hide the frames that the current segment gets from here on.
	_ = f.Close()
	if uerr := unmake(dir, path, temp); uerr != nil {
		return nil, fmt.Errorf("%w: %w", errUndoFailed, errors.Join(err, uerr))
	}
	return nil, err
}

// overwrite reuses an old segment's file for the image. Reuse makes later syncs cheaper: the file's blocks already
// exist, so a sync changes no metadata. On most file systems a sync then costs one disk write instead of two or three.
func (im image) overwrite(files opener, dir, spare string) (file, error) {
	// The file's rename must be durable before its content changes. Otherwise a crash could leave the new content under the old name.
	if err := disk.SyncStrictly(dir); err != nil {
		return nil, err
	}
	f, err := files.open(spare)
	if err != nil {
		return nil, err
	}
	// Drop the cached pages. The kernel may cache the file in large units (folios), and a small write would make a whole unit dirty.
	f.Uncache()
	if _, err = f.WriteAt(im.bytes, 0); err == nil {
		err = f.Sync()
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func (im image) write(files opener, temp string, allocate int64) (file, error) {
	f, err := files.create(temp)
	if err != nil {
		return nil, err
	}
	err = f.Allocate(allocate)
	if isNoSpace(err) {
		// The disk is too full to preallocate the segment. Continue with an empty file, because the image alone may still fit.
		err = f.Truncate(0)
	}
	if err == nil {
		// Fill up the last sector, so that the end is certain even if the file could not be preallocated.
		zeros := make([]byte, min(roundUp(im.initialSize, sectorBytes), allocate)-im.initialSize)
		_, err = f.WriteAt(append(im.bytes, zeros...), 0)
	}
	if err == nil {
		err = f.Sync()
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// unmake durably deletes a segment whose creation failed.
func unmake(dir, path, temp string) error {
	_ = disk.RemoveFile(temp) // if it remains, Open deletes it
	there, err := datadir.Exists(path)
	if err == nil && there {
		err = disk.RemoveFile(path)
	}
	if err != nil {
		return err
	}
	return disk.SyncStrictly(dir)
}

// readAll reads a whole segment. It reuses buf if that is large enough.
func readAll(f file, buf []byte) ([]byte, error) {
	size, err := f.Size()
	if err != nil {
		return buf, err
	}
	if int64(cap(buf)) < size {
		buf = make([]byte, size)
	}
	buf = buf[:size]
	if n, err := f.ReadAt(buf, 0); err != nil && (!errors.Is(err, io.EOF) || int64(n) < size) {
		return buf, err
	}
	return buf, nil
}

const (
	// smallBytes is the size of the first segment after Open, with Options.Small.
	smallBytes = 128 << 10
	// A segment that fills within growWithin is followed by one that is growth times as large, up to Options.SegmentBytes.
	growth     = 4
	growWithin = time.Minute
)

// firstBytes returns the size at which the first segment after Open is closed.
func (o Options) firstBytes() int64 {
	if o.Small {
		return min(smallBytes, o.SegmentBytes)
	}
	return o.SegmentBytes
}

// withReserve returns a segment's size plus a reserve. The reserve almost always lets Compact and SetSnapshot succeed on a full disk.
func withReserve(size int64) int64 { return size + min(64<<10, size/4) }

// closedAt returns the size at which a segment is closed, given the length of its file. It holds whatever the writer's Options.Small was.
func (o Options) closedAt(length int) int64 {
	for size := int64(smallBytes); size < o.SegmentBytes; size *= growth {
		if withReserve(size) == int64(length) {
			return size
		}
	}
	return o.SegmentBytes
}

// SegmentBytes returns the size at which the current segment is closed.
func (w *WAL) SegmentBytes() int64 { return max(w.grown.Load(), w.o.firstBytes()) }

// Segments returns the number of the log's files.
func (w *WAL) Segments() int {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return len(w.segments)
}

// allocated returns the length of the current segment's file, if that is preallocated.
func (w *WAL) allocated() int64 { return withReserve(w.SegmentBytes()) }

// nextBytes returns the size for the next segment. The argument is the size of the frame that will begin it.
func (w *WAL) nextBytes(frame int64) int64 {
	size := w.SegmentBytes()
	if !w.fresh && w.end+frame > size && time.Since(w.begun) < growWithin {
		return min(growth*size, w.o.SegmentBytes)
	}
	return size
}

type file interface {
	ReadAt(p []byte, off int64) (int, error)
	WriteAt(p []byte, off int64) (int, error)
	// WriteSectors is like WriteAt, but bypasses the page cache if it can. The data is still not durable before a sync.
	WriteSectors(p []byte, off int64) (int, error)
	Truncate(size int64) error
	// Sync is fsync, and Datasync is fdatasync.
	Sync() error
	Datasync() error
	// Allocate reserves disk space for the first size bytes, and extends the file if needed.
	Allocate(size int64) error
	// Uncache drops the file's pages from the system's cache, if it can.
	Uncache()
	Size() (int64, error)
	Stat() (os.FileInfo, error)
	// IsAt reports whether a path still leads to this file.
	IsAt(path string) bool
	Close() error
}

// An opener opens the files of segments.
type opener struct {
	readOnly bool
	written  func(bytes int, took time.Duration) // see Options.Written
}

func (o opener) open(path string) (file, error) {
	if !o.readOnly {
		return o.openWritable(path, 0)
	}
	f, err := disk.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	return osFile{File: f}, nil
}

// create creates or truncates a file, and opens it.
func (o opener) create(path string) (file, error) {
	return o.openWritable(path, os.O_CREATE|os.O_TRUNC)
}

func (o opener) openWritable(path string, flags int) (file, error) {
	f, err := disk.OpenFile(path, os.O_RDWR|flags, 0o600)
	if err != nil {
		return nil, err
	}
	keepAccessTime(f)
	plain := osFile{File: f, direct: openDirect(path)}
	if o.written == nil {
		return plain, nil
	}
	return countedFile{plain, o.written}, nil
}

// countedFile reports the size and duration of each write.
type countedFile struct {
	file
	written func(bytes int, took time.Duration)
}

func (f countedFile) WriteAt(p []byte, off int64) (int, error) {
	return f.count(f.file.WriteAt, p, off)
}

func (f countedFile) WriteSectors(p []byte, off int64) (int, error) {
	return f.count(f.file.WriteSectors, p, off)
}

func (f countedFile) count(write func([]byte, int64) (int, error), p []byte, off int64) (int, error) {
	start := time.Now()
	n, err := write(p, off)
	f.written(n, time.Since(start))
	return n, err
}

func listDir(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	names := make([]string, 0, len(entries))
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names, err
}

type osFile struct {
	*disk.File
	direct *disk.File // the same file, opened for direct I/O; nil if the file system does not support that
}

func (f osFile) WriteSectors(p []byte, off int64) (int, error) {
	if f.direct != nil {
		// Fall back to a normal write after EINVAL. That error means that the write is not aligned, for example because a limit on
		// the file's size has shortened the write.
		if n, err := f.direct.WriteAt(p, off); !errors.Is(err, syscall.EINVAL) {
			return n, err
		}
	}
	return f.WriteAt(p, off)
}

func (f osFile) Close() error {
	if f.direct == nil {
		return f.File.Close()
	}
	return errors.Join(f.direct.Close(), f.File.Close())
}

func (f osFile) Size() (int64, error) {
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}

func (f osFile) IsAt(path string) bool {
	if sameInode(f.File, path) {
		return true
	}
	own, err := f.Stat()
	named, namedErr := os.Stat(path)
	return err == nil && namedErr == nil && os.SameFile(own, named)
}

// classify wraps a file system error in the matching sentinel error of package drivers.
func classify(err error) error {
	switch errno, _ := errors.AsType[syscall.Errno](err); errno {
	case syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG:
		return fmt.Errorf("%w: free up space on its file system: %w", drivers.ErrNoSpace, err)
	case syscall.EROFS, syscall.EACCES, syscall.EPERM:
		return fmt.Errorf("%w: check the owner and mode of the Raft log's directory, and how its file system is mounted: %w", drivers.ErrReadOnly, err)
	}
	return err
}

func isNoSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, syscall.EFBIG)
}

// removeAll deletes a directory and its files. A missing directory is not an error.
func removeAll(dir string) error {
	there, err := datadir.Exists(dir)
	if err != nil || !there {
		return err
	}
	names, err := listDir(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := disk.RemoveFile(filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return disk.RemoveFile(dir)
}
