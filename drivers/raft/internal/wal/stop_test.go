package wal

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
)

func TestStopNotes(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	o := Options{Dir: filepath.Join(t.TempDir(), "raft"), SegmentBytes: 4096}
	must(Create(o, Identity{Cluster: 1, Member: 1}, nil))
	var index uint64
	write := func() *WAL {
		w, err := Open(o)
		must(err)
		index++
		must(w.Save(&raftpb.HardState{Term: new(uint64(1)), Commit: new(index)}, []*raftpb.Entry{{Index: new(index), Term: new(uint64(1))}}, true))
		return w
	}
	expect := func(what string, progress uint64, want error) {
		t.Helper()
		w, err := Open(Options{Dir: o.Dir, ReadOnly: true, Progress: progress})
		if !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", what, err, want)
		}
		if err == nil {
			must(w.Close())
		}
	}
	w := write()
	path := w.current.path
	must(w.Stop(10))
	stopped, err := os.ReadFile(path)
	must(err)
	expect("after a stop", 10, nil)
	expect("a newer state", 11, nil)
	expect("an unknown state", 0, nil)
	expect("an older state", 9, ErrMixed)

	must(write().Close()) // like a crash, or a version that leaves no note
	expect("after a crash", 10, nil)
	must(os.WriteFile(path, stopped, 0o600))
	expect("an old segment that is needed", 20, ErrMixed)

	o.AcceptMixed = true
	w = write()
	must(w.SetSnapshot(&raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{Index: new(index), Term: new(uint64(1))}}))
	must(w.Compact(index))
	must(w.Close())
	must(os.WriteFile(path, stopped, 0o600))
	expect("old garbage and a new state", 20, nil)
	expect("old garbage and a state as old", 10, ErrMixed)
}
