package ci

import (
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// words runs a command at the root of this repository, with the functions of .ci/table.sh, and returns the words that it prints.
func words(t *testing.T, command string) []string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), "bash", "-c", "set -euf -o pipefail; . .ci/table.sh; "+command)
	cmd.Dir = "../.."
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", command, err, &stderr)
	}
	return strings.Fields(string(out))
}

// column returns a command that prints column n of the rows of .ci/suites that match the pattern.
func column(n int, pattern string) string {
	return "rows | grep -E '" + pattern + "' | cut -d '|' -f " + strconv.Itoa(n)
}

const (
	targetColumn  = 1
	secondsColumn = 3
	needsColumn   = 5
	prepareColumn = 6
	filesColumn   = 7
)

func TestRowsMatchTargets(t *testing.T) {
	targets := words(t, `sed -nE 's/^([a-z][a-z0-9-]*):.*/\1/p' Makefile test/suites.mk test/programs.mk`)
	rows := words(t, column(targetColumn, ".")+" | cut -d ' ' -f 1")
	groups := []string{"test-ci", "test-all", "test-changed", "test-race"}
	for _, target := range targets {
		if strings.HasPrefix(target, "test-") && !slices.Contains(groups, target) && !slices.Contains(rows, target) {
			t.Errorf("%s has no row in .ci/suites", target)
		}
	}
	for _, target := range slices.Concat(rows, words(t, column(prepareColumn, "."))) {
		if !slices.Contains(targets, target) {
			t.Errorf(".ci/suites names %s, which is no target of make", target)
		}
	}
	for i, target := range rows {
		if slices.Contains(rows[:i], target) {
			t.Errorf("%s has two rows", target)
		}
	}
}

func TestNeedsAreKnown(t *testing.T) {
	for _, need := range words(t, column(needsColumn, ".")) {
		words(t, "obstacle "+need)
	}
}

func TestRotatingSuitesFitBudget(t *testing.T) {
	budget, err := strconv.Atoi(words(t, `grep -oP 'CI_BUDGET:-\K\d+' .ci/plan`)[0])
	if err != nil {
		t.Fatal(err)
	}
	for _, text := range words(t, column(secondsColumn, `\|rotation\|`)) {
		if seconds, err := strconv.Atoi(text); err != nil || seconds > budget {
			t.Errorf("a rotating suite of %s s can never run: the budget is %d s", text, budget)
		}
	}
}

func TestPathsExist(t *testing.T) {
	for _, path := range words(t, `files=$(git ls-files --cached --others --exclude-standard)
		paths=$(`+column(filesColumn, ".")+` | tr ' ' '\n' | sort -u)
		for path in $paths; do [ -n "$(matching $path <<<"$files")" ] || echo $path; done`) {
		t.Errorf(".ci/suites names %s, which matches no file", path)
	}
}

// TestPackagesHaveSuites checks that a change of any product package selects a suite beside make test. The suites that find their
// packages by themselves must be selected by the tests of those packages.
func TestPackagesHaveSuites(t *testing.T) {
	for _, c := range []struct{ packages, file, rows string }{
		{"all", "new.go", "^test-"},
		{"race", "new_test.go", "^test-race-"},
		{"full", "new_test.go", "^test-full"},
	} {
		files := words(t, "test/tools/packages "+c.packages+` | sed 's,^\./,,; s,$,/`+c.file+",' | grep .")
		matched := words(t, `printf '%s\n' `+strings.Join(files, " ")+" | matching $("+column(filesColumn, c.rows)+")")
		for _, file := range files {
			if !slices.Contains(matched, file) {
				t.Errorf("%s would select no suite that matches %s: add its package to .ci/suites", file, c.rows)
			}
		}
	}
}

// TestSampled checks that make test-full finds every test of which make test leaves something out.
func TestSampled(t *testing.T) {
	const tests = "package p\nfunc TestA(t *T) {\n\touter(t)\n}\nfunc outer(t *T) { inner(t) }\nfunc TestB(t *T) {}\n"
	r := newRepository(t)
	for source, want := range map[string]string{
		"package p\nfunc TestC(t *T) {\n\tsweep.Count(5)\n}":       "TestC",
		"//go:build peers\npackage p\nfunc TestC(t *T) {}":         "TestC",
		"package p\nfunc inner[T any](t *T) { drivertest.Run(t) }": "TestA",
		"package p\nfunc (f fixture) try() { sweep.Takes(1) }":     "TestA|TestB",
		"package p\nvar try = func() { sweep.Takes(1) }":           "TestA|TestB",
		"package p\nfunc TestMain(m *M) { testing.Short() }":       "TestA|TestB",
	} {
		r.commit(0, map[string]string{"a_test.go": source, "b_test.go": tests})
		if got := words(t, "test/tools/sampled '"+r.dir+"'")[0]; got != "^("+want+")$" {
			t.Errorf("got %s, want %s, for\n%s", got, want, source)
		}
	}
}
