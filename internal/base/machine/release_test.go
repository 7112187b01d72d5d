package machine

import (
	"context"
	"runtime"
	"runtime/debug"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestQuiet(t *testing.T) {
	const mb = 1 << 20
	tests := []struct {
		name      string
		allocated uint64 // since the last sample
		now       heapUsage
		want      bool
	}{
		{"garbage, and nothing asked for", 0, heapUsage{live: 20 * mb, objects: 30 * mb}, true},
		{"free, and nothing asked for", 0, heapUsage{live: 20 * mb, objects: 20 * mb, free: 10 * mb}, true},
		{"nothing to give", 0, heapUsage{live: 20 * mb, objects: 21 * mb, free: 2 * mb}, false},
		{"a little asked for", mb / 4, heapUsage{live: 20 * mb, objects: 30 * mb}, true},
		{"much asked for", mb, heapUsage{live: 20 * mb, objects: 30 * mb}, false},
		{"little beside what is live", 0, heapUsage{live: 400 * mb, objects: 440 * mb}, false},
		{"much beside what is live", mb, heapUsage{live: 400 * mb, objects: 450 * mb, free: 80 * mb}, true},
		{"collected just now", 0, heapUsage{live: 20 * mb, objects: 19 * mb}, false},
	}
	for _, test := range tests {
		last := heapUsage{allocated: 7 * mb}
		test.now.allocated = last.allocated + test.allocated
		if got := test.now.quiet(last); got != test.want {
			t.Errorf("%s: quiet = %v, want the opposite", test.name, got)
		}
	}
}

func TestUsage(t *testing.T) {
	read := usageReader()
	before := read()
	garbage = make([]byte, 32<<20)
	now := read()
	if now.allocated-before.allocated < 32<<20 || now.objects < 32<<20 {
		t.Errorf("32 MiB were allocated: %+v, then %+v", before, now)
	}
	garbage = nil
}

var garbage []byte

func TestIdleServerReleasesMemory(t *testing.T) {
	// Turn off automatic collections. The allocation below would start one, which may count the garbage as live.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	simtime.Test(t, func(t *testing.T) {
		collections := func() uint32 {
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			return m.NumForcedGC
		}
		ctx, cancel := context.WithCancel(t.Context())
		var managing sync.WaitGroup
		managing.Go(func() { ManageMemory(ctx) })
		time.Sleep(quietCheck * 3 / 2) // the first check always releases memory
		garbage = make([]byte, 64<<20)
		garbage = nil
		before := collections()
		time.Sleep(3 * quietCheck)
		if collections() == before {
			t.Error("no memory was released")
		}
		cancel()
		managing.Wait()
	})
}
