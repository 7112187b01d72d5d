package wal

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keelson-io/keelson/drivers/datadir"
)

// Depth says how much Verify reads.
type Depth int

const (
	// Names reads no content: only the files' identities, lengths and permissions.
	Names Depth = iota
	// Ends also reads the header and the last synced frames of each segment that has changed since it was last read.
	Ends
	// Frames reads all synced frames of those segments.
	Frames
)

// Verify returns an error unless Open would find all synced frames. It opens no segment, so it is not mistaken for a copy.
// It delays writers only if it has found a fault.
func (w *WAL) Verify(ctx context.Context, depth Depth) error {
	if err := w.verify(ctx, depth); err == nil || ctx.Err() != nil {
		return err
	}
	// A writer may have added or dropped a segment meanwhile.
	w.writing.Lock()
	defer w.writing.Unlock()
	if err := w.usable(); err != nil {
		return err
	}
	return w.verify(ctx, depth)
}

func (w *WAL) verify(ctx context.Context, depth Depth) error {
	segments := w.acquireAll()
	defer func() {
		for _, s := range segments {
			_ = s.release() // its frames are synced
		}
	}()
	var denied error // reported last, because it puts no data at stake
	var last uint64
	for _, s := range segments {
		if err := s.verify(ctx, depth); err != nil {
			return err
		}
		denied = cmp.Or(denied, datadir.MayChange(s.path))
		last = s.number
	}
	if depth == Names { // a new segment looks stray at first, and its writer may wait for a disk that hangs
		return denied
	}
	names, err := listDir(w.o.Dir)
	for _, name := range names {
		if number, ok := segmentNumber(name); ok && number > last {
			return &datadir.StrayError{Path: segmentPath(w.o.Dir, number)}
		}
	}
	return cmp.Or(denied, err)
}

// acquireAll returns the needed segments, or none if the log is closed. The caller must release them.
func (w *WAL) acquireAll() []*segment {
	w.mu.RLock()
	defer w.mu.RUnlock()
	if w.closed {
		return nil
	}
	for _, s := range w.segments {
		s.acquire()
	}
	return slices.Clone(w.segments)
}

// syncedTo records that the frames up to end are on disk.
func (s *segment) syncedTo(end int64) {
	if before := s.synced.Swap(end); before < end {
		s.syncedBefore.Store(before)
	}
}

// reading describes a segment's file when Verify last found it intact.
type reading struct {
	fs.FileInfo
	synced int64
	depth  Depth
}

func (s *segment) verify(ctx context.Context, depth Depth) error {
	from := s.syncedBefore.Load()
	end := s.synced.Load()
	info, err := s.f.Stat()
	if err == nil {
		err = datadir.LeadsTo(s.path, info)
	}
	last := s.verified.Load()
	noNewFrames := last != nil && last.synced == end
	switch {
	case err != nil:
		return err
	case info.Size() < end:
		return &datadir.AlteredError{Path: s.path, How: "was truncated"}
	case depth == Names, noNewFrames && last.depth >= depth && last.ModTime().Equal(info.ModTime()):
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case depth == Frames, noNewFrames: // another program may have changed the time
		from = 0
	}
	if err := s.verifyFrames(max(from, fileHeader), end); err != nil {
		return err
	}
	s.verified.Store(&reading{info, end, depth})
	return nil
}

// verifyFrames checks the header, and that valid frames fill the given range.
func (s *segment) verifyFrames(from, end int64) error {
	head, data := make([]byte, fileHeader), make([]byte, end-from)
	if _, err := s.f.ReadAt(head, 0); err != nil {
		return fmt.Errorf("read the Raft log: %w", err)
	}
	if _, err := s.f.ReadAt(data, from); err != nil {
		return fmt.Errorf("read the Raft log: %w", err)
	}
	valid := slices.Equal(head, s.header.append(nil))
	for f := (frame{}); valid && f.end < int64(len(data)); {
		f, valid = s.seal.decode(data, f.end)
	}
	if !valid {
		return &datadir.AlteredError{Path: s.path, How: "was overwritten"}
	}
	return nil
}
