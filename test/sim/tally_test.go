package sim

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"
)

// tally adds up the results of many runs.
type tally struct {
	mu           sync.Mutex
	runs, failed int
	processor    time.Duration
	sum          result
}

func newTally(paths []string) *tally {
	t := &tally{sum: result{Reached: map[string]int{}, Combined: map[string]bool{}}}
	for _, path := range paths {
		t.sum.Reached[path] = 0
	}
	return t
}

func (t *tally) add(r result, processor time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.runs++; r.Promise != "" {
		t.failed++
	}
	t.processor += processor
	t.sum.Simulated += r.Simulated
	t.sum.Stormy += r.Stormy
	t.sum.Requests += r.Requests
	maps.Copy(t.sum.Combined, r.Combined)
	for path, n := range r.Reached {
		t.sum.Reached[path] += n
	}
}

func (t *tally) printPaths(w io.Writer) {
	var never []string
	fmt.Fprintln(w, "How often each rare path was reached:")
	for _, path := range slices.Sorted(maps.Keys(t.sum.Reached)) {
		if n := t.sum.Reached[path]; n > 0 {
			fmt.Fprintf(w, "%9d  %s\n", n, path)
		} else {
			never = append(never, path)
		}
	}
	for _, path := range never {
		fmt.Fprintf(w, "%9s  %s\n", "never", path)
	}
}

func (t *tally) printSums(w io.Writer) {
	fmt.Fprintf(w, "%d runs, of which %d failed. %d requests in %.1f simulated hours, %.1f of them in storms of faults.\n",
		t.runs, t.failed, t.sum.Requests, t.sum.Simulated.Hours(), t.sum.Stormy.Hours())
	fmt.Fprintf(w, "%.0f processor seconds, and %.0f simulated seconds for each.\n",
		t.processor.Seconds(), t.sum.Simulated.Seconds()/t.processor.Seconds())
}
