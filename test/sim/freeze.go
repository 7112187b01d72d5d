package sim

import (
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"time"
)

var (
	// active does not ask for the bubble: a goroutine leaves that while it helps the collector. The watcher itself is "running".
	active         = regexp.MustCompile(`(?m)^goroutine \d+ \[(runnable|syscall.*synctest|GC |preempted|semacquire)`)
	lockedInBubble = regexp.MustCompile(`(?m)^goroutine \d+ \[[^(\n]*, synctest bubble.*\n(.+\n)+`)
)

// spinLimit is the processor time that a simulated minute may take. Most take about a second.
const spinLimit = time.Minute

// watchForFreeze ends a run whose simulated time stands still or crawls. It runs outside of the bubble. It does not judge by the wall clock,
// so a crowded machine causes no failure.
func (j *journal) watchForFreeze() {
	second, idle := j.seconds.Load(), 0
	minute, spent := second/60, processorTime()
	for range time.Tick(time.Second) {
		if now := j.seconds.Load() / 60; now != minute {
			minute, spent = now, processorTime()
		}
		if processorTime()-spent > spinLimit {
			j.fail(promiseProgress, "a simulated minute has computed for %v, so something spins: see %s and %s", spinLimit, logFile, goroutinesFile)
		}
		if now := j.seconds.Load(); now != second {
			second, idle = now, 0
			continue
		}
		stacks := make([]byte, 8<<20)
		stacks = stacks[:runtime.Stack(stacks, true)]
		if idle++; active.Match(stacks) {
			idle = 0
		}
		if idle == 3 {
			j.fail(promiseSimulator, "the time stands still. This is a deadlock, or a lock that is held across a wait and is no wait.Mutex:\n%s",
				strings.Join(lockedInBubble.FindAllString(string(stacks), 2), "\n"))
		}
	}
}

func processorTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // it fails only for wrong arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
