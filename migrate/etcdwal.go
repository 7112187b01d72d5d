package migrate

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/keelson-io/keelson/etcdfile"
)

// ErrBehind means that a server may have newer data in its write-ahead log than in its database.
var ErrBehind = errors.New("the write-ahead log has, or may have, more than the database")

// checkWAL returns an error unless etcd's write-ahead log in dir ends at the database's consistent index, or has no later changes.
func checkWAL(dir string, f *etcdfile.File) error {
	const advice = "start etcd on it again and stop it with SIGTERM (with etcd 3.4, put a key before the stop), or give the endpoint of a member, or accept the loss with --ignore-wal"
	wal, err := etcdfile.ReadWAL(dir)
	consistent, covered := f.Meta().Index, false
	if err == nil && wal.Last > consistent {
		covered, err = f.Covers(dir)
	}
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("%w: %s is missing (see --wal-dir): %s", ErrBehind, dir, advice)
	case err != nil:
		return fmt.Errorf("%w: %s", err, advice)
	case wal.Last > consistent && !covered:
		return fmt.Errorf("%w: it ends at entry %d, but the database at %d, because the etcd was killed or had not caught up with the others: %s", ErrBehind, wal.Last, consistent, advice)
	case wal.Last < consistent:
		return fmt.Errorf("the database is at entry %d, but the etcd's write-ahead log ends at %d, because they belong to different etcds or the log was cut off: %s", consistent, wal.Last, advice)
	}
	return nil
}
