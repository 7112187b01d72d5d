package destination

import (
	"cmp"
	"errors"
	"io"
	"math"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// TestRoom checks that the required bytes of directories on the same disk are added up.
func TestRoom(t *testing.T) {
	disks := map[string]volume{"snapshots": {1, 100}, "store": {1, 100}, "away": {2, 50}}
	gone := errors.New("gone")
	of := func(dir string) (volume, error) {
		d, ok := disks[dir]
		if !ok {
			return d, gone
		}
		return d, nil
	}
	for _, c := range []struct {
		needs []Need
		want  error
	}{
		{nil, nil},
		{[]Need{{"snapshots", 100}}, nil},
		{[]Need{{"snapshots", 101}}, ErrNoRoom},
		{[]Need{{"snapshots", 50}, {"store", 50}}, nil},
		{[]Need{{"snapshots", 50}, {"store", 51}}, ErrNoRoom},
		{[]Need{{"snapshots", 50}, {"away", 50}, {"store", 51}}, ErrNoRoom},
		{[]Need{{"snapshots", 100}, {"away", 50}}, nil},
		{[]Need{{"snapshots", 100}, {"away", 51}}, ErrNoRoom},
		{[]Need{{"nowhere", 1}}, gone},
	} {
		if err := room(c.needs, of); !errors.Is(err, c.want) {
			t.Errorf("needs %v: unexpected result of room: %v", c.needs, err)
		}
	}
}

// TestPlaces checks the space needed on each disk. The store's disk needs a margin only if it holds the snapshot or the backup.
func TestPlaces(t *testing.T) {
	type free map[uint64]float64
	const most = math.MaxInt64
	for _, size := range []int64{100, 8 << 30} {
		one, left := float64(size), float64(max(256<<20, size/4))
		for _, c := range []struct {
			name                      string
			snapshots, backups, store uint64 // disk IDs; 0 means unused
			needs                     free
			wal                       uint64 // 0 means the store's disk
		}{
			{"all on one", 1, 1, 1, free{1: 2*one + left}, 0},
			{"a bucket", 1, 0, 1, free{1: one + left}, 0},
			{"backups elsewhere", 1, 2, 1, free{1: one + left, 2: one}, 0},
			{"all elsewhere", 2, 3, 1, free{1: 0, 2: one, 3: one}, 0},
			{"snapshots elsewhere", 2, 1, 1, free{1: one + left, 2: one}, 0},
			{"the store elsewhere", 2, 2, 1, free{1: 0, 2: 2 * one}, 0},
			{"no store here", 2, 2, 0, free{2: 2 * one}, 0},
			{"the write-ahead log elsewhere", 2, 2, 1, free{1: 0, 2: 2*one + left}, 2},
			{"backups beside it", 1, 2, 1, free{1: one + left, 2: one + left}, 2},
			{"nothing but a snapshot", 2, 0, 0, free{2: one}, 0},
		} {
			p := Places{Snapshots: "snapshots"}
			disks := map[string]uint64{"snapshots": c.snapshots, "backups": c.backups, "store": c.store, "wal": cmp.Or(c.wal, c.store)}
			if c.backups > 0 {
				p.Backups = "backups"
			}
			if c.store > 0 {
				p.Stores = []string{"store", "wal"}
			}
			try := func(have free) error {
				return p.room(size, func(dir string) (volume, error) { return volume{disks[dir], have[disks[dir]]}, nil })
			}
			if err := try(c.needs); err != nil {
				t.Errorf("%s, %d bytes, free space %v: got error %v, want none", c.name, size, c.needs, err)
			}
			for id, need := range c.needs {
				if need == 0 {
					continue
				}
				less := free{1: most, 2: most, 3: most}
				less[id] = need - 1
				if err := try(less); !errors.Is(err, ErrNoRoom) {
					t.Errorf("%s, %d bytes, free space %v: got error %v, want ErrNoRoom", c.name, size, less, err)
				}
			}
		}
	}
}

// TestStatfsBlockSize checks that the block size is Statfs_t.Frsize, or Bsize if Frsize is 0.
func TestStatfsBlockSize(t *testing.T) {
	for want, fs := range map[int64]unix.Statfs_t{4096: {Frsize: 4096, Bsize: 1 << 20}, 512: {Bsize: 512}} {
		if got := unit(&fs); got != want {
			t.Errorf("got unit %d, want %d", got, want)
		}
	}
}

// TestDirNoRoom checks that Put fails before reading if the backup does not fit.
func TestDirNoRoom(t *testing.T) {
	d, err := OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	read := false
	r := io.MultiReader(reading(func() error { read = true; return io.EOF }), strings.NewReader("content"))
	b := Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42, Size: math.MaxInt64}
	if err := d.Put(t.Context(), b, r); !errors.Is(err, ErrNoRoom) || read {
		t.Errorf("Put returned %v (snapshot read: %v), want ErrNoRoom before any read", err, read)
	}
	if got := fileNames(t, d.path); len(got) > 0 {
		t.Errorf("got files %q, want none", got)
	}
}

// TestRoomOfOneDisk checks Room with two directories on the same real file system.
func TestRoomOfOneDisk(t *testing.T) {
	dir := t.TempDir()
	d, err := volumeOf(dir)
	if err != nil {
		t.Fatal(err)
	}
	below := dir + "/below"
	if err := os.Mkdir(below, 0o700); err != nil {
		t.Fatal(err)
	}
	// Each part fits, but their sum does not. Both sizes are far from the limit, because other processes also use the disk.
	part := int64(d.free * 3 / 4)
	if err := Room(Need{dir, part}, Need{below, part}); !errors.Is(err, ErrNoRoom) {
		t.Errorf("Room returned %v, want ErrNoRoom", err)
	}
	if err := Room(Need{dir, 1}, Need{below, 1}); err != nil {
		t.Errorf("Room for 2 bytes returned %v, want nil", err)
	}
}
