package wal

import (
	"math/rand/v2"
	"path/filepath"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
)

// Padded entries can be read back, and at most 10% of the small entries cross a block boundary.
func TestPad(t *testing.T) {
	o := Options{Dir: filepath.Join(t.TempDir(), "log")}
	must(Create(o, Identity{1 << 60, 1 << 61, 1 << 62}, nil))
	w, err := Open(o)
	if err != nil {
		t.Fatal(err)
	}
	r := rand.New(rand.NewPCG(1, 2))
	const last = 3000
	split := 0
	for i := uint64(1); i <= last; i++ {
		from := w.end
		must(w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(i), Data: make([]byte, 900+r.IntN(300))}}, true))
		if first := from / blockBytes; w.end > from && (w.end-1)/blockBytes > first {
			split++
		}
		if i%100 == 0 {
			must(w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(i), Data: make([]byte, r.IntN(9000))}}, true))
		}
	}
	if split > last/10 {
		t.Errorf("%d of %d entries lie in two blocks", split, last)
	}
	must(w.Close())
	if w, err = Open(o); err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	if end, err := w.LastIndex(); err != nil || end != last {
		t.Fatalf("LastIndex = %d, %v, want the last saved index", end, err)
	}
	if entries, err := w.Entries(1, last+1, 1<<40); err != nil || len(entries) != last {
		t.Errorf("Entries returned %d entries, %v, want all saved entries", len(entries), err)
	}
}
