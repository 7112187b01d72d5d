package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	sqlite3 "github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/drivers"
	damaged "github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/sqlite/internal/memwal"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
)

var (
	_ drivers.Log          = (*Log)(nil)
	_ drivers.Filler       = (*Log)(nil)
	_ drivers.ReadCounter  = (*Log)(nil)
	_ drivers.Sizer        = (*Log)(nil)
	_ drivers.Checker      = (*Log)(nil)
	_ drivers.Defragmenter = (*Log)(nil)
	_ drivers.Checksummed  = (*Log)(nil)
	_ drivers.Uncacher     = (*Log)(nil)
)

// Log is a log in an SQLite file. See the package's comment for the rules of concurrency.
type Log struct {
	opts Options
	file *os.File // holds the flock (see lockFile); must be closed after all connections

	// memvfs names the VFS that keeps the WAL in memory. memvfs and wal are unset for a ReadOnly log.
	memvfs string
	wal    *memwal.WAL

	// token is a semaphore that guards Log.writer and Log.saver. Appends, scrubs, vacuum steps and saves hold it.
	token  chan struct{}
	writer *writer
	saver  *saver

	// gate lets a save wait for readers of older snapshots. Each short read holds the read lock, and a save briefly takes the write
	// lock. This lock comes last in the lock order: take it after Log.token, or after taking a connection from Log.readers.
	gate    wait.RWMutex
	readers chan *reader

	// checking is a semaphore that keeps a page check (checkPages) and a save from running together. Acquire the semaphore after
	// Log.token. A send on interruptCheck cancels the running page check.
	checking       chan struct{}
	interruptCheck chan struct{}
	freed          chan struct{} // signals new free pages; capacity 1
	// These two fields apply to a ReadOnly log. "immutable" is set if there is no -wal file. "leftover" is set if SQLite creates a
	// -shm file in order to read the -wal file. Close must then remove the -shm file.
	immutable, leftover bool

	// state is the committed state. Changing it requires holding Log.token.
	state atomic.Pointer[state]
	// openedAt is the position at which the log ended when it was opened.
	openedAt int64
	// unresolved is set while the outcome of a write is unknown.
	unresolved atomic.Bool
	reserved   atomic.Bool // see state.go

	wake   wait.Signal                              // wakes Follow
	saving atomic.Pointer[func(took time.Duration)] // see OnSave
	hold   atomic.Pointer[func() bool]              // see HoldWhile

	source       atomic.Pointer[func(context.Context, []int64) []Row] // see HealFrom
	healed       atomic.Int64
	healReminder *logging.Reminder

	unreadable atomic.Pointer[damaged.ReadError] // see ReadFailure
	readFailed chan struct{}                     // wakes Log.rereader; capacity 1

	closed    chan struct{}
	closeOnce wait.Once
	closeErr  error
}

// busyTimeout is how long the writer waits for SQLite's write lock, which readers hold only briefly.
const busyTimeout = 5 * time.Second

// Open opens the log at Options.Path, and creates the log if needed. Open starts no goroutine: call Run for the background work.
//
// Errors: drivers.ErrLocked, ErrForeign, ErrNewer, ErrCorrupt, ErrReadOnly, ErrNoSpace, or a file system error.
func Open(ctx context.Context, opts Options) (*Log, error) {
	opts = opts.withDefaults()
	if err := opts.validate(); err != nil {
		return nil, fmt.Errorf("open the log: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if err := opts.followLink(); err != nil {
		return nil, fmt.Errorf("open the log: %w", err)
	}
	if opts.ReadOnly {
		if err := rollBack(opts); err != nil {
			return nil, fmt.Errorf("open the log %s: %w", opts.Path, err)
		}
	} else if err := create(opts); err != nil {
		return nil, fmt.Errorf("create the log %s: %w", opts.Path, classify(err))
	}
	file, err := lockFile(opts.Path, opts.ReadOnly)
	if err != nil {
		return nil, fmt.Errorf("open the log %s: %w", opts.Path, err)
	}
	l := &Log{
		opts:           opts,
		file:           file,
		token:          make(chan struct{}, 1),
		readers:        make(chan *reader, opts.Readers),
		closed:         make(chan struct{}),
		checking:       make(chan struct{}, 1),
		interruptCheck: make(chan struct{}),
		freed:          make(chan struct{}, 1),
		readFailed:     make(chan struct{}, 1),
		healReminder:   new(logging.Reminder),
	}
	if err := l.open(); err != nil {
		err = explainRefusal(l.blameDisk(err))
		if l.mustStayOpen(err) {
			// Do not change a database that Open refuses. The database may have a -wal file from an older Keelson, and recoverFiles
			// has left a connection open. Closing that connection would copy the -wal into the database, and delete the -wal. So keep
			// the connection and the file lock until the process exits.
			return nil, fmt.Errorf("open the log %s: %w", opts.Path, err)
		}
		return nil, errors.Join(fmt.Errorf("open the log %s: %w", opts.Path, err), l.closeAll())
	}
	return l, nil
}

// mustStayOpen reports whether closing the connection would change a database that is damaged, foreign or too new. When SQLite closes
// a writable connection, it copies a non-empty -wal file into the database.
func (l *Log) mustStayOpen(err error) bool {
	if !errors.Is(err, drivers.ErrCorrupt) && !errors.Is(err, drivers.ErrForeign) && !errors.Is(err, drivers.ErrNewer) {
		return false
	}
	info, serr := os.Stat(l.opts.Path + "-wal")
	return serr == nil && info.Size() > 0 && !l.opts.ReadOnly
}

func (l *Log) open() error {
	if err := checkFiles(l.file); err != nil {
		return err
	}
	if l.opts.ReadOnly {
		return l.openReadOnly()
	}
	// The file's directory entry must be durable before a journal is created. Otherwise a power cut after a Swap could bring the old file
	// back, and SQLite would roll the new file's journal back into it.
	if err := disk.SyncStrictly(filepath.Dir(l.opts.Path)); err != nil {
		return err
	}
	removeLeftovers(l.opts.Path)
	if err := l.recoverFiles(); err != nil {
		return err
	}
	var err error
	if l.memvfs, err = memwal.Register(l.opts.vfs); err != nil {
		return err
	}
	if l.wal, err = memwal.New(); err != nil {
		return err
	}
	l.wal.Prefetch(l.file.Fd())
	c, err := connect(connOptions{path: l.opts.Path, cache: l.opts.WriterCache, vfs: l.memvfs, wal: l.wal})
	if err != nil {
		return err
	}
	l.writer = &writer{conn: c}
	if err := l.readVersion(c); err != nil {
		return err
	}
	if err := checkOlder(c); err != nil {
		return err
	}
	if err := migrate(c); err != nil {
		return err
	}
	// Limit the memory that the WAL keeps. When SQLite resets the WAL, it truncates the WAL to at most this size.
	if err := c.runAll(fmt.Sprintf("PRAGMA journal_size_limit=%d", 2*l.opts.CheckpointBytes)); err != nil {
		return err
	}
	// Make the writer wait for SQLite's write lock. A reader that sees a half-updated WAL index takes that lock briefly, to check
	// whether the index needs recovery.
	if err := c.runAll(fmt.Sprintf("PRAGMA busy_timeout=%d", busyTimeout.Milliseconds())); err != nil {
		return err
	}
	if err := l.writer.prepare(); err != nil {
		return err
	}
	if l.saver, err = newSaver(l); err != nil {
		return err
	}
	if err := l.openReaders(); err != nil {
		return err
	}
	if err := l.readState(c); err != nil {
		return err
	}
	l.saver.saved.Store(l.state.Load())
	l.openedAt = l.state.Load().Position
	return nil
}

// checkOlder reads the state of a database before its migration, so that a damaged one is not migrated.
func checkOlder(c *conn) error {
	if version, err := c.getInt("PRAGMA user_version"); err != nil || version >= schemaVersion {
		return err
	}
	_, err := readState(c)
	return err
}

// openReadOnly opens only the readers. If there is no -wal file, it opens the database as immutable, so SQLite needs no write permission.
func (l *Log) openReadOnly() error {
	_, err := os.Stat(l.opts.Path + "-wal")
	l.immutable = errors.Is(err, os.ErrNotExist)
	if _, err := os.Lstat(l.opts.Path + "-shm"); errors.Is(err, os.ErrNotExist) {
		l.leftover = !l.immutable
	}
	if err := l.openReaders(); err != nil {
		if l.leftover && isCantOpen(err) {
			err = fmt.Errorf("%w: the file's -wal can only be read in a writable directory: copy both files to one: %w", drivers.ErrReadOnly, err)
		}
		return err
	}
	r := <-l.readers
	defer func() { l.readers <- r }()
	if err := l.readVersion(r.conn); err != nil {
		return err
	}
	return l.readState(r.conn)
}

func (l *Log) openReaders() error {
	for range l.opts.Readers {
		r, err := newReader(l.readerOptions())
		if err != nil {
			return err
		}
		l.readers <- r
	}
	return nil
}

// Path returns the path of the database file. If Options.Path is a symbolic link, Path returns its target.
func (l *Log) Path() string { return l.opts.Path }

// ReadIndex implements drivers.Log. No other process can append, so ReadIndex needs I/O only to resolve an uncertain write.
func (l *Log) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	if err := l.usable(ctx); err != nil {
		return drivers.Bounds{}, err
	}
	if l.unresolved.Load() {
		if err := l.resolve(ctx); err != nil {
			return drivers.Bounds{}, fmt.Errorf("read index: %w", l.explain(err))
		}
	}
	return l.state.Load().bounds(), nil
}

func (l *Log) usable(ctx context.Context) error {
	if wait.Closed(l.closed) {
		return drivers.ErrClosed
	}
	return ctx.Err()
}

// lockWriter acquires l.token, the sole right to use the write connection.
func (l *Log) lockWriter(ctx context.Context) error {
	if err := l.usable(ctx); err != nil {
		return err
	}
	if l.opts.ReadOnly {
		return fmt.Errorf("%w: it was opened for inspection", drivers.ErrReadOnly)
	}
	return l.acquire(ctx, l.token)
}

// acquire takes one of the log's semaphores. It fails if the log is no longer usable afterwards.
func (l *Log) acquire(ctx context.Context, semaphore chan struct{}) error {
	select {
	case semaphore <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	case <-l.closed:
		return drivers.ErrClosed
	}
	if err := l.usable(ctx); err != nil {
		<-semaphore
		return err
	}
	return nil
}

func (l *Log) unlockWriter() { <-l.token }

// Close waits for running calls, and fails blocked calls with ErrClosed. It then saves the log and closes the file. If the save
// fails, Close returns that error only for a Lazy log. Without Lazy, every acknowledged write has already been saved.
func (l *Log) Close() error {
	l.closeOnce.Do(func() {
		close(l.closed)
		l.token <- struct{}{} // never released
		l.closeErr = l.closeAll()
	})
	return l.closeErr
}

// closeAll saves the log, and then releases all resources. It closes the locked file last.
func (l *Log) closeAll() error {
	var errs []error
	if !l.opts.ReadOnly && l.state.Load() != nil {
		unsaved := l.saver.saved.Load() != l.state.Load()
		if l.state.Load().Position != l.openedAt {
			_ = l.noteEnd() // the log is whole without the note
		}
		if err := l.saver.save(); err != nil && l.opts.Lazy && unsaved {
			errs = append(errs, fmt.Errorf("the log on disk ends at %d, not at %d: %w", l.saver.saved.Load().Position, l.state.Load().Position, err))
		}
	}
	l.checking <- struct{}{} // never released
	for range cap(l.readers) {
		select {
		case r := <-l.readers:
			errs = append(errs, r.conn.close())
		default:
			if l.state.Load() != nil {
				// Open succeeded, so all readers exist. Wait for a busy one to finish its read.
				errs = append(errs, (<-l.readers).conn.close())
			}
		}
	}
	if l.writer != nil {
		errs = append(errs, l.writer.conn.close())
	}
	if l.wal != nil {
		l.wal.Free()
	}
	if l.leftover {
		if err := os.Remove(l.opts.Path + "-shm"); !errors.Is(err, os.ErrNotExist) {
			errs = append(errs, err)
		}
	}
	errs = append(errs, disk.Locked{File: l.file}.Close())
	return l.explain(errors.Join(errs...))
}

// Bounds returns the committed bounds. Unlike ReadIndex, it does not resolve an uncertain write.
func (l *Log) Bounds() drivers.Bounds { return l.state.Load().bounds() }

// LostRaftLog reports whether the database was used with a Raft log, which this package does not read.
func (l *Log) LostRaftLog() bool {
	_, mark := l.LastMark()
	return mark != Mark{}
}

// EndUncertain reports false: only the end of a Raft log can be uncertain.
func (l *Log) EndUncertain() bool { return false }

// Options configures a log. Only Path is required.
type Options struct {
	// Path is the database file, which is created if needed. Its directory must exist. Saves also create Path + "-journal".
	Path string

	// Lazy makes appends and scrubs visible at once, but durable only with the next save. A crash loses the unsaved changes.
	// Log.Saved tells how far the log is durable. The caller must keep its own durable copy of all later entries. By default, each
	// append and scrub saves before it returns.
	Lazy bool

	// ReadOnly opens a stopped server's log for inspection. Nothing is created or migrated, and writes return ErrReadOnly.
	// Several processes may inspect a log at once. If the server was killed during a save, Open first rolls that save back.
	// This needs a writable directory.
	ReadOnly bool

	// Readers is the number of read connections. Further concurrent reads wait. Default: 4.
	Readers int

	// WriterCache and ReaderCache limit the page cache of the writer and of each reader, in bytes. While the log is being written, a
	// reader's cache helps little, because each commit empties that cache. Defaults: 4 MiB and 1 MiB.
	WriterCache, ReaderCache int64

	// CheckpointBytes is how many bytes of changed pages accumulate in memory before Run saves them. A larger value reduces
	// disk writes, because a save writes each page once. Default: 4 MiB.
	CheckpointBytes int64

	// SaveEvery is the longest time that Run leaves a change unsaved. Default: 30 seconds.
	SaveEvery time.Duration

	// PageSize applies only to a new database. It must be a power of two from 512 to 65536. Default: 4096; DESIGN.md has the
	// measurements.
	PageSize int

	// FreePages is the percentage of the file that may be free. Run keeps free pages up to this limit for appends to reuse, so that the
	// file does not shrink and grow repeatedly. It releases the excess to the file system. With -1, Run releases no pages. Defragment
	// always releases all free pages. Default: 25. If FreePages is left unset, Run also lets 16 MiB stay free for ten minutes after a
	// scrub, even if that is more than 25%. Files above 2 GiB keep less than 25% free, because a long free list is slow to release.
	FreePages int

	// Logger receives warnings from the background work. Default: slog.Default().
	Logger *slog.Logger

	// Machine can shrink the steps of the work. Only tests set it.
	Machine machine.Machine

	// vfs names the SQLite VFS that a writable log uses. Tests set this field. Default: unix-excl.
	vfs string
	// reserve is how many bytes of free pages the file keeps after a scrub, so that appends can reuse them. They are kept for reserveTime.
	reserve int64
}

func (o Options) withDefaults() Options {
	o.Readers = cmp.Or(o.Readers, 4)
	o.WriterCache = cmp.Or(o.WriterCache, 4<<20)
	o.ReaderCache = cmp.Or(o.ReaderCache, 1<<20)
	o.CheckpointBytes = cmp.Or(o.CheckpointBytes, int64(o.Machine.Size(4<<20)))
	o.SaveEvery = cmp.Or(o.SaveEvery, 30*time.Second)
	o.PageSize = cmp.Or(o.PageSize, 4096)
	if o.FreePages == 0 {
		o.FreePages, o.reserve = 25, 16<<20
	}
	o.vfs = cmp.Or(o.vfs, "unix-excl")
	o.Logger = cmp.Or(o.Logger, slog.Default())
	return o
}

// followLink resolves Path if it is a symbolic link. SQLite keeps the journal next to the target, not the link.
func (o *Options) followLink() error {
	info, err := os.Lstat(o.Path)
	if err != nil || info.Mode()&fs.ModeSymlink == 0 {
		return nil // later steps handle errors such as a missing file
	}
	path, err := filepath.EvalSymlinks(o.Path)
	if err != nil {
		return err
	}
	o.Path = path
	return nil
}

// maxPageSize is SQLite's limit.
const maxPageSize = 65536

func (o Options) validate() error {
	if o.Path == "" {
		return errors.New("the path of the database is missing")
	}
	if err := checkVersion(sqlite3.Version()); err != nil {
		return err
	}
	if o.Readers < 1 || o.WriterCache < 0 || o.ReaderCache < 0 || o.CheckpointBytes < 1 || o.SaveEvery < 0 || o.FreePages < -1 {
		return fmt.Errorf("an option is negative: %d readers, caches of %d and %d bytes, save at %d bytes or after %v",
			o.Readers, o.WriterCache, o.ReaderCache, o.CheckpointBytes, o.SaveEvery)
	}
	if o.PageSize < 512 || o.PageSize > maxPageSize || o.PageSize&(o.PageSize-1) != 0 {
		return fmt.Errorf("a page size of %d is not a power of two from 512 to 65536", o.PageSize)
	}
	return nil
}

// checkVersion refuses an SQLite that lacks STRICT tables. It would report an intact database as damaged. A program has such a version
// only if it links the system's library. The arguments are the results of sqlite3.Version.
func checkVersion(name string, number int, _ string) error {
	if number < 3_037_000 {
		return fmt.Errorf("this binary uses SQLite %s, but Keelson needs 3.37.0 or later: update the library, or build without -tags libsqlite3", name)
	}
	return nil
}

// lockFile opens and locks the database file. The lock is exclusive, or shared if readOnly is set.
//
// lockFile uses flock on the file itself. The kernel releases this lock when the process dies. Unlike a lock file, the lock cannot be
// deleted by a cleanup job. The lock also covers other paths to the file, such as links and bind mounts.
//
// SQLite also takes fcntl locks, which do not conflict with flock. Those locks alone would not be enough, because a process loses
// them when it closes any descriptor of the file. That would happen after a second Open in the same process, which fails with
// ErrLocked and closes its descriptor.
//
// On NFS and SMB the two kinds of locks do conflict. There lockFile exchanges the flock for another lock: see yieldToSQLite.
func lockFile(path string, readOnly bool) (*os.File, error) {
	flag, how := os.O_RDWR, syscall.LOCK_EX
	if readOnly {
		flag, how = os.O_RDONLY, syscall.LOCK_SH
	}
	f, err := os.OpenFile(path, flag, 0)
	if err != nil {
		if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
			return nil, readOnlyError(err)
		}
		return nil, err
	}
	if err = flock(f, how|syscall.LOCK_NB); err == nil {
		err = yieldToSQLite(f, how)
	}
	if err != nil {
		if errors.Is(err, syscall.EWOULDBLOCK) {
			err = fmt.Errorf("%w: stop the server that uses %s, or choose another data directory", drivers.ErrLocked, path)
		}
		return nil, errors.Join(err, f.Close())
	}
	// The file may have been replaced between open and flock.
	if err := samePath(f, path); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func flock(f *os.File, how int) error {
	for {
		err := syscall.Flock(int(f.Fd()), how)
		if !errors.Is(err, syscall.EINTR) {
			return err
		}
	}
}

func samePath(f *os.File, path string) error {
	a, err := f.Stat()
	if err != nil {
		return err
	}
	b, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !os.SameFile(a, b) {
		return fmt.Errorf("%w: %s was replaced while it was open", drivers.ErrLocked, path)
	}
	return nil
}
