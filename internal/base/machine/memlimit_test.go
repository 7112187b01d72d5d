package machine

import (
	"bytes"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

const (
	unified = "30 25 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
	hybrid  = "37 36 0:33 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n" +
		"40 36 0:36 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n" +
		"46 36 0:42 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n"
	docker    = "40 36 0:36 /docker/1 /sys/fs/cgroup/memory ro master:9 - cgroup cgroup rw,memory\n"
	unlimited = "9223372036854771712"
	machine   = 1 << 20
)

// tree returns the files of a machine. Each limit is "PATH=TEXT", with a path below /sys/fs/cgroup.
func tree(mounts, groups string, limits ...string) fstest.MapFS {
	root := fstest.MapFS{
		"proc/meminfo":        {Data: []byte("MemTotal:        1024 kB\nMemFree:  1 kB\n")},
		"proc/self/mountinfo": {Data: []byte("22 1 8:1 / / rw - ext4 /dev/sda1 rw\n" + mounts)},
		"proc/self/cgroup":    {Data: []byte(groups + "\n")},
	}
	for _, limit := range limits {
		file, text, _ := strings.Cut(limit, "=")
		root["sys/fs/cgroup/"+file] = &fstest.MapFile{Data: []byte(text + "\n")}
	}
	return root
}

func TestCgroupLimit(t *testing.T) {
	for name, c := range map[string]struct {
		root fs.FS
		want int64
	}{
		"no files":           {fstest.MapFS{}, none},
		"no limit":           {tree(unified, "0::/a", "a/memory.max=max", "a/memory.high=max"), none},
		"container":          {tree(unified, "0::/", "memory.max=500"), 500},
		"unit":               {tree(unified, "0::/a/b", "a/memory.max=600", "a/b/memory.max=500", "c/memory.max=1"), 500},
		"slice":              {tree(unified, "0::/a/b", "a/memory.max=400", "a/b/memory.max=500"), 400},
		"high":               {tree(unified, "0::/a/b", "a/memory.high=300", "a/b/memory.max=500"), 300},
		"colon":              {tree(unified, "0::/a:b", "a:b/memory.max=500"), 500},
		"nonsense":           {tree(unified, "x\n0::/a", "a/memory.max=-1", "a/memory.high=0", "memory.max=much"), none},
		"above the machine":  {tree(unified, "0::/", "memory.max=2000000"), none},
		"outside":            {tree(unified, "0::/../b", "memory.max=500", "b/memory.max=500"), none},
		"space":              {tree(`30 25 0:26 / /sys/fs/cgroup/a\040b rw - cgroup2 none rw`, "0::/", "a b/memory.max=500"), 500},
		"v1":                 {tree(hybrid, "5:cpu:/x\n4:memory:/a\n0::/", "memory/a/memory.limit_in_bytes=500", "cpu/a/memory.limit_in_bytes=1"), 500},
		"v1 without a limit": {tree(hybrid, "4:memory:/a\n0::/", "memory/a/memory.limit_in_bytes="+unlimited), none},
		"v1 container":       {tree(docker, "4:cpu,memory:/docker/1", "memory/memory.limit_in_bytes=500"), 500},
		"v1 unit in one":     {tree(docker, "4:memory:/docker/1/a", "memory/memory.limit_in_bytes=500", "memory/a/memory.limit_in_bytes=400"), 400},
		"v1 other container": {tree(docker, "4:memory:/docker/12", "memory/memory.limit_in_bytes=500"), none},
		"v1 hidden ancestor": {tree(docker, "4:memory:/docker/1", "memory/memory.stat=rss 1\nhierarchical_memory_limit 300"), 300},
	} {
		if got := cgroupLimit(c.root); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}

func TestAvailable(t *testing.T) {
	limited := tree(unified, "0::/", "memory.max=500")
	got := [...]int64{available(700, limited), available(none, limited), available(none, tree("", "")), available(none, fstest.MapFS{})}
	if want := [...]int64{700, 500, machine, none}; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

// limitedTo gives the process a Go limit and a GOMEMLIMIT. It returns the files of a machine, and a function that sets its cgroup's limit.
func limitedTo(t *testing.T, goLimit int64, variable string) (fs.FS, func(string)) {
	t.Setenv("GOMEMLIMIT", variable)
	before := debug.SetMemoryLimit(goLimit)
	t.Cleanup(func() { debug.SetMemoryLimit(before) })
	dir, files := t.TempDir(), tree(unified, "0::/", "memory.max=5000000000")
	delete(files, "proc/meminfo")
	if err := os.CopyFS(dir, files); err != nil {
		t.Fatal(err)
	}
	return os.DirFS(dir), func(limit string) {
		if err := os.WriteFile(filepath.Join(dir, "sys/fs/cgroup/memory.max"), []byte(limit), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func wantGoLimit(t *testing.T, when string, want int64) {
	t.Helper()
	if got := debug.SetMemoryLimit(-1); got != want {
		t.Errorf("%s: Go's limit is %d, want %d", when, got, want)
	}
}

func TestFollow(t *testing.T) {
	root, set := limitedTo(t, none, "")
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		stop := follow(slog.New(slog.NewTextHandler(&log, nil)), root)
		wantGoLimit(t, "at once", 4e9)
		time.Sleep(recheck / 2)
		for _, step := range []struct {
			limit string
			want  int64
		}{{"5000000000", 4e9}, {"max", none}, {"10000000000", 8e9}} {
			set(step.limit)
			time.Sleep(2 * recheck)
			wantGoLimit(t, "with "+step.limit, step.want)
		}
		stop()
		wantGoLimit(t, "after the stop", none)
		if text := log.String(); strings.Count(text, "\n") != 3 || strings.Count(text, "go_limit_bytes=4000000000") != 1 {
			t.Errorf("want each limit once in the log:\n%s", text)
		}
	})
}

func TestFollowKeepsAChosenLimit(t *testing.T) {
	for variable, goLimit := range map[string]int64{"9GiB": 9 << 30, "off": none, "": 7 << 30} {
		root, _ := limitedTo(t, goLimit, variable)
		stop := follow(slog.New(slog.DiscardHandler), root)
		wantGoLimit(t, "GOMEMLIMIT="+variable, goLimit)
		stop()
		wantGoLimit(t, "after the stop", goLimit)
	}
}

func FuzzCgroupLimit(f *testing.F) {
	f.Add(hybrid, "4:memory:/a\n0::/", "500")
	f.Fuzz(func(t *testing.T, mounts, groups, limit string) {
		if got := cgroupLimit(tree(mounts, groups, "memory/a/memory.limit_in_bytes="+limit)); got <= 0 {
			t.Errorf("got the limit %d", got)
		}
	})
}

func TestScaled(t *testing.T) {
	for memory, want := range map[int64]int{none: 64 << 20, 384 << 20: 64 << 20, 192 << 20: 32 << 20, 1: 16 << 20} {
		if got := scaled(64<<20, memory); got != want {
			t.Errorf("with %d bytes of memory the size is %d, want %d", memory, got, want)
		}
	}
}
