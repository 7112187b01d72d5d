//go:build race

package bubble

import "runtime"

// All timers of a bubble share one context of the race detector. That crashes the process if two threads run timers at once:
// see https://go.dev/issue/78156.
func avoidDetectorCrash() { runtime.GOMAXPROCS(1) }
