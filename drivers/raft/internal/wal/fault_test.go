package wal

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

// script returns steps that use every operation and span several segments.
func script(l *simulation, r *rand.Rand) []func() error {
	// Use a separate random generator, so that injected faults do not change the actions.
	l.a.r = r
	var steps []func() error
	add := func(kind func(m model) action) {
		steps = append(steps, func() error { return l.actOn(kind(l.m)) })
	}
	for range 4 {
		for range 5 {
			add(l.a.save)
		}
		add(l.a.ready(l.a.snapshot))
		add(l.a.save)
		add(l.a.ready(l.a.compact))
	}
	add(l.a.install)
	for range 3 {
		add(l.a.save)
	}
	steps = append(steps, func() error {
		if err := l.w.Close(); err != nil {
			return err
		}
		return errors.Join(l.replace(), l.open())
	})
	for range 6 {
		add(l.a.save)
	}
	return steps
}

// ready wraps an action generator that needs a prepared log. The wrapper calls the generator only if both a new snapshot and a
// compaction are possible. Otherwise the wrapper returns a Save or a snapshot action, which prepares the log.
func (a *actor) ready(do func(m model) action) func(m model) action {
	return func(m model) action {
		if m.snap >= m.last() || m.compacted >= m.snap {
			if m.snap < m.last() {
				return a.snapshot(m)
			}
			return a.save(m)
		}
		return do(m)
	}
}

// TestOneFault fails each disk operation of the script in turn. It checks the log after each step and after a power loss.
func TestOneFault(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	reached := map[disk.Kind]int{}
	for _, errno := range []error{syscall.EIO, syscall.ENOSPC} {
		for at := 1; ; at++ {
			if !sweep.Takes(at) {
				continue
			}
			hit := false
			for variant := range uint64(3) {
				l := newSimulation(t, variant)
				l.o.SegmentBytes = 700
				l.d.fail = func(op int, what disk.Kind) error {
					if op == at+100 {
						hit = true
						reached[what]++
						return errno
					}
					return nil
				}
				l.d.ops = 100
				if err := l.runOneFault(rand.New(rand.NewPCG(variant, 3)), errno); err != nil {
					l.fatal(t, uint64(at), err)
				}
				l.discard()
			}
			if !hit {
				break
			}
		}
	}
	for _, what := range []disk.Kind{
		disk.Create, disk.Mkdir, disk.Rename, disk.Remove, disk.SyncDir, disk.Write, disk.Truncate, disk.Allocate, disk.Sync,
	} {
		if reached[what] < 3 && !testing.Short() { // a sample can miss a rare operation
			t.Errorf("%s failed %d times, want at least 3", what, reached[what])
		}
	}
}

func (l *simulation) runOneFault(r *rand.Rand, errno error) error {
	again := func() error {
		err := l.open()
		if errors.Is(err, errno) {
			err = l.open()
		}
		return err
	}
	if err := again(); err != nil {
		return err
	}
	for _, step := range script(l, r) {
		err := step()
		switch {
		case err == nil:
		case errors.Is(err, drivers.ErrCorrupt) || !errors.Is(err, errno):
			return err
		case errors.Is(err, drivers.ErrUncertain):
			// ErrUncertain is a bug here. Only one disk operation fails, so the log must be able to undo the write.
			return fmt.Errorf("the log is broken by one fault: %w", err)
		case errno == syscall.ENOSPC && !errors.Is(err, drivers.ErrNoSpace):
			return fmt.Errorf("got %w, want ErrNoSpace", err)
		case l.w.closed:
			if err := again(); err != nil {
				return err
			}
		}
	}
	l.powerLoss()
	return l.open()
}

// TestCrashAtEachStep cuts the power at each disk operation of the script, with several random outcomes.
func TestCrashAtEachStep(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for at := 1; ; at++ {
		if !sweep.Takes(at) {
			continue
		}
		hit := false
		for variant := range uint64(8) {
			l := newSimulation(t, variant)
			l.o.SegmentBytes = 700
			l.d.ops = 0
			l.d.fail = func(op int, what disk.Kind) error {
				hit = hit || op == at
				if op >= at {
					return errPower
				}
				return nil
			}
			err := l.open()
			for _, step := range script(l, rand.New(rand.NewPCG(variant%2, 3))) {
				if err != nil {
					break
				}
				err = step()
			}
			if err != nil && !errors.Is(err, errPower) {
				l.fatal(t, uint64(at), err)
			}
			for range 3 { // also cut the power during recovery
				l.powerLoss()
				if l.d.r.IntN(2) == 0 {
					end := 1 + l.d.r.IntN(6)
					l.d.fail = func(op int, what disk.Kind) error {
						if op >= end {
							return errPower
						}
						return nil
					}
				}
				if err := l.open(); err != nil && !l.d.off() {
					l.fatal(t, uint64(at), err)
				}
			}
			l.powerLoss()
			if err := l.open(); err != nil {
				l.fatal(t, uint64(at), err)
			}
			l.discard()
		}
		if !hit {
			return
		}
	}
}

// TestCreate injects an error or a power loss at each operation of Create. The log must be complete or absent.
func TestCreate(t *testing.T) {
	for _, cause := range []error{syscall.EIO, syscall.ENOSPC, errPower} {
		for at, hit := 1, true; hit; at++ {
			hit = false
			for variant := range uint64(10) {
				d := newDisk(t, variant)
				d.fail = func(op int, what disk.Kind) error {
					if op == at {
						hit = true
						return cause
					}
					return nil
				}
				o := Options{Dir: d.logDir(), SegmentBytes: 4096}
				err := Create(o, Identity{1, 2, 3}, snapshotOf(5, 2, "x"))
				d.fail = nil
				if err != nil && cause != errPower {
					if there, err := Exists(o.Dir); err != nil || there {
						t.Fatalf("op %d: the log exists after a failed Create: %v", at, err)
					}
				}
				o.Dir = d.powerLoss()
				there, eerr := Exists(o.Dir)
				if eerr != nil || err == nil && !there {
					t.Fatalf("op %d: Create = %v, then exists = %v, %v", at, err, there, eerr)
				}
				if there {
					w, err := Open(o)
					if err != nil {
						t.Fatalf("op %d: %v", at, err)
					}
					if m, err := observe(w); err != nil || m.snap != 5 || m.last() != 5 || m.commit != 5 {
						t.Fatalf("op %d: observe = %v, %v, want snapshot, last index and commit at 5", at, m, err)
					}
					kill(w)
				} else if err := Create(o, Identity{1, 2, 3}, nil); err != nil {
					t.Fatalf("op %d: second Create: %v", at, err)
				}
				d.discard()
			}
		}
	}
}

// On a full disk Save fails cleanly and Compact still works. Save succeeds again once there is space.
func TestFullDisk(t *testing.T) {
	l := newSimulation(t, 1)
	l.o.SegmentBytes = 1 << 12
	if err := l.open(); err != nil {
		t.Fatal(err)
	}
	entry := func() *raftpb.Entry {
		last, _ := l.w.LastIndex()
		return &raftpb.Entry{Term: new(uint64(1)), Index: new(last + 1), Data: make([]byte, 700)}
	}
	for range 20 {
		must(l.w.Save(nil, []*raftpb.Entry{entry()}, true))
	}
	l.d.fail = func(_ int, what disk.Kind) error { // preallocated space stays writable
		if what == disk.Create || what == disk.Allocate {
			return syscall.ENOSPC
		}
		return nil
	}
	full := 0
	for range 30 {
		if err := l.w.Save(nil, []*raftpb.Entry{entry()}, true); errors.Is(err, drivers.ErrNoSpace) {
			full++
		} else if err != nil {
			t.Fatal(err)
		}
	}
	before, _ := listDir(l.o.Dir)
	must(l.w.SetSnapshot(snapshotOf(18, 1, "s")))
	must(l.w.Compact(18))
	after, _ := listDir(l.o.Dir)
	l.d.fail = nil
	must(l.w.Save(nil, []*raftpb.Entry{entry()}, true))
	if full < 20 || len(after) >= len(before) {
		t.Fatalf("%d saves failed; %d files, %d after compaction", full, len(before), len(after))
	}
	for _, name := range after {
		if strings.HasSuffix(name, tempSuffix) && name != filepath.Base(l.w.sparePath()) {
			t.Errorf("%s was left", name)
		}
	}
}

// The creation of a segment fails and cannot be undone. The test then opens the log again. The state that this Open returns must
// survive a power loss.
func TestSegmentInDoubt(t *testing.T) {
	for seed := range uint64(30) {
		l := newSimulation(t, seed)
		if err := l.open(); err != nil {
			t.Fatal(err)
		}
		l.d.fail = func(_ int, what disk.Kind) error {
			if what == disk.SyncDir || what == disk.Remove && seed%2 == 0 {
				return syscall.EIO
			}
			return nil
		}
		err := l.act()
		for err == nil { // repeat until an action writes to the disk
			err = l.act()
		}
		if !errors.Is(err, drivers.ErrUncertain) {
			t.Fatal(err)
		}
		l.d.fail = nil
		for range 2 {
			if err := l.open(); err != nil {
				l.fatal(t, seed, err)
			}
			l.powerLoss()
		}
	}
}
