package wal

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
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
		err = syncdir.Strict(dir)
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
	if err := syncdir.Strict(dir); err != nil {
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
	return syncdir.Strict(dir)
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
