package ci

import (
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestRunCompilesFirst checks that a run calls each target once, and starts no suite before everything is compiled.
func TestRunCompilesFirst(t *testing.T) {
	r := newRepository(t)
	r.must(".ci/run")
	calls := strings.Split(strings.TrimSpace(r.must("cat calls")), "\n")
	first := []string{"compile-others", "compile-own", "lint-all", "linters", "postgres", "tools"}
	then := []string{"test", "test-a 1/2", "test-a 2/2", "test-b 1", "test-c"}
	if len(calls) < len(first) {
		t.Fatalf("the calls were %q", calls)
	}
	slices.Sort(calls[:len(first)])
	slices.Sort(calls[len(first):])
	if !slices.Equal(calls, slices.Concat(first, then)) {
		t.Errorf("the calls were %q, want %q and then %q", calls, first, then)
	}
}

// TestQuietSuiteRunsLast checks that a quiet suite waits for the end of the others, although it comes first and a lane is free.
func TestQuietSuiteRunsLast(t *testing.T) {
	r := newRepository(t)
	r.commit(0, map[string]string{
		".ci/suites": "test-a | always | 1 | 2 | quiet |\n a\ntest-slow | rotation | 1 | 1 | |\n b\n",
		"Makefile":   makefile + "test-slow:\n\t@sleep 0.5; echo $@ >>calls\n",
	})
	r.must(".ci/run")
	if got, want := r.must("grep ^test- calls | cut -d' ' -f1"), "test-slow\ntest-a\ntest-a\n"; got != want {
		t.Errorf("the suites ended in the order %q, want %q", got, want)
	}
}

// TestRunReportsFailure checks that any failed step fails the run, and that the summary names it.
func TestRunReportsFailure(t *testing.T) {
	r := newRepository(t)
	for target, step := range map[string]string{
		"postgres": "postgres", "compile-own": "compile-own", "compile-others": "compile-others", "tools": "tools",
		"lint-all": "lint-all", "test": "test", "test-a": "test-a-2", "test-c": "test-c",
	} {
		out, err := r.sh("BREAK=" + target + " .ci/run")
		_, summary, _ := strings.Cut(out, "=== Summary")
		if err == nil || !regexp.MustCompile(`(?m)^`+step+` .* FAILED`).MatchString(summary) {
			t.Errorf("%s fails, and the run returns %v with the summary%s", target, err, summary)
		}
	}
}

// TestRunEndsWithMessages checks that the end of the output is enough to understand a failure.
func TestRunEndsWithMessages(t *testing.T) {
	r := newRepository(t)
	r.commit(0, map[string]string{"Makefile": makefile + "test-c: fail\nfail:\n\t@printf -- '--- FAIL: TestC (0.00s)\\n    c_test.go:1: the cause\\n'; false\n"})
	out, _ := r.sh(".ci/run")
	_, end, _ := strings.Cut(out, "=== Failures of test-c\n")
	if !strings.Contains(end, "the cause") || strings.Count(end, "\n") > 12 {
		t.Errorf("the output ends with\n%s", end)
	}
	if _, summary, _ := strings.Cut(end, "=== Summary"); !strings.Contains(summary, "\ntest-c: --- FAIL: TestC") {
		t.Errorf("the summary does not repeat the title of the failure:%s", summary)
	}
}

func TestFailures(t *testing.T) {
	long := "--- FAIL: TestA (1s)\n    a_test.go:1: " + strings.Repeat("x", 400) + "\n" + strings.Repeat("        more\n", 100)
	// A drill logs its rounds and fails. Then its cleanups print logs.
	drill := "    a_test.go:1: seed\n" + strings.Repeat("    a_test.go:2: round\n", 100) + "    a_test.go:3: cause\n        detail\n" +
		strings.Repeat("    a_test.go:4: the log ends:\n"+strings.Repeat("        b_test.go:1: noise\n", 40), 3)
	for name, c := range map[string]struct{ log, want, not string }{
		"plain": {
			log:  "ok  \tp\t1s\n--- FAIL: TestA (1s)\n    --- FAIL: TestA/b (1s)\n        a_test.go:1: cause\n            detail\nFAIL\nFAIL\tq\t1s\nok  \tr\t1s\n",
			want: `(?s)TestA/b.*cause.*detail.*FAIL\tq`, not: "ok",
		},
		"verbose": {
			log: "=== RUN   TestA\n    a_test.go:1: cause\n=== RUN   TestB\n    b_test.go:1: noise\n--- PASS: TestB (1s)\n" +
				"=== NAME  TestA\n    a_test.go:2: effect\n--- FAIL: TestA (1s)\n    --- PASS: TestA/c (1s)\n",
			want: `(?s)FAIL: TestA.*cause.*effect`, not: "noise|PASS",
		},
		"verbose, with a long log": {
			log:  "=== RUN   TestA\n" + strings.Repeat("    a_test.go:1: round\n", 100) + "    a_test.go:2: cause\n--- FAIL: TestA (1s)\n",
			want: "cause",
		},
		"logs of cleanups": {log: "--- FAIL: TestA (1s)\n" + drill, want: `(?s)seed.*round.*cause.*detail.*the log ends.*noise`},
		"verbose, with logs of cleanups": {
			log:  "=== RUN   TestA/b\n" + drill + "--- FAIL: TestA (1s)\n    --- FAIL: TestA/b (1s)\n",
			want: `(?s)TestA/b.*seed.*round.*cause.*detail.*the log ends.*noise`,
		},
		"many tests with logs of cleanups": {log: strings.Repeat("--- FAIL: TestA (1s)\n"+drill, 8), want: `(?s)(cause.*){8}`},
		"verbose, with the log of a server": {
			log:  "=== RUN   TestA\n    a_test.go:1: cause\n" + strings.Repeat("noise\n", 100) + "--- FAIL: TestA (1s)\n",
			want: "cause",
		},
		"a long message and another test": {log: long + "--- FAIL: TestB (1s)\n    b_test.go:1: cause\n", want: `(?s)xxx.*TestB.*cause`, not: "x{300}"},
		"many tests":                      {log: strings.Repeat(long, 40), want: "TestA"},
		"a panic":                         {log: "panic: cause\n\ngoroutine 1:\nmain.f()\n" + strings.Repeat("stack\n", 100), want: `(?s)cause.*main\.f`},
		"a race":                          {log: "WARNING: DATA RACE\nWrite at 0x1:\n  p.f()\n--- FAIL: TestA (1s)\n", want: `(?s)p\.f.*TestA`},
		"no test":                         {log: strings.Repeat("noise\n", 100) + "a.go:1: cause\nmake: *** [lint] Error 1\n", want: "cause"},
	} {
		t.Run(name, func(t *testing.T) {
			cmd := exec.CommandContext(t.Context(), "../../.ci/failures")
			cmd.Stdin = strings.NewReader(c.log)
			out, err := cmd.CombinedOutput()
			unwanted := c.not != "" && regexp.MustCompile(c.not).Match(out)
			if err != nil || !regexp.MustCompile(c.want).Match(out) || unwanted || strings.Count(string(out), "\n") > 26 {
				t.Errorf("got %v and\n%swant at most 26 lines that match %q and not %q", err, out, c.want, c.not)
			}
		})
	}
}

func TestRunReportsLostStep(t *testing.T) {
	out, err := newRepository(t).sh("VANISH=tools .ci/run")
	if err == nil || !regexp.MustCompile(`(?m)^tools .* FAILED`).MatchString(out) {
		t.Errorf("the run returns %v:\n%s", err, out)
	}
}

func TestRunNamesWhatIsLeftOut(t *testing.T) {
	r := newRepository(t)
	_, summary, _ := strings.Cut(r.must("CI_BUDGET=0 .ci/run"), "=== Summary")
	if n := strings.Count(summary, "left out"); n != 4 || strings.Contains(r.must("cat calls"), "test-") {
		t.Errorf("four suites must be left out, and the summary is%s", summary)
	}
}

func TestRunNamesWhatCannotRun(t *testing.T) {
	r := newRepository(t).clone("--depth 1")
	if out := r.must(".ci/run"); !regexp.MustCompile(`(?m)^test-c .* NOT RUN: .*history`).MatchString(out) || strings.Contains(r.calls(), "test-c") {
		t.Errorf("test-c cannot run in a shallow clone, and the output is\n%s", out)
	}
}
