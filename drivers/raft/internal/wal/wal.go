package wal

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// DefaultCacheBytes is the default of Options.CacheBytes.
const DefaultCacheBytes = 1 << 20

// Options configures a log.
type Options struct {
	// Dir is the directory of the log. Its parent must exist.
	Dir string
	// Continues is the file with the caller's state. The log is of no use without it, so it takes no writes while it is missing. Optional.
	Continues string
	// SegmentBytes is the size at which a segment is closed. Default: 16 MiB.
	SegmentBytes int64
	// Small begins with small segments after each Open. They grow up to SegmentBytes if they fill quickly (size.go).
	Small bool
	// CacheBytes limits the cache of the newest entries, but the last one always stays. Older entries are read from disk. Default: 1 MiB.
	CacheBytes int64
	// ReadOnly opens the log for reading, and changes nothing on disk.
	ReadOnly bool
	// Progress says how far the caller's own state has come, in the unit of WAL.Stop. Open returns ErrMixed if the state had come
	// further at the last stop. With 0, Open does not compare.
	Progress uint64
	// AcceptMixed makes Open ignore the stop notes, so that it never returns ErrMixed.
	AcceptMixed bool
	// FirstTerm is the term of a new log's hard state, if it is above the snapshot's.
	FirstTerm uint64
	// Fits checks that the caller's state can be continued from the log's snapshot, which may be nil. Open calls Fits before it changes
	// or deletes a segment, and fails with its error. Optional.
	Fits func(*raftpb.Snapshot) error
	// Synced is called after each fsync of frames, with the log locked. The duration includes the write that comes just before the fsync.
	// Synced is not called for the fsync that creates or repairs a segment. Optional.
	Synced func(took time.Duration)
	// Written is called after each write to a segment, with the log locked. Optional.
	Written func(bytes int, took time.Duration)
	// Held reports whether another program is copying the log. The WAL calls Held before it writes. Optional.
	Held func() bool
	// Direct reports whether small frames should bypass the page cache. Syncs are then cheaper, but old entries must be read from the disk.
	// The WAL calls Direct before it writes. Optional; the default is false.
	Direct func() bool
	// Logger receives messages about failures and repairs. Optional.
	Logger *slog.Logger

	files opener // set by Read
}

func (o Options) withDefaults() Options {
	if o.SegmentBytes <= 0 {
		o.SegmentBytes = 16 << 20
	}
	if o.CacheBytes <= 0 {
		o.CacheBytes = DefaultCacheBytes
	}
	if o.Synced == nil {
		o.Synced = func(time.Duration) {}
	}
	if o.Held == nil {
		o.Held = func() bool { return false }
	}
	if o.Direct == nil {
		o.Direct = func() bool { return false }
	}
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	return o
}

// Identity names the cluster and the member that own a log.
type Identity struct {
	Cluster, Member uint64
	// Origin identifies the cluster's initial data, and is equal on all members. It is 0 if the cluster started empty, or if an older
	// Keelson version created the log.
	Origin uint64
}

// ErrBroken means that a failed write could not be undone. The log refuses writes until it is opened again.
var ErrBroken = errors.New("the Raft log must be opened again before it can be written to")

// WAL is an open log.
type WAL struct {
	o     Options
	doubt *Doubt
	grown atomic.Int64 // the size to which small segments have grown, or 0
	// failure is what breakDown has put into w.broken. It can be read while a writer hangs.
	failure atomic.Pointer[error]

	// This mutex serializes writers. It guards the fields from w.current to w.metas. A writer may read w.state without locking w.mu.
	writing wait.Mutex
	current *segment  // the segment being written
	begun   time.Time // when that segment was made
	// unrepaired is set between Read and Repair.
	unrepaired *recovery
	// seq and end are the sequence number and the offset of the next frame.
	seq uint64
	end int64
	// pending has the frames that are not yet known to be on disk. They lie between the file offsets w.synced and w.end.
	pending  []byte
	synced   int64
	unproven uint32
	// fresh is set if the next frame must start a new segment, because the current one may have the remains of a failed write.
	fresh   bool
	growing bool // the current segment has no preallocated space, so each frame extends its file
	broken  error
	garbage []uint64 // segments that could not be deleted yet
	retired uint64   // the segments up to this one must not be reused: see Retire
	spare   bool     // an old file is available for reuse
	sectors sectors  // builds the writes to the current segment
	metas   []meta   // buffer that each append reuses

	mu       sync.RWMutex
	state    state
	segments []*segment // from the first needed segment (state.cutPoint.segment) to the current one
	closed   bool
}

// Identity returns the owner of the log.
func (w *WAL) Identity() Identity {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return w.state.id
}

// Size returns the size of the segments on disk, in bytes.
func (w *WAL) Size() (int64, error) {
	w.mu.RLock()
	defer w.mu.RUnlock()
	if w.closed {
		return 0, drivers.ErrClosed
	}
	var sum int64
	for _, s := range w.segments {
		n, err := s.f.Size()
		if err != nil {
			return 0, err
		}
		sum += n
	}
	return sum, nil
}

// Close syncs pending frames and closes the log. Reads in progress can still finish.
func (w *WAL) Close() error { return w.close(func() {}) }

// close implements Close. It calls the callback before it closes the files, if the log is writable and all frames are on disk.
func (w *WAL) close(synced func()) error {
	w.writing.Lock()
	defer w.writing.Unlock()
	if w.closed {
		return nil
	}
	var err error
	if w.broken == nil {
		if err = w.syncPending(); err == nil {
			synced()
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.closed = true
	for _, s := range w.segments {
		err = errors.Join(err, s.release())
	}
	return err
}

// Broken returns an error that wraps ErrBroken once a failed write could not be undone. It does not block.
func (w *WAL) Broken() error {
	if p := w.failure.Load(); p != nil {
		return *p
	}
	return nil
}

// breakDown marks the log as broken, and returns the error for the write that could not be undone.
func (w *WAL) breakDown(cause error) error {
	w.broken = fmt.Errorf("%w: %w", ErrBroken, cause)
	w.failure.Store(new(w.broken))
	return fmt.Errorf("%w: %w", drivers.ErrUncertain, cause)
}

func (w *WAL) usable() error {
	if w.closed {
		return drivers.ErrClosed
	}
	return w.broken
}

// segmentAt returns the open segment with the given number. w.mu must be held.
func (w *WAL) segmentAt(number uint32) *segment {
	return w.segments[uint64(number)-w.segments[0].number]
}
