package sqlite

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/reminder"
)

// saver brings what was committed, which is in the write-ahead log in memory, to the database file. Its methods are called with
// the token held, but for run and report.
type saver struct {
	log      *Log
	pageSize int64
	file     diskFile // the database
	length   uint32   // the pages before its trailer; the last ones may be unused
	journal  journal

	// saved is the log's state that the file has for certain.
	saved atomic.Pointer[state]
	// size is how many bytes of the write-ahead log the file does not have, as of the last commit.
	size    atomic.Int64
	due     chan struct{} // there is enough for a save; capacity 1
	changed chan struct{} // there is something to save; capacity 1
	// retryAt is the size at which an append saves by itself again after that has failed; 0 if the last save succeeded.
	retryAt atomic.Int64

	mu       sync.Mutex // guards what follows
	failed   bool       // the last save failed
	reminder reminder.Reminder
}

const (
	// hardLimit is how many times CheckpointBytes the write-ahead log may reach before an append saves by itself, and stopLimit
	// how many before appends are refused unless that succeeds. A check of the pages has until then.
	hardLimit = 4
	stopLimit = 16
	// retryAfter is how much more there must be, as a fraction of CheckpointBytes, before an append tries again.
	retryAfter = 4
	// writesPerSync bounds the scattered writes in the disk's queue. A sync of the Raft log waits behind them.
	writesPerSync = 512

	walHeader   = 32
	frameHeader = 24
)

func newSaver(l *Log) (*saver, error) {
	s := &saver{log: l, file: l.file, due: make(chan struct{}, 1), changed: make(chan struct{}, 1)}
	var err error
	s.pageSize, err = l.writer.conn.getInt("PRAGMA page_size")
	s.journal = journal{disk: osDisk{}, path: l.opts.Path + "-journal", pageSize: s.pageSize}
	if err != nil {
		return nil, err
	}
	info, err := l.file.Stat()
	if err != nil {
		return nil, err
	}
	s.length = uint32((info.Size() - trailerBytes + s.pageSize - 1) / s.pageSize)
	// Where no file can be made there is nothing to be saved.
	f, err := s.journal.disk.create(s.journal.path)
	if err != nil {
		return nil, err
	}
	return s, errors.Join(f.Close(), s.journal.disk.remove(s.journal.path))
}

// OnSave has fn be told how long each save took that has written something. It must not wait.
func (l *Log) OnSave(fn func(took time.Duration)) { l.saving.Store(&fn) }

// Save brings everything that was committed before the call to the disk. A check of the pages that is under way ends with an error.
func (l *Log) Save(ctx context.Context) error { return l.save(ctx, never) }

// HoldWhile has a Lazy log leave its files as they are while held returns true, so that another program can copy them. Changes wait in memory, up to 16 times
// CheckpointBytes. Save, Defragment and Close write all the same.
func (l *Log) HoldWhile(held func() bool) { l.hold.Store(&held) }

// SaveUnlessHeld is Save, but leaves the work to Run while the files are held.
func (l *Log) SaveUnlessHeld(ctx context.Context) error { return l.save(ctx, l.held) }

// SaveFailed reports whether the last save failed.
func (l *Log) SaveFailed() bool { return l.saver != nil && l.saver.retryAt.Load() != 0 }

func (l *Log) held() bool {
	held := l.hold.Load()
	return held != nil && (*held)()
}

func never() bool { return false }

// errHeld breaks off a save. The files stay as after a save that failed.
var errHeld = errors.New("another program copies the database")

func (l *Log) save(ctx context.Context, held func() bool) error {
	if err := l.lockWriter(ctx); err != nil {
		return fmt.Errorf("save: %w", err)
	}
	defer l.unlockWriter()
	if err := l.saver.saveUnless(held); err != nil {
		return fmt.Errorf("save: %w", classify(err))
	}
	return nil
}

// Saved returns where the log on disk ends, with the mark there: what a crash at this moment leaves, at least.
func (l *Log) Saved() (drivers.End, Mark) {
	if !l.opts.Lazy || l.saver == nil {
		return l.LastMark()
	}
	s := l.saver.saved.Load()
	return s.End, s.mark
}

// save brings everything that is committed to the disk. SAVE.md has the proof.
func (s *saver) save() error { return s.saveUnless(never) }

// saveUnless is save, but stops without an error as soon as the files are held.
func (s *saver) saveUnless(held func() bool) error {
	if held() {
		return nil
	}
	p, err := s.log.writer.askWAL(s.log.writer.frames)
	if err == nil && p.left() > 0 {
		s.endCheck()
		defer func() { <-s.log.checking }()
		var size uint32
		start := time.Now()
		if size, err = s.write(p, held); errors.Is(err, errHeld) {
			return nil
		}
		if err == nil {
			s.saved.Store(s.log.state.Load())
			if told := s.log.saving.Load(); told != nil {
				(*told)(time.Since(start))
			}
			s.report(s.settle(size)) // if that fails the next save does it all once more
			return nil
		}
	}
	s.report(err)
	if err == nil {
		s.saved.Store(s.log.state.Load())
	}
	return err
}

// write writes to the disk what is not there yet, and returns how many pages the database has then.
func (s *saver) write(p progress, held func() bool) (size uint32, err error) {
	// The journal must not get beside another file, such as a backup that was put back while this server runs.
	if err := samePath(s.log.file, s.log.opts.Path); err != nil {
		return 0, err
	}
	// Whoever reads from here on finds the pages that are written in the write-ahead log.
	s.log.gate.Lock()
	//lint:ignore SA2001 there is nothing to do but to wait for those who read
	s.log.gate.Unlock()
	frames, size, err := s.newestFrames(p)
	if err != nil {
		return 0, err
	}
	numbers := slices.Sorted(maps.Keys(frames))
	if _, changed := frames[1]; !changed {
		numbers = slices.Insert(numbers, 0, 1) // for the stamp
	}
	if s.journal.file == nil {
		if err := s.beginJournal(frames, size); err != nil {
			return 0, err
		}
	}
	if err := s.journal.add(s.file, numbers); err != nil {
		return 0, fmt.Errorf("write the journal: %w", err)
	}
	if held() {
		return 0, errHeld
	}
	if err := s.stampEnd(size); err != nil {
		return 0, err
	}
	if err := s.copyPages(numbers[1:], frames); err != nil {
		return 0, err
	}
	if err := s.stampHeader(frames); err != nil {
		return 0, err
	}
	if err := s.file.Sync(); err != nil {
		return 0, err
	}
	if held() {
		return 0, errHeld // the copy may have some of these pages, and needs the journal
	}
	if err := s.journal.remove(); err != nil {
		return 0, fmt.Errorf("end the journal: %w", err)
	}
	return size, nil
}

// endCheck ends a check of the pages, which stands on one state of the database, and takes its place.
func (s *saver) endCheck() {
	for {
		select {
		case s.log.checking <- struct{}{}:
			return
		case s.log.giveWay <- struct{}{}:
		}
	}
}

// settle lets the write-ahead log begin anew, now that the file has all of it.
func (s *saver) settle(size uint32) error {
	if err := s.shrink(size); err != nil {
		return err
	}
	l := s.log
	// Nobody reads meanwhile, so SQLite leaves out nothing, and the next commit finds nobody who needs the write-ahead log.
	l.gate.Lock()
	defer l.gate.Unlock()
	checkpoint := l.writer.checkpoint
	if s.size.Load() < l.opts.CheckpointBytes {
		checkpoint = l.writer.truncate // the log is not busy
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

// beginJournal begins a journal of the database as it is on disk, before pages are written over.
func (s *saver) beginJournal(frames map[uint32]int64, size uint32) error {
	var header [100]byte
	if _, err := s.file.ReadAt(header[:], 0); err != nil {
		return err
	}
	// By the header: the file may be longer.
	stamp, origin := binary.BigEndian.Uint32(header[counterAt:]), binary.BigEndian.Uint32(header[pagesAt:])
	if origin == 0 || stamp != binary.BigEndian.Uint32(header[validForAt:]) {
		return fmt.Errorf("%w: its header does not say how many pages it has", drivers.ErrCorrupt)
	}
	packed := origin
	if free := binary.BigEndian.Uint32(header[36:]); size < origin {
		packed -= min(origin, free+free/64) // pages of the pointer map go with the free ones
	}
	unneeded, err := s.freeLeaves(binary.BigEndian.Uint32(header[32:]), packed, frames)
	if err != nil {
		return err
	}
	return s.journal.begin(stamp, origin, unneeded)
}

// freeLeaves returns free pages of the database on disk whose content nobody needs: the leaves of its list of free pages. A page is taken from the
// first trunk, which is written over then, so the list is read only as far as its trunks are. But vacuuming passes over the trunks behind page packed, where the
// file will end.
func (s *saver) freeLeaves(trunk, packed uint32, frames map[uint32]int64) (map[uint32]bool, error) {
	leaves := make(map[uint32]bool)
	page := make([]byte, s.pageSize)
	for range frames {
		if _, written := frames[trunk]; !written && trunk <= packed {
			break
		}
		if _, err := s.file.ReadAt(page, int64(trunk-1)*s.pageSize); err != nil {
			return nil, err
		}
		trunk = binary.BigEndian.Uint32(page)
		for i := range min(int(binary.BigEndian.Uint32(page[4:])), len(page)/4-2) {
			leaf := binary.BigEndian.Uint32(page[8+4*i:])
			if _, written := frames[leaf]; written {
				leaves[leaf] = true
			}
		}
	}
	return leaves, nil
}

// newestFrames returns the newest frame of each page that the file does not have yet, and how many pages the database has with
// them. Pages beyond that are left out.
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

// copyPages writes pages from the write-ahead log to the database file, neighbours together.
func (s *saver) copyPages(numbers []uint32, frames map[uint32]int64) error {
	buf, writes := make([]byte, 0, ioBytes+s.pageSize), 0
	for i, number := range numbers {
		n := len(buf)
		buf = buf[:n+int(s.pageSize)]
		if _, err := s.log.wal.ReadAt(buf[n:], s.frameOffset(frames[number])+frameHeader); err != nil {
			return err
		}
		if i+1 < len(numbers) && numbers[i+1] == number+1 && len(buf) < ioBytes {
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

// grew is told of each commit.
func (s *saver) grew() {
	l := s.log
	p, err := l.writer.askWAL(l.writer.frames)
	if err != nil {
		s.report(fmt.Errorf("the size of the write-ahead log: %w", classify(err)))
		return
	}
	size := p.left() * (s.pageSize + frameHeader)
	s.size.Store(size)
	signal(s.changed)
	if size >= l.opts.CheckpointBytes {
		signal(s.due)
	}
	limit := hardLimit * l.opts.CheckpointBytes
	if len(l.checking) > 0 {
		limit = stopLimit * l.opts.CheckpointBytes
	}
	if size >= max(limit, s.retryAt.Load()) {
		// Run is not running, or cannot keep up: writers must wait.
		_ = s.saveUnless(l.held) // reported
	}
}

// signal tells whoever waits at a channel of capacity 1, now or later.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// room says why nothing can be committed now: there is too much in memory, and it cannot be saved.
func (s *saver) room() error {
	size, limit := s.size.Load(), stopLimit*s.log.opts.CheckpointBytes
	if !s.log.opts.Lazy {
		limit = 1 // what is there was not acknowledged
	}
	if size < limit {
		return nil
	}
	if s.log.held() && s.retryAt.Load() == 0 {
		s.log.logger.Warn("too many changes wait in memory, so the database is written while another program reads it: a copy may be unusable", "path", s.log.opts.Path)
	}
	if err := s.save(); err != nil {
		return fmt.Errorf("the write is refused: %d KiB wait in memory and cannot be written to the database: %w", size>>10, classify(err))
	}
	return nil
}

// run saves until ctx ends: when there is enough, and some time after the first change.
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
		case <-timer:
		}
		timer = nil
		if len(l.checking) > 0 && s.size.Load() < stopLimit*l.opts.CheckpointBytes || l.SaveUnlessHeld(ctx) != nil || s.size.Load() > 0 {
			timer = time.After(l.opts.SaveEvery) // failures are reported
		}
	}
}

// report logs a failure, once a minute while it lasts, and that it is over.
func (s *saver) report(err error) {
	s.mu.Lock()
	was := s.failed
	s.failed = err != nil
	s.mu.Unlock()
	if err != nil {
		s.retryAt.Store(s.size.Load() + s.log.opts.CheckpointBytes/retryAfter)
	} else {
		s.retryAt.Store(0)
	}
	switch {
	case err != nil && s.reminder.Due(err.Error()):
		s.log.logger.Warn("the database could not be written and memory grows, trying again", "path", s.log.opts.Path, "error", err)
	case err == nil && was:
		s.reminder.Over()
		s.log.logger.Info("the database was written again", "path", s.log.opts.Path)
	}
}

// progress is how much of the write-ahead log there is, and how much of that the file has.
type progress struct{ frames, copied int64 }

func (p progress) left() int64 { return p.frames - p.copied }

// askWAL runs a checkpoint's pragma.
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
