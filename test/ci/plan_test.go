// Package ci tests the scripts in .ci, on small repositories of its own. It also checks .ci/suites against this repository.
package ci

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const suites = `
# a comment
test       | always   | 90 | 1 |         |
    *
test-a     | rotation | 60 | 2 |         | tools
    a
test-b X=1 | rotation | 60 | 1 |         | tools
    b
test-c     | rotation | 60 | 1 | history |
    c
    lib/*.go
test-d     | never    | 5  | 1 |         |
    lib test/d
`

// makefile has every target that .ci/run calls. Each one records its call. The target that BREAK names fails.
// The target that VANISH names kills the shell that runs its step.
const makefile = `
.PHONY: test
postgres linters compile-own compile-others lint-all tools test test-a test-b test-c test-d:
	@echo "$(strip $@ $(SHARD) $(X))" >>calls
	@[ "$(BREAK)" != $@ ]
	@[ "$(VANISH)" != $@ ] || kill -9 $$(cut -d" " -f4 /proc/$$(cut -d" " -f4 /proc/$$PPID/stat)/stat)
`

// repository has the scripts of .ci, with the suites and the Makefile above.
type repository struct {
	t   *testing.T
	dir string
	now time.Time
}

func newRepository(t *testing.T) *repository {
	r := &repository{t: t, dir: t.TempDir(), now: time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)}
	if err := os.CopyFS(filepath.Join(r.dir, ".ci"), os.DirFS("../../.ci")); err != nil {
		t.Fatal(err)
	}
	r.must("git init -q -b main")
	r.commit(0, map[string]string{
		".ci/suites": suites, ".ci/packages": "#!/bin/sh\n", "Makefile": makefile, "a": "some text", "b": "", "c": "",
		".gitignore": "calls\n.build\n",
	})
	return r
}

// sh runs a command without the settings of the CI, the make or the git that may have started this test.
func (r *repository) sh(command string) (string, error) {
	cmd := exec.CommandContext(r.t.Context(), "bash", "-c", command)
	cmd.Dir = r.dir
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
	for _, role := range []string{"GIT_AUTHOR", "GIT_COMMITTER"} {
		cmd.Env = append(cmd.Env, role+"_NAME=test", role+"_EMAIL=test@example.com", role+"_DATE="+r.now.Format(time.RFC3339))
	}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (r *repository) must(command string) string {
	r.t.Helper()
	out, err := r.sh(command)
	if err != nil {
		r.t.Fatalf("%s: %v\n%s", command, err, out)
	}
	return out
}

// commit writes the files, and commits them some days after the last commit.
func (r *repository) commit(days int, files map[string]string) {
	r.t.Helper()
	for name, text := range files {
		path := filepath.Join(r.dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			r.t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			r.t.Fatal(err)
		}
	}
	r.now = r.now.AddDate(0, 0, days)
	r.must("git add . && git commit -q -m change")
}

// TestChangedSuitesComeFirst changes the files of one suite again and again. That suite comes first, but the others get their turns.
func TestChangedSuitesComeFirst(t *testing.T) {
	const want = `run|test|1|||always
skip|test-a|its 60 s do not fit the budget of 119 s
run|test-b X=1|1||tools|changed
skip|test-c|its 60 s do not fit the budget of 119 s
skip|test-d|CI never runs it
`
	r := newRepository(t)
	for i, others := 0, 0; i < 8 || others == 0; i++ {
		if i == 100 {
			t.Fatalf("no other suite ran in %d commits", i)
		}
		r.commit(2, map[string]string{"b": fmt.Sprint(i)})
		r.commit(0, map[string]string{"other": fmt.Sprint(i)})
		got := r.must("CI_BUDGET=119 .ci/plan")
		if hashDecides := r.must("git rev-parse HEAD")[0] <= '3'; !hashDecides && got != want {
			t.Fatalf("the plan is\n%swant\n%s", got, want)
		}
		if strings.Contains(got, "skip|test-b") {
			others++
		}
	}
}

func TestSuitesRotate(t *testing.T) {
	r := newRepository(t)
	waiting := map[string]bool{"test-a": true, "test-b X=1": true, "test-c": true}
	for i := 0; len(waiting) > 0; i++ {
		if i == 60 {
			t.Fatalf("%v did not run in %d commits", waiting, i)
		}
		r.commit(2, map[string]string{"other": fmt.Sprint(i)})
		plan := r.must("CI_BUDGET=60 .ci/plan")
		if again := r.must("CI_BUDGET=60 .ci/plan"); again != plan || strings.Count(plan, "|rotation\n") != 1 {
			t.Fatalf("want the same plan twice, with one rotating suite:\n%s\n%s", plan, again)
		}
		for line := range strings.Lines(plan) {
			if cells := strings.Split(line, "|"); cells[0] == "run" {
				delete(waiting, cells[1])
			}
		}
	}
}
