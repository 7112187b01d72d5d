package raft

import (
	"errors"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// Another program may copy the data directory of a running server. Such a copy is valid if it looks like the files after a crash. To
// keep the copy valid, the server does not save the database during the copy, and only appends to the Raft log. See DESIGN.md, "A copy
// of a running directory".

// watchForCopies starts to detect programs that copy the data directory. The database and the Raft log must be open.
func (l *Log) watchForCopies() {
	err := l.withDBLocked(func(f *sqlite.Log) error {
		name := filepath.Base(f.Path())
		return l.copyWatcher.Add(filepath.Dir(f.Path()), func(n string) bool { return n == name })
	})
	if err = errors.Join(err, l.copyWatcher.Add(l.opts.Dir, wal.IsSegment)); err != nil {
		l.logger.Warn("the server cannot notice a copy of its data directory: stop it before you copy, or raise fs.inotify.max_user_instances and max_user_watches", "error", err)
	}
}

// held reports whether another program is reading the data directory. The hold gives way to a full disk.
func (l *Log) held() bool {
	now := l.copyWatcher.Active() && !l.inReserve.Load()
	if was := l.holding.Swap(now); now && !was {
		l.logger.Info("another process is reading the data directory; changes of the database wait in memory until it is done")
	}
	return now
}
