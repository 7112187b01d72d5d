package wal

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Small segments grow only if they fill quickly. A log without the option reads them.
func TestSmallSegments(t *testing.T) {
	for pause, want := range map[time.Duration][]int64{0: {128 << 10, 512 << 10, 1 << 20}, growWithin: {128 << 10}} {
		simtime.Test(t, func(t *testing.T) {
			o := Options{Dir: filepath.Join(t.TempDir(), "log"), SegmentBytes: 1 << 20, Small: true}
			must(Create(o, Identity{1, 1, 0}, nil))
			w, err := Open(o)
			must(err)
			const last = 20
			var sizes []int64
			for i := uint64(1); i <= last; i++ {
				time.Sleep(pause)
				must(w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(i), Data: make([]byte, 100<<10)}}, true))
				info, err := os.Stat(w.current.path)
				must(err)
				if info.Size() != withReserve(w.SegmentBytes()) {
					t.Fatalf("a segment of %d bytes has a file of %d", w.SegmentBytes(), info.Size())
				}
				sizes = append(sizes, w.SegmentBytes())
			}
			if sizes = slices.Compact(sizes); !slices.Equal(sizes, want) {
				t.Errorf("with pauses of %v the sizes are %d, want %d", pause, sizes, want)
			}
			must(w.Close())

			o.Small = false
			w, err = Open(o)
			must(err)
			if end, err := w.LastIndex(); err != nil || end != last {
				t.Errorf("the log ends at %d, want %d: %v", end, last, err)
			}
			// The last small file has no room for another such frame, so a newer file could be missing.
			if doubt := w.Doubt(); pause > 0 && doubt == nil {
				t.Error("the end of a full small file counts as certain")
			}
			must(w.Close())
		})
	}
}
