package wal

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
)

// BenchmarkSave writes and syncs one entry. disk/op is the entry's size on disk.
func BenchmarkSave(b *testing.B) {
	for _, size := range []int{1 << 10, 100 << 10} {
		b.Run(fmt.Sprintf("%dKiB", size>>10), func(b *testing.B) {
			o := Options{Dir: filepath.Join(b.TempDir(), "log")}
			must(Create(o, Identity{1, 1, 0}, nil))
			w, err := Open(o)
			if err != nil {
				b.Fatal(err)
			}
			defer func() { must(w.Close()) }()
			data := make([]byte, size)
			b.SetBytes(int64(size))
			b.ReportAllocs()
			var written int64
			for i := uint64(1); b.Loop(); i++ {
				end, number := w.end, w.current.number
				if err := w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(i), Data: data}}, true); err != nil {
					b.Fatal(err)
				}
				if w.current.number == number {
					written += w.end - end
				} else {
					written += w.end
				}
				if i%1000 == 0 {
					must(w.SetSnapshot(snapshotOf(i, 1, "")))
					must(w.Compact(i))
				}
			}
			b.ReportMetric(float64(written)/float64(b.N), "disk/op")
		})
	}
}

// BenchmarkSync writes and syncs a 1 KiB entry, in new and reused files, with and without direct I/O. TMPDIR chooses the file system.
func BenchmarkSync(b *testing.B) {
	for _, name := range []string{"new-cached", "reused-cached", "new-direct", "reused-direct"} {
		b.Run(name, func(b *testing.B) {
			files, way, _ := strings.Cut(name, "-")
			o := Options{Dir: filepath.Join(b.TempDir(), "log"), SegmentBytes: 256 << 10, Direct: func() bool { return way == "direct" }}
			must(Create(o, Identity{1, 1, 0}, nil))
			w, err := Open(o)
			must(err)
			defer func() { must(w.Close()) }()
			for i := uint64(1); b.Loop(); i++ {
				must(w.Save(nil, []*raftpb.Entry{{Term: new(uint64(1)), Index: new(i), Data: make([]byte, 1<<10)}}, true))
				if files == "reused" && len(w.segments) > 1 {
					must(w.SetSnapshot(snapshotOf(i, 1, "")))
					must(w.Compact(i))
				}
			}
		})
	}
}
