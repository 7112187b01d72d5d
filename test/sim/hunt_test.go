package sim

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
)

// hunt runs each seed in a process of its own. So a panic or a freeze ends only that seed, and no state passes from one to the next.
type hunt struct {
	*testing.T
	keepIn string
	tally  *tally
	failed atomic.Int64
}

func (h *hunt) keptAs(name string) string { return filepath.Join(h.keepIn, name) }

// try runs a seed once. Each failure counts, however rare it is.
func (h *hunt) try(seed uint64) {
	promise, story := h.run(seed, fmt.Sprint(seed))
	if story == "" {
		return
	}
	h.failed.Add(1)
	h.Cleanup(func() { fmt.Printf("seed %d failed on %q: see %s\n", seed, promise, h.keptAs(fmt.Sprint(seed))) }) // after the long table
	h.Errorf("%s\nTo repeat it: make sim SEED=%d", story, seed)
}

func (h *hunt) repeat(seed uint64) {
	name := fmt.Sprintf("%d-again", seed)
	for i := range *repeats {
		if _, story := h.run(seed, name); story != "" {
			h.Fatalf("%s\nThat was run %d.", story, i+1)
		}
	}
	h.Logf("seed %d has passed %d runs. The files of the last are in %s", seed, *repeats, h.keptAs(name))
}

// run returns the broken promise and the story of a run that fails. It keeps the files of such a run under the given name.
func (h *hunt) run(seed uint64, name string) (promise, story string) {
	dir, err := os.MkdirTemp("", "sim")
	if err != nil {
		return promiseSimulator, err.Error()
	}
	defer os.RemoveAll(dir)
	child := exec.Command(os.Args[0], "-test.run=^TestSim$", fmt.Sprint("-seed=", seed), "-run-in="+dir)
	// One thread is the cheapest. The child gets no proxy and no credentials from the environment.
	child.Env = []string{"GOMAXPROCS=1", "GOGC=400", "GOMEMLIMIT=1GiB", "TZ=UTC", "HOME=" + dir, "TMPDIR=" + dir}
	output, ended := child.CombinedOutput()
	if child.ProcessState == nil {
		return promiseSimulator, ended.Error()
	}
	var r result
	text, err := os.ReadFile(filepath.Join(dir, resultFile))
	if errors.Join(err, json.Unmarshal(text, &r)) != nil || child.ProcessState.ExitCode() != exitWithResult {
		r = result{Promise: promiseKeepsRunning, Detail: fmt.Sprintf("%v\n%s", ended, output)}
	}
	h.tally.add(r, child.ProcessState.UserTime()+child.ProcessState.SystemTime())
	if r.Promise == "" && *oneSeed == 0 {
		return "", ""
	}
	kept := h.keptAs(name)
	err = errors.Join(os.RemoveAll(kept), os.CopyFS(kept, os.DirFS(dir)), os.WriteFile(filepath.Join(kept, "output.txt"), output, 0o600))
	if err != nil {
		h.Errorf("the files of seed %d cannot be kept: %v", seed, err)
	}
	if r.Promise == "" {
		return "", ""
	}
	text, _ = os.ReadFile(filepath.Join(dir, storyFile)) // a child that could not start has none
	return r.Promise, fmt.Sprintf("seed %d has broken the promise %q:\n%.2500s\n\n%s\nThe whole story, the logs and the disks are in %s",
		seed, r.Promise, r.Detail, abridged(string(text)), kept)
}

// abridged returns the plan and the end of a story.
func abridged(story string) string {
	const last = 25
	lines := strings.SplitAfter(story, "\n")
	if len(lines) <= last+1 {
		return story
	}
	return lines[0] + "…\n" + strings.Join(lines[len(lines)-last:], "")
}
