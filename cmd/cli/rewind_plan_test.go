package cli

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
)

// mustRun runs commands that must succeed.
func mustRun(t *testing.T, environ []string, commands ...string) {
	t.Helper()
	for _, command := range commands {
		if got := run(t, environ, strings.Fields(command)...); got.code != 0 {
			t.Fatalf("%s: %+v", command, got)
		}
	}
}

// wantKeys compares the keys and values under a prefix with want, which has them separated by spaces.
func wantKeys(t *testing.T, environ []string, prefix, want string) {
	t.Helper()
	if got := strings.Join(strings.Fields(run(t, environ, "get", prefix, "--prefix").stdout), " "); got != want {
		t.Errorf("the server has %q, want %q", got, want)
	}
}

// runBetween runs a rewind, and calls fn after it has printed its plan and before it writes.
func runBetween(t *testing.T, environ []string, args string, fn func()) output {
	t.Helper()
	var stderr bytes.Buffer
	called := false
	stdout := &stopAt{text: "created again  ", stop: func() {
		if !called {
			called = true
			fn()
		}
	}}
	p := command.Program{Args: strings.Fields(args), Environ: environ, Stdout: stdout, Stderr: &stderr}
	return output{Run(t.Context(), &p), stdout.String(), stderr.String()}
}

func TestRewindOnlyDeleted(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	mustRun(t, environ, "put /a/1 old", "put /a/2 old", "put /a/3 old", "put /a/4 old", "put /a/5 old", "put /a/changed old", "put /a/again old")
	mustRun(t, environ, "del /a/1", "del /a/2", "del /a/3", "del /a/4", "del /a/5", "put /a/changed new", "del /a/again", "put /a/again new", "put /a/new new")
	got := runBetween(t, environ, "rewind /a/ --to 8 --only-deleted --apply --max-txn-ops 3", func() {
		mustRun(t, environ, "put /a/2 late", "put /a/4 late", "put /a/5 late")
	})
	if got.code != 0 || !strings.Contains(got.stdout, "kept           /a/2  (somebody created it meanwhile") ||
		!strings.HasSuffix(got.stdout, "2 created again, 0 changed back, 0 deleted, 0 left alone, 0 as they were, 6 newer kept; done for 2 keys in 1 transaction\n") {
		t.Errorf("unexpected result: %+v", got)
	}
	wantKeys(t, environ, "/a/", "/a/1 old /a/2 late /a/3 old /a/4 late /a/5 late /a/again new /a/changed new /a/new new")
	if got := run(t, environ, "rewind", "/a/", "--to=8", "--only-deleted", "--apply", "--force"); got.code != 2 {
		t.Errorf("with --force: got %+v, want a usage error", got)
	}
}

func TestLargeRewindHasASummary(t *testing.T) {
	s := &rewindServer{}
	add := func(format string, n int) {
		for i := range n {
			s.keys = append(s.keys, changedKey(fmt.Sprintf(format, i), 0))
		}
	}
	const maxListed, maxGroupRows = 200, 20
	add("/registry/pods/shop/%d", maxListed)
	add("/registry/example.com/widgets/shop/%d", 3)
	add("/registry/example.com/gadgets/%d", 2)
	add("/registry/namespaces/n%02d", maxGroupRows)
	add("/other/\x1b/%d", 1)
	s.keys[0].Then, s.keys[1].Now = nil, nil
	endpoint := s.serve(t)
	got := run(t, nil, "rewind", "/", "--to=309", endpoint)
	text := strings.Join(strings.Fields(got.stdout), " ")
	for _, want := range []string{
		"RESOURCE 1 198 1 0 pods 0 20 0 0 namespaces 0 3 0 0 example.com/widgets 0 2 0 0 example.com/gadgets CREATED",
		"NAMESPACE 1 201 1 0 shop 0 2 0 0 (none) 0 1 0 0 n00 ", "n17 0 2 0 0 (2 others) CREATED", "PREFIX 0 1 0 0 /other/ --list prints each of these 226 keys.",
	} {
		if got.code != 0 || !strings.Contains(text, want) || strings.Contains(text, "/registry/") {
			t.Errorf("want %q and no key in\n%s%s", want, got.stdout, got.stderr)
		}
	}
	for args, want := range map[string]int{"/ --list": 225, "/ --json": 225, "/registry --namespace n00": 1} {
		if got := run(t, nil, append(strings.Fields("rewind --to=309 "+args), endpoint)...); got.code != 0 || strings.Count(got.stdout, "/registry/")-strings.Count(got.stdout, "/registry/ as") != want {
			t.Errorf("%s: want %d keys of Kubernetes in\n%s%s", args, want, got.stdout, got.stderr)
		}
	}
}
