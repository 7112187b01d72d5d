package sqlite

import (
	"cmp"
	"context"
	"errors"
	"hash/crc32"
	"io"
	"io/fs"
	"math"
	"os"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// The code below notices what other programs do to the open database. Only a save writes the file, so between two saves the file
// keeps its fingerprint. A new modification time alone proves nothing, and makes Verify read the rows.

// fingerprint is what can be learned of the file at a fixed cost.
type fingerprint struct {
	fs.FileInfo
	ends       uint32 // the checksum of the first page and the trailer
	ownJournal bool   // the last save has kept its journal
}

// verifier is the state of Log.Verify.
type verifier struct {
	opened fs.FileInfo // identifies the file
	// fingerprint is nil during a save, and after a failed one.
	fingerprint atomic.Pointer[fingerprint]
	// touched is set if another program may have written the file since the last check of the rows began.
	touched atomic.Bool

	turn chan struct{} // a semaphore, which guards rows
	rows *rowCheck     // the unfinished check, or nil
}

func (s *saver) readFingerprint() (*fingerprint, error) {
	file := s.log.file
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	ends := make([]byte, s.pageSize+trailerBytes)
	for at, part := range map[int64][]byte{0: ends[:s.pageSize], max(info.Size()-trailerBytes, s.pageSize): ends[s.pageSize:]} {
		if _, err := file.ReadAt(part, at); err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}
	}
	return &fingerprint{FileInfo: info, ends: crc32.ChecksumIEEE(ends)}, nil
}

// dropFingerprint is called before a save, which would hide the traces of another program.
func (s *saver) dropFingerprint() {
	was := s.verifier.fingerprint.Swap(nil)
	if now, err := s.log.file.Stat(); err == nil && was != nil && !now.ModTime().Equal(was.ModTime()) {
		s.verifier.touched.Store(true)
	}
}

// takeFingerprint is called while the file is as this log has left it.
func (s *saver) takeFingerprint() {
	if now, err := s.readFingerprint(); err == nil {
		now.ownJournal = s.journal.file != nil
		s.verifier.fingerprint.Store(now)
	}
}

// Verify returns an error unless an Open of path would find what this log has saved. It writes nothing, and waits for no save.
// It reads one page, unless another program has touched the file. It then reads all rows. If ctx ends first, the next call continues.
func (l *Log) Verify(ctx context.Context, path string) error {
	if l.saver == nil {
		return drivers.ErrReadOnly
	}
	v := &l.saver.verifier
	if err := cmp.Or(datadir.LeadsTo(path, v.opened), datadir.LeadsTo(l.opts.Path, v.opened)); err != nil {
		return err
	}
	if err := l.acquire(ctx, v.turn); err != nil {
		return err
	}
	defer func() { <-v.turn }()
	if was := v.fingerprint.Load(); was != nil {
		if err := l.compareFingerprint(was); err != nil && v.fingerprint.Load() == was { // otherwise a save has begun meanwhile
			return err
		}
	}
	return cmp.Or(l.verifyRows(ctx), datadir.MayChange(l.opts.Path))
}

func (l *Log) compareFingerprint(was *fingerprint) error {
	path, v := l.opts.Path, &l.saver.verifier
	now, err := l.saver.readFingerprint()
	switch {
	case err != nil:
		return err
	case now.Size() < was.Size():
		return &datadir.AlteredError{Path: path, How: "was truncated"}
	case now.Size() > was.Size(), now.ends != was.ends:
		return &datadir.AlteredError{Path: path, How: "was overwritten"}
	}
	if wal, err := os.Stat(path + "-wal"); err == nil && wal.Size() > 0 {
		return &datadir.StrayError{Path: path + "-wal"}
	}
	if journal, err := os.Stat(path + "-journal"); err == nil && journal.Size() > 0 && !was.ownJournal {
		return &datadir.StrayError{Path: path + "-journal"}
	}
	now.ownJournal = was.ownJournal
	if !now.ModTime().Equal(was.ModTime()) && v.fingerprint.CompareAndSwap(was, now) {
		v.touched.Store(true)
	}
	return nil
}

// verifyRows continues the check of a touched file. It does not get past damage, so each call finds that again until it is healed.
func (l *Log) verifyRows(ctx context.Context) error {
	v := &l.saver.verifier
	if v.touched.Swap(false) {
		v.rows = &rowCheck{after: math.MinInt64}
	}
	for v.rows != nil && !v.rows.done {
		next, found := *v.rows, false
		next.report = func(string) { found = true }
		err := l.read(ctx, func(r *reader) error {
			// Cached pages would hide the damage.
			l.wal.DropReadAhead()
			if err := r.conn.exec("PRAGMA shrink_memory"); err != nil {
				return err
			}
			return next.slice(r)
		})
		if found || errors.Is(err, drivers.ErrCorrupt) && l.ReadFailure() == nil {
			return &datadir.AlteredError{Path: l.opts.Path, How: "was overwritten"}
		}
		if err != nil {
			return err
		}
		v.rows = &next
	}
	v.rows = nil
	return nil
}
