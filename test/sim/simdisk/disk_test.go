package simdisk

import (
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// filled returns a sector for each letter.
func filled(letters string) (data []byte) {
	for _, l := range letters {
		data = append(data, strings.Repeat(string(l), sectorBytes)...)
	}
	return data
}

// describe lists the files below a directory, with a letter for each sector: 0 for zeros, and ? for anything but one letter.
func describe(dir string) string {
	var files []string
	check(fs.WalkDir(os.DirFS(dir), ".", func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		text := path + "="
		for s := range slices.Chunk(must(os.ReadFile(filepath.Join(dir, path))), sectorBytes) {
			if len(slices.Compact(s)) > 1 || s[0] > 'z' {
				s[0] = '?'
			}
			text += string(max(s[0], '0'))
		}
		files = append(files, text)
		return nil
	}))
	return strings.Join(files, " ")
}

// A rig is a disk with the empty directory "sub" and the file "f", which has the sectors "aa".
type rig struct {
	*Disk
	t *testing.T
	f *disk.File
}

func newRig(t *testing.T, seed uint64) *rig {
	dir := t.TempDir()
	check(os.WriteFile(dir+"/f", filled("aa"), 0o600), os.Mkdir(dir+"/sub", 0o700))
	r := &rig{Disk: New(dir, seed), t: t}
	t.Cleanup(r.Close)
	r.f = must(disk.OpenFile(r.at("f"), os.O_RDWR, 0))
	t.Cleanup(func() { check(r.f.Close()) })
	return r
}

func (r *rig) at(name string) string    { return filepath.Join(r.Dir(), name) }
func (r *rig) write(letters string)     { must(r.f.WriteAt(filled(letters), 0)) }
func (r *rig) put(name, letters string) { check(os.WriteFile(r.at(name), filled(letters), 0o600)) }
func (r *rig) sync(name string)         { check(disk.SyncStrictly(r.at(name))) }
func (r *rig) rename(from, to string)   { check(os.Rename(r.at(from), r.at(to))) }

func (r *rig) crash(how Loss) {
	r.Disk = r.Crash(how, r.t.TempDir())
	r.t.Cleanup(r.Close)
}

func (r *rig) failSync() {
	r.OnOp(func(disk.Op) error { return syscall.EIO })
	if err := r.f.Sync(); !errors.Is(err, syscall.EIO) {
		r.t.Errorf("Sync = %v, want EIO", err)
	}
	r.OnOp(nil)
}

// expect checks the set of states that a crash can leave.
func (r *rig) expect(how Loss, want string) {
	r.t.Helper()
	seen := map[string]bool{}
	for range 200 {
		to := r.t.TempDir()
		r.Image(how, to)
		seen[describe(to)] = true
	}
	expectStates(r.t, seen, want)
}

func expectStates(t *testing.T, seen map[string]bool, want string) {
	t.Helper()
	if got := strings.Join(slices.Sorted(maps.Keys(seen)), " | "); got != want {
		t.Errorf("got the states %q, want %q", got, want)
	}
}

func TestPowerCut(t *testing.T) {
	const torn = "f=aa | f=ab | f=ba | f=bb"
	for _, c := range []struct {
		name, want string
		do         func(r *rig)
	}{
		{"write", torn, func(r *rig) { r.write("bb") }},
		{"two writes", "f=aa | f=ba | f=ca", func(r *rig) { r.write("b"); r.write("c") }},
		{"synced write", "f=bb", func(r *rig) { r.write("bb"); check(r.f.Sync()) }},
		{"growth", "f=aa | f=aa0 | f=aab", func(r *rig) { r.write("aab") }},
		{"truncation", "f=a | f=a0 | f=aa", func(r *rig) { check(r.f.Truncate(sectorBytes)) }},
		{"truncation and growth", "f=00", func(r *rig) { check(r.f.Truncate(0), r.f.Allocate(2*sectorBytes), r.f.Sync()) }},
		{"sync after a failed one", torn, func(r *rig) { r.write("bb"); r.failSync(); check(r.f.Sync()) }},
		{"write after a failed sync", "f=bb", func(r *rig) { r.write("bb"); r.failSync(); r.write("bb"); check(r.f.Sync()) }},
		{"unseen write", torn, func(r *rig) { r.put("f", "bb") }},
		{"synced unseen write", "f=b", func(r *rig) { r.put("f", "b"); r.sync("f") }},
		{"library", "f=b", func(r *rig) { check(disk.SyncBy(r.at("f"), func() error { r.put("f", "b"); return nil })) }},
		{"unsynced name", "f=aa | f=aa g=b", func(r *rig) { r.put("g", "b"); r.sync("g"); r.sync("sub") }},
		{"replacement", "f=aa | f=aa g=b | f=b", func(r *rig) { r.put("g", "b"); r.sync("g"); r.rename("g", "f") }},
		{"replacement by unsynced data", "f= | f=0 | f=b", func(r *rig) { r.put("g", "b"); r.rename("g", "f"); r.sync(".") }},
		{"removal", " | f=aa", func(r *rig) { check(os.Remove(r.at("f"))) }},
		{"move", "f=aa | sub/f=aa", func(r *rig) { r.rename("f", "sub/f") }},
		{"synced move", "f=aa sub/g=b", func(r *rig) { r.put("g", "b"); r.sync("g"); r.rename("g", "sub/g"); r.sync("sub") }},
		{"moved directory", "new/f=aa | sub/f=aa", func(r *rig) { r.rename("f", "sub/f"); r.rename("sub", "new"); r.sync("new") }},
		{"links", "f=aa g=aa h=aa", func(r *rig) { check(os.Link(r.at("f"), r.at("g")), os.Symlink("f", r.at("h"))); r.sync(".") }},
		{"kill", "f=aa | f=ba | g=aa | g=ba", func(r *rig) { r.write("b"); r.rename("f", "g"); r.crash(Kill) }},
		{"sync after a kill", "f=bb", func(r *rig) { r.write("bb"); r.crash(Kill); r.sync("f") }},
		{"flipped bit", "f=0?", func(r *rig) { r.write("\x00"); r.sync("f"); must(r.FlipBit(r.at("f"))) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := newRig(t, 1)
			c.do(r)
			r.expect(PowerCut, c.want)
		})
	}
}

func TestFlashCutDestroysNeighbours(t *testing.T) {
	r := newRig(t, 1)
	r.write("aaaaaaaabb")
	check(r.f.Sync())
	must(r.f.WriteAt([]byte("b"), blockBytes))
	r.expect(FlashCut, "f=aaaaaaaa00 | f=aaaaaaaa?? | f=aaaaaaaa?b | f=aaaaaaaab? | f=aaaaaaaabb")
}

func TestCrashInsideWrite(t *testing.T) {
	seen := map[string]bool{}
	for seed := range uint64(20) {
		r := newRig(t, seed)
		r.OnOp(func(disk.Op) error { r.crash(Kill); return nil })
		if _, err := r.f.WriteAt(filled("bb"), 0); !errors.Is(err, syscall.EIO) || !errors.Is(r.f.Sync(), ErrCrashed) {
			t.Fatalf("the old disk still works: %v", err)
		}
		seen[describe(r.Dir())] = true
	}
	expectStates(t, seen, "f=aa | f=ba | f=bb")
}

func TestFullDisk(t *testing.T) {
	r := newRig(t, 1)
	r.SetFree(100)
	if n, err := r.f.WriteAt(filled("bbb"), 0); n != 2*sectorBytes+100 || !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("WriteAt = %d, %v", n, err)
	}
	r.write("cc")
	r.put("g", "d")
	for _, err := range []error{r.f.Allocate(blockBytes), disk.SyncStrictly(r.at("g"))} {
		if !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("got %v, want ENOSPC", err)
		}
	}
	check(os.Remove(r.at("f")))
	r.crash(Kill)
	if free, _, err := disk.Room(r.Dir()); free != sectorBytes+100 || err != nil {
		t.Errorf("Room = %d, %v", free, err)
	}
}

func TestCrashCopiesNoZeros(t *testing.T) {
	r := newRig(t, 1)
	check(r.f.Allocate(8<<20), r.f.Sync())
	r.crash(PowerCut)
	if st := must(os.Stat(r.at("f"))).Sys().(*syscall.Stat_t); st.Size != 8<<20 || st.Blocks*512 > st.Size/2 {
		t.Errorf("the file has %d bytes in %d sectors", st.Size, st.Blocks)
	}
}
