package store

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/server/snapshot"
)

// Servers with default flags have the same member ID. They must not delete each other's files in a shared directory.
func TestSnapshotDirs(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	options := func(cluster, member uint64) snapshot.Options {
		s := new(Store)
		s.opts.ensureDefaults()
		s.cluster.Store(cluster)
		s.member.Store(member)
		return s.snapshotOptions()
	}
	one := options(1, 5).Dir
	work := filepath.Join(one, "snapshot-1")
	if err := os.MkdirAll(work, 0o700); err != nil {
		t.Fatal(err)
	}
	snapshot.New(options(2, 5))
	if _, err := os.Stat(work); err != nil {
		t.Errorf("another cluster's server has removed it: %v", err)
	}
	snapshot.New(options(1, 5))
	if _, err := os.Stat(work); !os.IsNotExist(err) {
		t.Errorf("the server's own leftover directory was not removed: %v", err)
	}
	if options(1, 6).Dir == one {
		t.Errorf("two members have %s", one)
	}
}
