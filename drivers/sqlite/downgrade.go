package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
)

// downgradeSuffix is added to a log's path to name the file that Downgrade builds.
const downgradeSuffix = ".downgrade"

// Downgrade converts a closed log to schema 2, which has no checksums. It builds a new file beside the log, and swaps them. So it needs
// room for a copy, and an interruption leaves the log as it was. The new file gets the old one's owner and mode.
//
// Downgrade refuses a damaged log with ErrCorrupt, because an older Keelson would serve the damage. It does nothing to a log that
// has an older schema already. The other errors are those of Open.
func Downgrade(ctx context.Context, opts Options) error {
	if err := opts.followLink(); err != nil {
		return fmt.Errorf("downgrade the log: %w", err)
	}
	opts.ReadOnly = true // this lock keeps servers out, and nothing is created or migrated
	l, err := Open(ctx, opts)
	if err != nil {
		return err
	}
	if l.Reserved() {
		return errors.Join(drivers.ErrReserved, l.Close())
	}
	if l.state.Load().ledger == nil {
		return l.Close()
	}
	if err := errors.Join(l.downgrade(ctx), l.Close()); err != nil {
		return fmt.Errorf("downgrade the log %s: %w", opts.Path, err)
	}
	return nil
}

func (l *Log) downgrade(ctx context.Context) error {
	path := l.opts.Path
	c, err := newCopy(path+downgradeSuffix, l.opts, checkedVersion-1)
	if err != nil {
		return classify(err)
	}
	bounds := l.Bounds()
	err = l.Rows(ctx, 0, bounds.End.Position, func(rows []Row) error {
		if err := l.damagedValues(rows); err != nil {
			return err
		}
		return c.Write(rows)
	})
	if err == nil {
		err = takeOwner(c.file, l.file)
	}
	if err == nil {
		err = c.Finish(bounds.Scrubbed, bounds.End)
	}
	if err != nil {
		return errors.Join(err, c.Abort())
	}
	// An inspection has rolled back any journal that had pages. Keep the lock until the swap is done, or a server could write in between.
	if err := removeEmptyJournal(path + "-journal"); err != nil {
		return err
	}
	return classify(swapLocked(l.file, path, path+downgradeSuffix))
}

// takeOwner gives a file the owner and the mode of another.
func takeOwner(f, of *os.File) error {
	info, err := of.Stat()
	if err != nil {
		return err
	}
	if owner, ok := info.Sys().(*syscall.Stat_t); ok && os.Geteuid() == 0 {
		if err := f.Chown(int(owner.Uid), int(owner.Gid)); err != nil {
			return err
		}
	}
	return f.Chmod(info.Mode().Perm())
}
