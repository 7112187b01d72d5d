package sim

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"runtime/pprof"
	"sync"
	"sync/atomic"
	"time"
)

// A run writes these files into its directory.
const (
	storyFile      = "story.txt"
	logFile        = "servers.log"
	resultFile     = "result.json"
	goroutinesFile = "goroutines.txt"
)

// result is the outcome of one run.
type result struct {
	// Promise is the one that was broken, and Detail says how. Both are empty if the run has passed.
	Promise, Detail string
	// Simulated is all the time of the run. Stormy is the part in which rounds of faults followed each other, under load.
	Simulated, Stormy time.Duration
	Requests          int64
	Reached           map[string]int
	Combined          map[string]bool
}

// journal records a run, and ends its process. It writes each line at once, so a panic loses nothing.
type journal struct {
	dir        string
	story, log *os.File

	inStorm                   atomic.Bool
	seconds, stormy, requests atomic.Int64

	mu      sync.Mutex
	outcome result
}

func newJournal(dir string) (j *journal, err error) {
	j = &journal{dir: dir, outcome: result{Reached: map[string]int{}, Combined: map[string]bool{}}}
	if j.story, err = os.Create(filepath.Join(dir, storyFile)); err == nil {
		j.log, err = os.Create(filepath.Join(dir, logFile))
	}
	return j, err
}

// longestRun is far more than any plan needs.
const longestRun = 5 * time.Hour

// keepTime counts the simulated seconds, and calls overdue after longestRun.
func (j *journal) keepTime(overdue func()) {
	for range time.Tick(time.Second) {
		if j.inStorm.Load() {
			j.stormy.Add(1)
		}
		if j.seconds.Add(1) == int64(longestRun.Seconds()) {
			overdue()
		}
	}
}

func stamp() string { return time.Now().UTC().Format("15:04:05.000") }

// tell adds a line to the story, and to the log.
func (j *journal) tell(format string, args ...any) {
	fmt.Fprintln(j.story, stamp(), fmt.Sprintf(format, args...))
	j.logf("=== "+format, args...)
}

func (j *journal) logf(format string, args ...any) {
	fmt.Fprintln(j.log, stamp(), fmt.Sprintf(format, args...))
}

// reach counts a rare path. knownPaths must list it.
func (j *journal) reach(path string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.outcome.Reached[path]++
}

func (j *journal) hasReached(path string) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.outcome.Reached[path] > 0
}

func (j *journal) combine(name string, others ...string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, other := range others {
		j.outcome.Combined[combination(name, other)] = true
	}
}

// noteFailure makes the run fail, however it ends. A later failure names the promise, and adds to the detail.
func (j *journal) noteFailure(promise, format string, args ...any) {
	j.mu.Lock()
	defer j.mu.Unlock()
	r, detail := &j.outcome, fmt.Sprintf(format, args...)
	if r.Promise != promise {
		j.tell("the promise %q is broken", promise)
	}
	if r.Promise == "" {
		if f, err := os.Create(filepath.Join(j.dir, goroutinesFile)); err == nil {
			pprof.Lookup("goroutine").WriteTo(f, 2)
		}
	} else {
		detail = fmt.Sprintf("%.1200s\nAfterwards: %s", r.Detail, detail)
	}
	r.Promise, r.Detail = promise, detail
}

// fail ends the run with a broken promise.
func (j *journal) fail(promise, format string, args ...any) {
	j.noteFailure(promise, format, args...)
	j.exit()
}

// must ends the run if the simulator itself has failed.
func (j *journal) must(err error) {
	if err != nil {
		j.fail(promiseSimulator, "%v", err)
	}
}

// exitWithResult is the exit code of a run that has written its result. Package testing forbids the code 0.
const exitWithResult = 10

// exit writes the outcome, and ends the process.
func (j *journal) exit() {
	j.mu.Lock()
	r := j.outcome
	r.Simulated = time.Duration(j.seconds.Load()) * time.Second
	r.Stormy = time.Duration(j.stormy.Load()) * time.Second
	r.Requests = j.requests.Load()
	text, err := json.Marshal(r)
	if err == nil {
		err = os.WriteFile(filepath.Join(j.dir, resultFile), text, 0o600)
	}
	if err != nil {
		panic(err)
	}
	pprof.StopCPUProfile()
	os.Exit(exitWithResult)
}
