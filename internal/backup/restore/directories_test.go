package restore

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// The Raft log of a killed restore must not come back once the note that identifies it is gone.
func TestRollBackOutlastsPowerCut(t *testing.T) {
	o := &config.Options{DataDir: t.TempDir(), WALDir: t.TempDir()}
	orphan, work := filepath.Join(o.WALDir, datadir.Raft), filepath.Join(o.DataDir, datadir.Restoring)
	made := errors.Join(os.Mkdir(orphan, 0o700), os.Mkdir(work, 0o700))
	info, err := os.Stat(orphan)
	if err = errors.Join(made, err); err != nil {
		t.Fatal(err)
	}
	device := simdisk.New(o.WALDir, 1)
	defer device.Close()
	if err := errors.Join(datadir.WriteFile(filepath.Join(work, placedWAL), []byte(identify(info))), Target{Flags: o}.Clear(t.Context())); err != nil {
		t.Fatal(err)
	}
	for range 20 { // each cut loses other changes
		after := t.TempDir()
		device.Image(simdisk.PowerCut, after)
		if _, err := os.Stat(filepath.Join(after, datadir.Raft)); err == nil {
			t.Fatal("the Raft log is back")
		}
	}
}
