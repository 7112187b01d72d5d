package sim

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

var (
	huntFor  = flag.Duration("time", 0, "run new seeds for this long, instead of the fixed ones")
	seeds    = flag.Uint64("seeds", 8, "the number of fixed seeds. TEST_SEED is the first")
	cutovers = flag.Uint64("cutovers", 0, "also run seeds that move a store, for so many cutovers. With -time, run only such seeds")
	hosts    = flag.Uint64("hosts", 0, "also run so many seeds that restore the stores of a host. With -time, run only such seeds")
	advice   = flag.Uint64("advice", 0, "also run so many seeds in which an operator follows the status blindly. With -time, run only such seeds")
	oneSeed  = flag.Uint64("seed", 0, "repeat this seed until it fails, and keep its files")
	repeats  = flag.Int("repeat", 20, "how often to run -seed at most")
	only     = flag.String("with", "", "run only seeds whose plan has all of these names, such as 'relaxed, full disk'")
	failures = flag.Int("failures", 5, "stop after so many failed seeds")
	workers  = flag.Int("workers", runtime.NumCPU(), "how many seeds run at once")
	keepIn   = flag.String("keep", "../../.build/sim", "the directory for the files of failed seeds")
	runIn    = flag.String("run-in", "", "run -seed in this process, with this directory. The test sets it for its children")
)

func TestSim(t *testing.T) {
	if *runIn != "" {
		j, err := newJournal(*runIn)
		if err != nil {
			t.Fatal(err)
		}
		go j.watchForFreeze()
		simtime.Test(t, func(*testing.T) { simulate(*oneSeed, j) })
	}
	kept, err := filepath.Abs(*keepIn)
	if err != nil {
		t.Fatal(err)
	}
	h := &hunt{T: t, keepIn: kept, tally: newTally(knownPaths())}
	if *huntFor < 0 || *seeds == 0 || *workers < 1 || *failures < 1 || *repeats < 1 {
		t.Fatal("-time, -seeds, -repeat, -workers and -failures must be positive")
	}
	if *oneSeed != 0 {
		h.repeat(*oneSeed)
		return
	}
	if *huntFor == 0 || *cutovers+*hosts+*advice == 0 {
		h.runStorms()
	}
	if *cutovers > 0 {
		h.runMoves()
	}
	if *hosts > 0 {
		h.runHosts()
	}
	if *advice > 0 {
		h.runAdvice()
	}
}

func (h *hunt) runStorms() {
	next, err := seedSource()
	if err != nil {
		h.Fatal(err)
	}
	h.tryAll(next)
	if !testing.Short() {
		h.tally.printPaths(os.Stdout)
		printUncombined(os.Stdout, plannedCombinations(), h.tally.sum.Combined)
	}
	h.tally.printSums(os.Stdout)
}

// runMoves fails if its seeds have missed one of the paths that each of them aims at.
func (h *hunt) runMoves() {
	first := h.runFrom(firstMovingSeed, (*cutovers+movesPerRun-1)/movesPerRun, movePaths())
	reached := h.tally.sum.Reached
	fmt.Printf("From seed %d: %d cutovers, %d attempts given up, %d second copies, %d late fences. %d more cutovers accepted a loss.\n",
		first, reached[pathCutover], reached[pathGivenUp], reached[pathSecondCopy], reached[pathLateFence], reached[pathLossAccepted])
	h.demand(pathCutover, pathGivenUp, pathSecondCopy, pathLateFence)
}

func (h *hunt) runHosts() {
	h.runFrom(firstHostSeed, *hosts, hostPaths())
	h.demand(pathHostRestored, pathHostRecovered)
}

func (h *hunt) runAdvice() {
	h.runFrom(firstAdviceSeed, *advice, advicePaths())
	h.demand(pathAdviceTaken, pathAskedUnread, pathServingAmidIll)
}

// runFrom runs seeds of one of the special ranges, with a tally of their own. It returns the first.
func (h *hunt) runFrom(base, count uint64, paths []string) uint64 {
	h.tally = newTally(paths)
	first, began := base+firstSeed(), time.Now()
	var given atomic.Uint64
	h.tryAll(func() (uint64, bool) {
		i := given.Add(1) - 1
		return first + i, i < count && (*huntFor == 0 || time.Since(began) < *huntFor)
	})
	if !testing.Short() {
		h.tally.printPaths(os.Stdout)
	}
	h.tally.printSums(os.Stdout)
	return first
}

func (h *hunt) demand(paths ...string) {
	for _, path := range paths {
		if h.tally.sum.Reached[path] == 0 {
			h.Errorf("no seed has reached %q", path)
		}
	}
}

func (h *hunt) tryAll(next func() (seed uint64, ok bool)) {
	var running sync.WaitGroup
	for range *workers {
		running.Go(func() {
			for seed, ok := next(); ok && h.failed.Load() < int64(*failures); seed, ok = next() {
				h.try(seed)
			}
		})
	}
	running.Wait()
}

func firstSeed() uint64 {
	if *huntFor > 0 {
		return 1 + rand.Uint64N(1e9)
	}
	return testseed.Value()
}

// seedSource returns a function that gives out the seeds that the flags ask for. It is safe for concurrent use.
func seedSource() (next func() (uint64, bool), err error) {
	var last, given atomic.Uint64
	last.Store(firstSeed() - 1)
	wanted := func(seed uint64) bool {
		plan := strings.ToLower(newPlan(seed).String())
		return !slices.ContainsFunc(strings.Split(strings.ToLower(*only), ","), func(name string) bool { return !strings.Contains(plan, strings.TrimSpace(name)) })
	}
	for seed := uint64(0); !wanted(seed); seed++ {
		if seed == 10_000 {
			return nil, fmt.Errorf("-with: no plan has %q. The names are %q", *only, allNames())
		}
	}
	began := time.Now()
	return func() (uint64, bool) {
		seed := last.Add(1)
		for !wanted(seed) {
			seed = last.Add(1)
		}
		if *huntFor > 0 {
			return seed, time.Since(began) < *huntFor
		}
		return seed, given.Add(1) <= *seeds
	}, nil
}
