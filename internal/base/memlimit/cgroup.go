package memlimit

import (
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/sys/mountinfo"
)

// cgroupLimit returns the lowest limit of the process's cgroup and of the ancestors that the process can see. memory.high counts like
// memory.max, because the kernel stalls a process above it. A limit that the machine's memory cannot reach is none: version 1 writes "no
// limit" that way.
func cgroupLimit(root fs.FS) int64 {
	lowest := none
	for _, g := range memoryGroups(root) {
		files := []string{"memory.max", "memory.high"}
		if g.version1 {
			files = []string{"memory.limit_in_bytes"}
			// This line includes the ancestors that a container cannot see.
			lowest = min(lowest, field(root, path.Join(g.mount, g.dir, "memory.stat"), "hierarchical_memory_limit"))
		}
		for dir := g.dir; ; dir = path.Dir(dir) {
			for _, file := range files {
				lowest = min(lowest, number(read(root, path.Join(g.mount, dir, file))))
			}
			if dir == "/" {
				break
			}
		}
	}
	if lowest >= min(machineMemory(root), unreachable) {
		return none
	}
	return lowest
}

// unreachable is more memory than any machine has.
const unreachable = 1 << 60

// A group is a cgroup of the process in a mounted hierarchy.
type group struct {
	version1 bool
	mount    string
	dir      string // below mount; it begins with a slash
}

// memoryGroups returns the process's cgroups that may have a memory limit.
func memoryGroups(root fs.FS) (groups []group) {
	own := map[string]string{} // by the type of the file system
	for line := range strings.Lines(read(root, "/proc/self/cgroup")) {
		switch fields := strings.SplitN(strings.TrimSuffix(line, "\n"), ":", 3); { // ID, controllers, path
		case len(fields) < 3:
		case fields[1] == "":
			own["cgroup2"] = fields[2]
		case namesMemory(fields[1]):
			own["cgroup"] = fields[2]
		}
	}
	mounts, _ := mountinfo.GetMountsFromReader(strings.NewReader(read(root, "/proc/self/mountinfo")), nil) // without them, no limit is known
	for _, m := range mounts {
		dir, known := own[m.FSType]
		version1 := m.FSType == "cgroup"
		if !known || version1 && !namesMemory(m.VFSOptions) {
			continue
		}
		// A container often mounts only a part of the hierarchy. A path with ".." lies outside of the process's namespace.
		below, inside := strings.CutPrefix(dir+"/", strings.TrimSuffix(m.Root, "/")+"/")
		if inside && !strings.HasPrefix(below, "../") {
			groups = append(groups, group{version1, m.Mountpoint, path.Join("/", below)})
		}
	}
	return groups
}

func namesMemory(list string) bool { return slices.Contains(strings.Split(list, ","), "memory") }

func machineMemory(root fs.FS) int64 {
	if kB := field(root, "/proc/meminfo", "MemTotal:"); kB < unreachable>>10 {
		return kB << 10
	}
	return none
}

// field returns the number after a name at the start of a line, or none.
func field(root fs.FS, file, name string) int64 {
	for line := range strings.Lines(read(root, file)) {
		if fields := strings.Fields(line); len(fields) >= 2 && fields[0] == name {
			return number(fields[1])
		}
	}
	return none
}

// number returns a positive number, or none for all other text, such as "max".
func number(text string) int64 {
	if n, err := strconv.ParseInt(strings.TrimSpace(text), 10, 64); err == nil && n > 0 {
		return n
	}
	return none
}

// read returns the text of a file, or "". Most of these files exist only on some systems.
func read(root fs.FS, file string) string {
	text, _ := fs.ReadFile(root, strings.TrimPrefix(file, "/"))
	return string(text)
}
