package raft

import (
	"errors"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// While another program copies the data directory, a member holds its files still: the database is not saved, and the Raft log only grows.
// So the copy is what a crash could have left. DESIGN.md, "A copy of a running directory", has the details.

// watchOutsiders begins to notice such programs. Both logs are open.
func (l *Log) watchOutsiders() {
	err := l.briefly(func(f *sqlite.Log) error {
		name := filepath.Base(f.Path())
		return l.outsiders.Add(filepath.Dir(f.Path()), func(n string) bool { return n == name })
	})
	if err = errors.Join(err, l.outsiders.Add(l.opts.Dir, wal.IsSegment)); err != nil {
		l.logger.Warn("the server cannot notice a copy of its data directory: stop it before you copy, or raise fs.inotify.max_user_instances", "error", err)
	}
}

// held reports whether the files must hold still.
func (l *Log) held() bool {
	now := l.outsiders.Active()
	if was := l.holding.Swap(now); now && !was {
		l.logger.Info("another program reads the data directory; changes of the database wait in memory until it is done")
	}
	return now
}
