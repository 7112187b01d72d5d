package wal

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

var errPower = simdisk.ErrCrashed

// testDisk is a simulated disk that numbers its operations.
type testDisk struct {
	*simdisk.Disk
	t *testing.T
	r *rand.Rand
	// fail returns the error to inject into an operation. op counts from 1. errPower cuts the power in the middle of the operation.
	fail func(op int, what disk.Kind) error
	ops  int
	next *simdisk.Disk // what a power cut has left
}

func newDisk(t *testing.T, seed uint64) *testDisk {
	d := &testDisk{Disk: simdisk.New(t.TempDir(), seed), t: t, r: rand.New(rand.NewPCG(seed, 1))}
	d.OnOp(d.step)
	t.Cleanup(d.discard)
	return d
}

func (d *testDisk) logDir() string { return filepath.Join(d.Dir(), "log") }

func (d *testDisk) off() bool { return d.next != nil }

func (d *testDisk) step(op disk.Op) error {
	if d.ops++; d.fail == nil {
		return nil
	}
	err := d.fail(d.ops, op.Kind)
	switch {
	case errors.Is(err, errPower):
		d.next = d.Crash(simdisk.PowerCut, d.t.TempDir())
	case err == nil, op.Kind == disk.Write, op.Kind == disk.Allocate, op.Kind == disk.Sync, op.Kind == disk.SyncDir:
	case d.r.IntN(2) == 0:
		return simdisk.Late(err)
	}
	return err
}

// powerLoss cuts the power if it is still on, and goes on without faults. It returns the log's new directory.
func (d *testDisk) powerLoss() string {
	if !d.off() {
		d.next = d.Crash(simdisk.PowerCut, d.t.TempDir())
	}
	d.discard()
	*d = testDisk{Disk: d.next, t: d.t, r: d.r}
	d.OnOp(d.step)
	return d.logDir()
}

// discard frees the files. A test that uses thousands of disks must not wait for its cleanup.
func (d *testDisk) discard() {
	d.Close()
	d.fail = nil
	must(os.RemoveAll(d.Dir()))
}

// kill closes the files of a log without a sync. The log may be nil.
func kill(w *WAL) {
	if w != nil {
		w.broken = ErrBroken
		must(w.Close())
	}
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func readFile(path string) []byte {
	data, err := os.ReadFile(path)
	must(err)
	return data
}

// segmentsIn returns the contents of the segments, by name.
func segmentsIn(dir string) map[string][]byte {
	names, err := listDir(dir)
	must(err)
	files := map[string][]byte{}
	for _, name := range names {
		if IsSegment(name) {
			files[name] = readFile(filepath.Join(dir, name))
		}
	}
	return files
}

// setSegments replaces the segments in a directory.
func setSegments(dir string, files map[string][]byte) {
	old := segmentsIn(dir)
	for name, data := range files {
		if old[name] == nil || !bytes.Equal(old[name], data) {
			must(os.WriteFile(filepath.Join(dir, name), data, 0o600))
		}
		delete(old, name)
	}
	for name := range old {
		must(os.Remove(filepath.Join(dir, name)))
	}
}
