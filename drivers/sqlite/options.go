package sqlite

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	sqlite3 "github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/internal/base/machine"
)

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
