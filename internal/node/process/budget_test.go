package process

import (
	"math"
	"testing"
	"testing/fstest"
)

func TestDefaultBudget(t *testing.T) {
	const none, mib = math.MaxInt64, 1 << 20
	for _, c := range []struct {
		name         string
		goLimit      int64
		cgroup       string
		file, limit  string
		owner, guest int64
	}{
		{"GOMEMLIMIT", 800 * mib, "0::/", "memory.max", "536870912\n", 100, 50},
		{"container", none, "0::/\n", "memory.max", "536870912\n", 64, 32},
		{"parent of a unit", none, "0::/a.slice/b.service\n", "a.slice/memory.max", "536870912\n", 64, 32},
		{"version 1", none, "5:cpu:/x\n4:memory:/docker/1\n", "memory/memory.limit_in_bytes", "536870912\n", 64, 32},
		{"machine", none, "0::/\n", "memory.max", "max\n", 128, 64},
		{"least", 20 * mib, "", "none", "", 16, 16},
		{"most", 1 << 40, "", "none", "", 256, 256},
	} {
		memory := memoryLimit(c.goLimit, fstest.MapFS{
			"proc/meminfo":            {Data: []byte("MemTotal:        1048576 kB\nMemFree:  1 kB\n")},
			"proc/self/cgroup":        {Data: []byte(c.cgroup)},
			"sys/fs/cgroup/" + c.file: {Data: []byte(c.limit)},
		})
		if owner, guest := (Host{OwnsProcess: true}).defaultBudget(memory), (Host{}).defaultBudget(memory); owner != c.owner*mib || guest != c.guest*mib {
			t.Errorf("%s: %d MiB, and %d MiB if embedded; want %d and %d", c.name, owner/mib, guest/mib, c.owner, c.guest)
		}
	}
}
