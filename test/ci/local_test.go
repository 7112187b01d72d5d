package ci

import (
	"regexp"
	"strings"
	"testing"
)

// clone returns a clone of r, made with these flags of git clone.
func (r *repository) clone(flags string) *repository {
	r.t.Helper()
	clone := &repository{t: r.t, dir: r.t.TempDir(), now: r.now}
	clone.must("git clone -q " + flags + " 'file://" + r.dir + "' .")
	return clone
}

// calls returns the targets that make has run, in their order.
func (r *repository) calls() string {
	r.t.Helper()
	return strings.Join(strings.Fields(r.must("touch calls; cat calls")), " ")
}

func TestChangedChoosesSuites(t *testing.T) {
	const (
		commitA = "echo >>a; git commit -qam a; "
		commitB = "echo >>b; git commit -qam b; "
		branch  = "git checkout -qb topic; "
		alone   = "git remote remove origin; "
	)
	for name, c := range map[string]struct{ change, want string }{
		"nothing":               {"", ""},
		"unstaged":              {"echo >>b", "test test-b"},
		"staged":                {"echo >>a; git add a", "test test-a"},
		"untracked":             {"mkdir -p lib/x; touch 'lib/x/ü x.go'", "test test-d test-c"},
		"ignored":               {"mkdir .build; touch .build/x", ""},
		"deleted":               {"rm a", "test test-a"},
		"renamed":               {"mkdir lib; git mv a lib; git commit -qm move", "test test-d test-a"},
		"a similar name":        {"mkdir library; touch library/a ab", "test"},
		"Markdown":              {"mkdir lib; touch lib/DESIGN.md", "test"},
		"a test of the product": {"mkdir lib; touch lib/x_test.go", "test test-c"},
		"a test of a suite":     {"mkdir -p test/d; touch test/d/x_test.go", "test test-d"},
		"ahead of the upstream": {commitA + commitB, "test test-a test-b"},
		"no upstream":           {alone + commitA + "echo >>b", "test test-b"},
		"a branch":              {commitA + branch + commitB, "test test-b"},
		"a branch, no upstream": {alone + branch + commitB, "test test-b"},
		"a pushed branch":       {branch + commitA + "git push -qu origin topic", "test test-a"},
		"a detached HEAD":       {"git checkout -q --detach; " + commitA, "test test-a"},
		"main has moved on":     {"git branch topic; " + commitA + "git checkout -q topic; " + commitB, "test test-b"},
		"the local main is old": {branch + commitA + "git update-ref refs/remotes/origin/main HEAD; " + commitB, "test test-b"},
		"BASE names a commit":   {commitA + commitB + "export BASE=HEAD~1", "test test-b"},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRepository(t).clone("")
			out := r.must("set -e\n" + c.change + "\n.ci/local changed")
			if got := r.calls(); got != c.want {
				t.Errorf("make ran %q, want %q:\n%s", got, c.want, out)
			}
		})
	}
}

func TestLocalReports(t *testing.T) {
	for name, c := range map[string]struct {
		clone, command, calls, output string
		fails                         bool
	}{
		"a list":      {command: "rm a b; LIST=1 .ci/local changed", output: `test +90 s  a and 1 more\n  test-a +60 s  a\n.* 4 min`},
		"all":         {command: ".ci/local all", calls: "lint-all test test-d test-a test-b test-c", output: `Summary, with TEST_SEED=\d{10}.*all passed`},
		"a seed":      {command: "TEST_SEED=7 LIST=1 .ci/local all", output: `TEST_SEED=7:`},
		"no upstream": {command: "git remote remove origin; .ci/local changed", output: `BASE=HEAD~1.*no suite runs`},
		"a failure": {
			command: "rm a b; BREAK=test-a .ci/local changed", calls: "test test-a test-b",
			output: `test-a +\d+ s  FAILED\ntest-b +\d+ s  passed`, fails: true,
		},
		"an unmet need": {
			clone: "--depth 1", command: "rm c; .ci/local changed", calls: "test",
			output: `CANNOT RUN HERE.*test-c +\d+ s  NOT RUN: it needs the whole history`, fails: true,
		},
		"the cluster of the user": {
			command: "sed -i s/history/cluster/ .ci/suites; rm c; KUBECONFIG=mine .ci/local changed", calls: "test",
			output: `NOT RUN`, fails: true,
		},
		"an unknown base": {command: "rm a; BASE=mian .ci/local changed", output: `BASE is 'mian'`, fails: true},
		"an unknown need": {command: "sed -i s/history/luck/ .ci/suites; .ci/local all", output: `'luck'`, fails: true},
		"a malformed row": {command: "sed -i s/never/seldom/ .ci/suites; .ci/local all", output: `test-d\|seldom`, fails: true},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRepository(t).clone(c.clone)
			out, err := r.sh(c.command)
			if got := r.calls(); got != c.calls || (err != nil) != c.fails || !regexp.MustCompile("(?s)"+c.output).MatchString(out) {
				t.Errorf("make ran %q, and the script returned %v, want %+v:\n%s", got, err, c, out)
			}
		})
	}
}
