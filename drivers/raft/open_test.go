package raft

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// A database without its Raft log would look like that of a single server.
func TestNoDatabaseBeforeTheRaftLogIsDurable(t *testing.T) {
	d := simdisk.New(t.TempDir(), 1)
	defer d.Close()
	o := Options{Dir: filepath.Join(d.Dir(), "raft"), Database: sqlite.Options{Path: filepath.Join(t.TempDir(), "keelson.db")}}
	if err := Join(o, Identity{Cluster: 1, Member: 2}); err != nil {
		t.Fatal(err)
	}
	d.OnOp(func(disk.Op) error { return syscall.EIO })
	if _, err := Open(t.Context(), o); !errors.Is(err, syscall.EIO) {
		t.Fatalf("Open returns %v, want the disk's error", err)
	}
	if _, err := os.Stat(o.Database.Path); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the database was created: %v", err)
	}
}
