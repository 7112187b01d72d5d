package server

import (
	"context"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"testing/synctest"
	"time"
)

func TestQuiet(t *testing.T) {
	const mb = 1 << 20
	tests := []struct {
		name      string
		allocated uint64 // since the last sample
		now       usage
		want      bool
	}{
		{"garbage, and nothing asked for", 0, usage{live: 20 * mb, objects: 30 * mb}, true},
		{"free, and nothing asked for", 0, usage{live: 20 * mb, objects: 20 * mb, free: 10 * mb}, true},
		{"nothing to give", 0, usage{live: 20 * mb, objects: 21 * mb, free: 2 * mb}, false},
		{"a little asked for", mb / 4, usage{live: 20 * mb, objects: 30 * mb}, true},
		{"much asked for", mb, usage{live: 20 * mb, objects: 30 * mb}, false},
		{"little beside what is live", 0, usage{live: 400 * mb, objects: 440 * mb}, false},
		{"much beside what is live", mb, usage{live: 400 * mb, objects: 450 * mb, free: 80 * mb}, true},
		{"collected just now", 0, usage{live: 20 * mb, objects: 19 * mb}, false},
	}
	for _, test := range tests {
		last := usage{allocated: 7 * mb}
		test.now.allocated = last.allocated + test.allocated
		if got := test.now.quiet(last); got != test.want {
			t.Errorf("%s: quiet = %v, want the opposite", test.name, got)
		}
	}
}

func TestGCPercent(t *testing.T) {
	const mb = 1 << 20
	for _, test := range []struct {
		allocated, live uint64
		want            int
	}{{31 * mb, 8 * mb, 100}, {32 * mb, 0, 400}, {32 * mb, 8 * mb, 400}, {32 * mb, 32 * mb, 200}, {900 * mb, 500 * mb, 100}} {
		if got := (usage{allocated: test.allocated, live: test.live}).gcPercent(usage{}); got != test.want {
			t.Errorf("%d MiB allocated, %d MiB live: GOGC is %d, want %d", test.allocated/mb, test.live/mb, got, test.want)
		}
	}
}

// A burst raises GOGC, and the end of the burst restores it. If the operator has set GOGC, it never changes.
func TestBurstRaisesGCPercent(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(defaultGCPercent))
	percent := func() uint64 {
		sample := []metrics.Sample{{Name: "/gc/gogc:percent"}}
		metrics.Read(sample)
		return sample[0].Value.Uint64()
	}
	for variable, raised := range map[string]bool{"": true, "100": false} {
		t.Setenv("GOGC", variable)
		synctest.Test(t, func(t *testing.T) {
			go manageMemory(t.Context())
			time.Sleep(quietCheck / 2)
			garbage = make([]byte, busyBytes)
			garbage = nil
			runtime.GC()
			time.Sleep(quietCheck)
			if got := percent(); got > defaultGCPercent != raised {
				t.Errorf("GOGC=%q: the value during a burst is %d", variable, got)
			}
			time.Sleep(quietCheck)
			if got := percent(); got != defaultGCPercent {
				t.Errorf("GOGC=%q: the value after a burst is %d", variable, got)
			}
		})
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
	synctest.Test(t, func(t *testing.T) {
		collections := func() uint32 {
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			return m.NumForcedGC
		}
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- manageMemory(ctx) }()
		garbage = make([]byte, 64<<20)
		garbage = nil
		before := collections()
		time.Sleep(3 * quietCheck)
		if collections() == before {
			t.Error("no memory was released")
		}
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
}
