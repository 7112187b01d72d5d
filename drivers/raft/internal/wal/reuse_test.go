package wal

import (
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
)

// The files of compacted segments are reused, and the log is intact after reopening.
func TestReuse(t *testing.T) {
	o := Options{Dir: filepath.Join(t.TempDir(), "log"), SegmentBytes: 4096}
	must(Create(o, Identity{1, 1, 0}, nil))
	w, err := Open(o)
	if err != nil {
		t.Fatal(err)
	}
	file := func(s *segment) os.FileInfo {
		info, err := os.Stat(s.path)
		if err != nil {
			t.Fatal(err)
		}
		return info
	}
	seen := map[uint64]os.FileInfo{}
	reused := 0
	const last = 300
	for i := uint64(1); i <= last; i++ {
		must(w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(i), Data: make([]byte, 200)}}, true))
		if _, known := seen[w.current.number]; !known {
			info := file(w.current)
			for _, old := range seen {
				if os.SameFile(old, info) {
					reused++
				}
			}
			seen[w.current.number] = info
		}
		if i%20 == 0 {
			must(w.SetSnapshot(snapshotOf(i, 1, "")))
			must(w.Compact(i - 5))
		}
	}
	if reused < len(seen)/2 {
		t.Errorf("created %d segments and reused %d files, want at least half", len(seen), reused)
	}
	must(w.Close())
	if w, err = Open(o); err != nil {
		t.Fatal(err)
	}
	first, err := w.FirstIndex()
	end, lerr := w.LastIndex()
	if err != nil || lerr != nil || first != last-4 || end != last {
		t.Errorf("the log has entries %d to %d (errors: %v, %v), want the last five", first, end, err, lerr)
	}
	must(w.Close())
}
