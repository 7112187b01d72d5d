//go:build race

package simtime

import (
	"runtime"
	"sync"
)

var (
	mu      sync.Mutex
	bubbles int // the number that run now
	threads int // GOMAXPROCS before the first of them
)

// avoidDetectorCrash keeps the process on one thread while any bubble runs. All timers of a bubble share one context of the race
// detector. That crashes the process if two threads run timers at once: see https://go.dev/issue/78156.
func avoidDetectorCrash() (end func()) {
	mu.Lock()
	defer mu.Unlock()
	if bubbles++; bubbles == 1 {
		threads = runtime.GOMAXPROCS(1)
	}
	return func() {
		mu.Lock()
		defer mu.Unlock()
		if bubbles--; bubbles == 0 {
			runtime.GOMAXPROCS(threads)
		}
	}
}
