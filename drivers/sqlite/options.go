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
)

// Options says where a log lies and how it is kept. Only Path is required.
type Options struct {
	// Path is the database file. Its directory must exist; the file is made
	// if it does not. While it is written, Path + "-journal" lies beside it.
	Path string

	// Lazy makes appends and scrubs visible at once, and brings them to the disk with the next save: a crash takes the log back to the last one.
	// It is for who has the same entries elsewhere on disk, and asks Saved up to where they are here too. Default: false,
	// each append and each scrub saves before it returns.
	Lazy bool

	// ReadOnly opens the log of a stopped server for inspection: nothing is
	// made, migrated or written, and every method that would write returns
	// ErrReadOnly. Several processes may have a log open so at once. There is one exception: if the server was killed while it wrote the file, the
	// file is first rolled back, as the next start would do it. That needs a directory that can be written. Default: false.
	ReadOnly bool

	// Readers is the number of connections that read beside the writer, and
	// so the number of reads that run at once; more of them wait. Default: 4.
	Readers int

	// WriterCache and ReaderCache bound the page cache of the writer's
	// connection and of each reader's, in bytes. A reader's cache is worth
	// little while there are writes, since each commit empties it. Default: 4 MiB and
	// 1 MiB.
	WriterCache, ReaderCache int64

	// CheckpointBytes is how many bytes of changed pages wait in memory before Run saves them. More
	// of them write fewer bytes, since a page changed often is written once. Default: 4 MiB.
	CheckpointBytes int64

	// SaveEvery is how long Run leaves a change unsaved at most. Default: 30 seconds.
	SaveEvery time.Duration

	// PageSize of a database that is made; an existing one keeps its own. A power of two from 512 to
	// 65536. DESIGN.md has the measurements behind the default: 1024.
	PageSize int

	// FreePages is the share of the file, in percent, that may be free
	// pages before they are given back to the file system in the background. Free
	// pages are reused by appends, so giving all of them back at once would only
	// make the file shrink and grow. Defragment gives all back. Default: 25; -1: never.
	FreePages int

	// Logger gets warnings about what goes on in the background. Default: slog.Default().
	Logger *slog.Logger

	// vfs is the SQLite file system of a log that is not ReadOnly. Tests set it. Default: unix-excl.
	vfs string
}

func (o Options) withDefaults() Options {
	o.Readers = cmp.Or(o.Readers, 4)
	o.WriterCache = cmp.Or(o.WriterCache, 4<<20)
	o.ReaderCache = cmp.Or(o.ReaderCache, 1<<20)
	o.CheckpointBytes = cmp.Or(o.CheckpointBytes, 4<<20)
	o.SaveEvery = cmp.Or(o.SaveEvery, 30*time.Second)
	o.PageSize = cmp.Or(o.PageSize, 1024)
	o.FreePages = cmp.Or(o.FreePages, 25)
	o.vfs = cmp.Or(o.vfs, "unix-excl")
	o.Logger = cmp.Or(o.Logger, slog.Default())
	return o
}

// followLink makes Path that of the file itself if it is a symbolic link: SQLite keeps the
// journal beside the file, not beside the link.
func (o *Options) followLink() error {
	info, err := os.Lstat(o.Path)
	if err != nil || info.Mode()&fs.ModeSymlink == 0 {
		return nil // that there is no file, say, is for others to tell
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
	if o.Readers < 1 || o.WriterCache < 0 || o.ReaderCache < 0 || o.CheckpointBytes < 1 || o.SaveEvery < 0 || o.FreePages < -1 {
		return fmt.Errorf("an option is negative: %d readers, caches of %d and %d bytes, save at %d bytes or after %v",
			o.Readers, o.WriterCache, o.ReaderCache, o.CheckpointBytes, o.SaveEvery)
	}
	if o.PageSize < 512 || o.PageSize > maxPageSize || o.PageSize&(o.PageSize-1) != 0 {
		return fmt.Errorf("a page size of %d is not a power of two from 512 to 65536", o.PageSize)
	}
	return nil
}
