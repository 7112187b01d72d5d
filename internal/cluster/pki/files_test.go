package pki

import (
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/test/kit/standin"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// The file has the new record once it is renamed. A second attempt must not take that for the success of the first.
func TestRecordCountsOnlyAfterItsSync(t *testing.T) {
	d := simdisk.New(t.TempDir(), 1)
	defer d.Close()
	var failing atomic.Bool
	d.OnOp(func(op disk.Op) error {
		if op.Kind == disk.SyncDir && failing.Load() {
			return syscall.ENOSPC
		}
		return nil
	})
	w, r := &writer{dir: d.Dir()}, &trust.Record{Version: 1}
	if err := w.writeRecord(new(trust.Record)); err != nil {
		t.Fatal(err)
	}
	failing.Store(true)
	for attempt, w := range []*writer{w, w, {dir: d.Dir()}} { // the last is that of a restarted server
		if w.writeRecord(r) == nil {
			t.Errorf("attempt %d has succeeded, although the directory cannot be synced", attempt+1)
		}
	}
	failing.Store(false)
	if err := w.writeRecord(r); err != nil {
		t.Error(err)
	}
}

// A setup that was killed may have created the directory without syncing its name.
func TestRepeatedSetupSyncsTheDirectory(t *testing.T) {
	root, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(root, "keelson", "pki")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	survives := standin.PowerCut(t)
	if _, err := keepIdentity(dir, machine.Machine{}); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{dir, filepath.Dir(dir)} {
		if !survives(path) {
			t.Errorf("%s would not survive a power cut", path)
		}
	}
}
