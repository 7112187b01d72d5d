package sqlite

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// saver writes committed pages from the in-memory WAL to the database file. The caller must hold Log.token for all methods except
// saver.run, saver.report and saver.readFingerprint.
type saver struct {
	log      *Log
	pageSize int64
	file     *disk.File // the database
	length   uint32     // the number of pages before the file's trailer (see recover.go); the last pages may be unused
	journal  journal
	verifier verifier

	// saved is the latest state that is certainly durable.
	saved atomic.Pointer[state]
	// size is the number of unsaved WAL bytes, as of the last commit.
	size    atomic.Int64
	due     chan struct{} // signals that the unsaved bytes have reached CheckpointBytes; capacity 1
	changed chan struct{} // signals unsaved changes; capacity 1
	// retryAt is the WAL size at which an append retries a failed save. It is 0 if the last save succeeded.
	retryAt atomic.Int64

	failed   atomic.Bool // the last save failed
	reminder logging.Reminder
}

const (
	// These limits on the WAL's size are multiples of CheckpointBytes. At hardLimit, an append saves the log itself instead of leaving
	// that to Run. At stopLimit, an append must save the log before adding rows, and fails if that save fails. While Check runs,
	// automatic saves are delayed until the WAL reaches stopLimit.
	hardLimit = 4
	stopLimit = 16
	// retryDivisor spaces out retries. After a failed save, the WAL must grow by CheckpointBytes/retryDivisor before an append retries.
	retryDivisor = 4
	// A save syncs after every writesPerSync writes, to keep the disk's queue short. A long queue would delay the Raft log's syncs.
	writesPerSync = 512

	walHeader   = 32
	frameHeader = 24
)

func newSaver(l *Log) (*saver, error) {
	s := &saver{log: l, file: disk.Of(l.file), due: make(chan struct{}, 1), changed: make(chan struct{}, 1)}
	var err error
	s.pageSize, err = l.writer.conn.getInt("PRAGMA page_size")
	s.journal = journal{path: l.opts.Path + "-journal", pageSize: s.pageSize}
	if err != nil {
		return nil, err
	}
	info, err := l.file.Stat()
	if err != nil {
		return nil, err
	}
	s.length = uint32((info.Size() - trailerBytes + s.pageSize - 1) / s.pageSize)
	s.verifier.opened = info
	s.verifier.turn = make(chan struct{}, 1)
	s.takeFingerprint()
	// Fail early if no journal can be created, because every save needs one.
	f, err := s.journal.create()
	if err != nil {
		return nil, err
	}
	return s, errors.Join(f.Close(), disk.RemoveFile(s.journal.path))
}

// OnSave registers fn to receive the duration of each save that writes something. fn must not block.
func (l *Log) OnSave(fn func(took time.Duration)) { l.saving.Store(&fn) }

// Save makes all earlier commits durable. If Check is checking the pages, Save interrupts Check, which then returns an error.
func (l *Log) Save(ctx context.Context) error {
	if err := l.lockWriter(ctx); err != nil {
		return fmt.Errorf("save: %w", err)
	}
	defer l.unlockWriter()
	return l.saveLocked(never)
}

// HoldWhile pauses the saves of a Lazy log while the callback returns true, so that another program can copy the files. Changes
// accumulate in memory, up to 16 times CheckpointBytes. Save, Defragment and Close still write.
func (l *Log) HoldWhile(held func() bool) { l.hold.Store(&held) }

// SaveUnlessHeld is like Save, but does nothing while HoldWhile pauses saves. It also leaves a running page check alone, unless
// too many changes are in memory. Run then saves later.
func (l *Log) SaveUnlessHeld(ctx context.Context) error {
	if err := l.lockWriter(ctx); err != nil {
		return fmt.Errorf("save: %w", err)
	}
	defer l.unlockWriter()
	if len(l.checking) > 0 && l.saver.size.Load() < stopLimit*l.opts.CheckpointBytes {
		return nil
	}
	return l.saveLocked(l.held)
}

// SaveFailed reports whether the last save or its cleanup failed. A later failure to read the WAL's size also counts.
func (l *Log) SaveFailed() bool { return l.saver != nil && l.saver.retryAt.Load() != 0 }

func (l *Log) held() bool {
	held := l.hold.Load()
	return held != nil && (*held)()
}

func never() bool { return false }

// errHeld ends a running save when the callback of HoldWhile asks for a pause. The files are left in the same state as after a failed save.
var errHeld = errors.New("another program copies the database")

func (l *Log) saveLocked(held func() bool) error {
	if err := l.saver.saveUnless(held); err != nil {
		return fmt.Errorf("save: %w", l.explain(err))
	}
	return nil
}

// Saved returns the durable end of the log, and the Mark at that end. After a crash the log ends there or later.
func (l *Log) Saved() (drivers.End, Mark) {
	if !l.opts.Lazy || l.saver == nil {
		return l.LastMark()
	}
	s := l.saver.saved.Load()
	return s.End, s.mark
}

// save makes all commits durable. SAVE.md explains the steps, and why they are safe.
func (s *saver) save() error { return s.saveUnless(never) }

// saveUnless is like save, but stops without an error as soon as the callback returns true.
func (s *saver) saveUnless(held func() bool) error {
	if held() {
		return nil
	}
	p, err := s.progress()
	if err == nil && p.left() > 0 {
		s.endCheck()
		defer func() { <-s.log.checking }()
		var size uint32
		start := time.Now()
		if size, err = s.write(p, held); errors.Is(err, errHeld) {
			return nil
		}
		if err == nil {
			// The commits are durable from here on. A failure of the cleanup below is reported, but does not fail the save.
			s.saved.Store(s.log.state.Load())
			if onSave := s.log.saving.Load(); onSave != nil {
				(*onSave)(time.Since(start))
			}
			if err = s.shrink(size, held); errors.Is(err, errHeld) {
				return nil
			}
			if err == nil {
				err = s.resetWAL()
			}
			s.report(err) // after an error, the next save writes all pages again
			return nil
		}
	}
	s.report(err)
	if err == nil {
		s.saved.Store(s.log.state.Load())
	}
	return err
}

// write writes the unsaved pages to the file, and returns the database's new page count.
func (s *saver) write(p progress, held func() bool) (size uint32, err error) {
	// Fail if the database file was replaced, for example by a restored backup. SQLite would apply our journal to the wrong file.
	if err := samePath(s.log.file, s.log.opts.Path); err != nil {
		return 0, err
	}
	// Wait for current readers, which may need the file's old pages. Later readers get the changed pages from the WAL.
	s.log.gate.Lock()
	//lint:ignore SA2001 there is nothing to do but to wait for those who read
	s.log.gate.Unlock()
	frames, size, err := s.newestFrames(p)
	if err != nil {
		return 0, err
	}
	// Do not begin to grow the file in vain. That would take the room for the journal of a later save, which may shrink the file.
	if growth := (int64(size) - int64(s.length)) * s.pageSize; growth > 0 && growth > s.log.space().Free {
		return 0, &fs.PathError{Op: "extend", Path: s.log.opts.Path, Err: syscall.ENOSPC}
	}
	return size, s.overwrite(change{frames: frames, size: size, length: max(size, s.length)}, held)
}

// shrink truncates the file to the given number of pages, after a successful save. The new trailer and the truncation touch a block
// with pages in use, so they need a journal too. The save's own journal would have to keep all pages that are cut off.
func (s *saver) shrink(size uint32, held func() bool) error {
	if size >= s.length {
		return nil
	}
	return s.overwrite(change{size: size, length: size}, held)
}

// change describes what saver.overwrite does to the file.
type change struct {
	frames map[uint32]int64  // the WAL frame of each page to write
	pages  map[uint32][]byte // or the content of each
	size   uint32            // the database's new page count
	length uint32            // the new value of saver.length
}

// overwrite changes the file under the protection of the journal. No other function may start a write to the file.
//
// The order is: the journal, the trailer, the pages, the header, a sync, and the removal of the journal. A crash before the last step
// leaves the journal, and the next Open rolls the whole change back.
func (s *saver) overwrite(c change, held func() bool) (err error) {
	s.dropFingerprint()
	defer func() {
		if err == nil || errors.Is(err, errHeld) {
			s.takeFingerprint()
		}
	}()
	numbers := slices.AppendSeq(slices.Collect(maps.Keys(c.frames)), maps.Keys(c.pages))
	slices.Sort(numbers)
	if _, changed := c.frames[1]; !changed {
		numbers = slices.Insert(numbers, 0, 1) // page 1 always changes, because it holds the save's stamp
	}
	if err := s.protect(c, numbers); err != nil {
		return err
	}
	if held() {
		return errHeld
	}
	if err := s.stampEnd(c.length); err != nil {
		return err
	}
	if err := s.copyPages(numbers[1:], c); err != nil {
		return err
	}
	if err := s.stampHeader(c.frames); err != nil {
		return err
	}
	if err := s.file.Sync(); err != nil {
		// Do not lower s.length. A crash may undo a truncation, so the next save must still write a trailer at the old end.
		return err
	}
	s.length = c.length
	if held() {
		// Keep the journal. A program that is copying the file may already have read some new pages, and needs the journal to undo them.
		return errHeld
	}
	if err := s.journal.remove(); err != nil {
		return fmt.Errorf("end the journal: %w", err)
	}
	return nil
}

// protect journals each block that the change, or its roll-back, will touch. A power cut can destroy the whole block that is being
// written, and so the neighbours of a changed page too. numbers lists the pages that will be written.
func (s *saver) protect(c change, numbers []uint32) error {
	if s.journal.file == nil {
		if err := s.beginJournal(c.frames, c.size); err != nil {
			return err
		}
	}
	// A trailer is written at the file's old end and at its new end. A roll-back truncates the file after the last page in use.
	touched := append([]uint32{s.length + 1, c.length + 1, s.journal.origin + 1}, numbers...)
	if err := s.journal.add(s.file, blockPages(s.pageSize, touched)); err != nil {
		return fmt.Errorf("write the journal: %w", err)
	}
	return nil
}

// endCheck interrupts any running page check, and acquires Log.checking.
func (s *saver) endCheck() {
	for {
		select {
		case s.log.checking <- struct{}{}:
			return
		case s.log.interruptCheck <- struct{}{}:
		}
	}
}

// resetWAL lets SQLite reuse the WAL, after a successful save. After a failed one, the WAL may have the only intact copy of a page.
func (s *saver) resetWAL() error {
	l := s.log
	// Block readers, so that the checkpoint can cover all frames and the next commit can restart the WAL.
	l.gate.Lock()
	defer l.gate.Unlock()
	checkpoint := l.writer.checkpoint
	if s.size.Load() < l.opts.CheckpointBytes {
		checkpoint = l.writer.truncate // the log is not busy, so free the WAL's memory
	}
	return l.wal.Settle(func() error {
		p, err := l.writer.askWAL(checkpoint)
		if err == nil && p.left() > 0 {
			err = fmt.Errorf("%d of %d pages are still needed in memory: something else reads the file", p.left(), p.frames)
		}
		if err == nil {
			s.size.Store(0)
		}
		return err
	})
}

// beginJournal starts a rollback journal that can restore the database file to its current state.
func (s *saver) beginJournal(frames map[uint32]int64, size uint32) error {
	var header [100]byte
	if _, err := s.file.ReadAt(header[:], 0); err != nil {
		return err
	}
	// Take the page count from the header, because the file may be longer.
	stamp, origin := binary.BigEndian.Uint32(header[counterAt:]), binary.BigEndian.Uint32(header[pagesAt:])
	if origin == 0 || stamp != binary.BigEndian.Uint32(header[validForAt:]) {
		return fmt.Errorf("%w: its header does not say how many pages it has", drivers.ErrCorrupt)
	}
	packed := origin
	if free := binary.BigEndian.Uint32(header[36:]); size < origin {
		packed -= min(origin, free+free/64) // when vacuuming drops free pages, it also drops their pointer map pages
	}
	unneeded, err := s.freeLeaves(binary.BigEndian.Uint32(header[32:]), packed, frames)
	if err != nil {
		return err
	}
	return s.journal.begin(stamp, origin, unneeded)
}

// freeLeaves returns pages that are free (leaves of the free list) in the file, and share a block with a page that has changed in
// memory. Their old content needs no journaling.
//
// The free list is a chain of trunk pages, and each trunk lists leaves. SQLite allocates from the front of the chain, and changes each
// trunk that it uses. So the search can stop at the first unchanged trunk, unless that trunk's page number is above "packed" (the
// file's page count after vacuuming). Vacuuming skips such a trunk, and may use later ones. Free neighbours can be in any trunk,
// so a large save reads some more trunks. A leaf that the search misses is journaled, which does no harm.
func (s *saver) freeLeaves(trunk, packed uint32, frames map[uint32]int64) (map[uint32]bool, error) {
	leaves := make(map[uint32]bool)
	page := make([]byte, s.pageSize)
	touched := blockPages(s.pageSize, slices.Collect(maps.Keys(frames)))
	spare := len(frames) / 16
	for range frames {
		_, written := frames[trunk]
		if unused := !written && trunk <= packed; unused {
			spare--
		}
		if spare < 0 || trunk == 0 || trunk > s.length {
			break
		}
		if _, err := s.file.ReadAt(page, int64(trunk-1)*s.pageSize); err != nil {
			return nil, err
		}
		trunk = binary.BigEndian.Uint32(page)
		for i := range min(int(binary.BigEndian.Uint32(page[4:])), len(page)/4-2) {
			leaf := binary.BigEndian.Uint32(page[8+4*i:])
			if _, found := slices.BinarySearch(touched, leaf); found {
				leaves[leaf] = true
			}
		}
	}
	return leaves, nil
}

// newestFrames returns the newest WAL frame of each unsaved page, and the database's new page count. It omits pages beyond that count.
func (s *saver) newestFrames(p progress) (frames map[uint32]int64, size uint32, err error) {
	wal := s.log.wal
	frames = make(map[uint32]int64)
	var h [frameHeader]byte
	for i := p.copied; i < p.frames; i++ {
		if _, err := wal.ReadAt(h[:], s.frameOffset(i)); err != nil {
			return nil, 0, err
		}
		frames[binary.BigEndian.Uint32(h[:])] = i
		size = binary.BigEndian.Uint32(h[4:])
	}
	if size == 0 {
		return nil, 0, fmt.Errorf("%w: frame %d of the write-ahead log does not end a transaction", drivers.ErrCorrupt, p.frames)
	}
	maps.DeleteFunc(frames, func(number uint32, _ int64) bool { return number > size })
	return frames, size, nil
}

func (s *saver) frameOffset(frame int64) int64 { return walHeader + frame*(frameHeader+s.pageSize) }

// copyPages writes the pages of a change to the database file. It combines adjacent pages into one write.
func (s *saver) copyPages(numbers []uint32, c change) error {
	buf, writes := make([]byte, 0, ioBytes+s.pageSize), 0
	for i, number := range numbers {
		n := len(buf)
		buf = buf[:n+int(s.pageSize)]
		if page, ok := c.pages[number]; ok {
			copy(buf[n:], page)
		} else if _, err := s.log.wal.ReadAt(buf[n:], s.frameOffset(c.frames[number])+frameHeader); err != nil {
			return err
		}
		nextIsAdjacent := i+1 < len(numbers) && numbers[i+1] == number+1
		if nextIsAdjacent && len(buf) < ioBytes {
			continue
		}
		if err := writeAt(s.file, buf, int64(number)*s.pageSize-int64(len(buf))); err != nil {
			return err
		}
		buf = buf[:0]
		if writes++; writes%writesPerSync == 0 {
			if err := s.file.Sync(); err != nil {
				return err
			}
		}
	}
	return nil
}

// afterCommit updates the unsaved size, and triggers a save if needed.
func (s *saver) afterCommit() {
	l := s.log
	p, err := s.progress()
	if err != nil {
		s.report(fmt.Errorf("the size of the write-ahead log: %w", l.explain(err)))
		return
	}
	size := p.left() * (s.pageSize + frameHeader)
	s.size.Store(size)
	wait.Nudge(s.changed)
	if size >= l.opts.CheckpointBytes {
		wait.Nudge(s.due)
	}
	limit := hardLimit * l.opts.CheckpointBytes
	if len(l.checking) > 0 {
		limit = stopLimit * l.opts.CheckpointBytes
	}
	if size >= max(limit, s.retryAt.Load()) {
		// Log.Run was not started, or cannot keep up. So save here, which makes the writers wait.
		_ = s.saveUnless(l.held) // saveUnless logs its errors
	}
}

// ensureRoom saves if too many changes are in memory. If ensureRoom returns an error, the caller must refuse the write.
func (s *saver) ensureRoom() error {
	size, limit := s.size.Load(), stopLimit*s.log.opts.CheckpointBytes
	if !s.log.opts.Lazy {
		// Without Lazy, save any leftover change before the next write. Acknowledged appends and scrubs are already saved, so a
		// leftover change comes from a failed write or from reclaiming space.
		limit = 1
	}
	if size < limit {
		return nil
	}
	if s.log.held() && s.retryAt.Load() == 0 {
		s.log.opts.Logger.Warn("too many changes wait in memory, so the database is written while another program reads it: a copy may be unusable", "path", s.log.opts.Path)
	}
	if err := s.save(); err != nil {
		return fmt.Errorf("the write is refused: %d KiB wait in memory and cannot be written to the database: %w", size>>10, s.log.explain(err))
	}
	return nil
}

// run loops until ctx ends. It saves when the unsaved changes reach CheckpointBytes, or the oldest change has waited for SaveEvery.
func (s *saver) run(ctx context.Context) error {
	l := s.log
	var timer <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-l.closed:
			return drivers.ErrClosed
		case <-s.changed:
			if timer == nil {
				timer = time.After(l.opts.SaveEvery)
			}
			continue
		case <-s.due:
			if s.size.Load() < l.opts.CheckpointBytes {
				continue // the last save has covered the changes that sent this signal
			}
		case <-timer:
		}
		timer = nil
		if l.SaveUnlessHeld(ctx) != nil || s.size.Load() > 0 {
			timer = time.After(l.opts.SaveEvery) // try again later; any failure is already logged
		}
	}
}

// report records the result of a save. While saves keep failing, it logs the error once a minute. It also logs when a save succeeds again.
func (s *saver) report(err error) {
	was := s.failed.Swap(err != nil)
	if err != nil {
		s.retryAt.Store(s.size.Load() + s.log.opts.CheckpointBytes/retryDivisor)
		if !was && errors.Is(err, syscall.ENOSPC) {
			wait.Nudge(s.log.freed) // the free pages must give way
		}
	} else {
		s.retryAt.Store(0)
	}
	switch {
	case err != nil && s.reminder.Due(err.Error()):
		s.log.opts.Logger.Warn("the database could not be written and memory grows, trying again", "path", s.log.opts.Path, "error", err)
	case err == nil && was:
		s.reminder.Over()
		s.log.opts.Logger.Info("the database was written again", "path", s.log.opts.Path)
	}
}

// progress counts the frames in the WAL, and those already copied to the file.
type progress struct{ frames, copied int64 }

func (p progress) left() int64 { return p.frames - p.copied }

func (s *saver) progress() (p progress, err error) {
	p.frames, p.copied, err = s.log.wal.Frames()
	return p, err
}

// askWAL runs a wal_checkpoint pragma and returns its counts.
func (w *writer) askWAL(pragma *stmt) (progress, error) {
	ok, err := pragma.queryRow()
	if err != nil {
		return progress{}, err
	}
	p := progress{frames: asInt(pragma.row[1]), copied: asInt(pragma.row[2])}
	if !ok || p.frames < 0 || p.copied < 0 {
		return progress{}, errors.New("SQLite does not tell the size of the write-ahead log: the file is busy")
	}
	return p, nil
}

// written counts the bytes that all saves have written. Tests and benchmarks read it.
var written atomic.Uint64

func writeAt(f io.WriterAt, p []byte, at int64) error {
	n, err := f.WriteAt(p, at)
	written.Add(uint64(n))
	return err
}
