package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
)

// TestSameFlagsEverywhere checks that the spellings in each group give the same output.
func TestSameFlagsEverywhere(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	for _, key := range []string{"namespaces/shop", "pods/shop/a", "pods/bank/a", "pods/shop/b", "pods/bank/shop"} {
		run(t, environ, "put", "/registry/"+key, "v")
	}
	run(t, environ, "put", "other", "v")
	dir, file := store(t, put("a", 2)), snapshotFile(t, 3, plain())
	for _, group := range [][]string{
		{"history /registry/pods/", "history --prefix /registry/pods/", "history --prefix=/registry/pods/", "history /registry/pods/ --prefix"},
		{"size /registry/", "size --prefix /registry/", "size --prefix=/registry/"},
		{"rewind --prefix /registry/pods/ --to 3", "rewind /registry/pods/ --to 3", "rewind --to 3 /registry/pods/ --prefix"},
		{"get /registry/ --prefix", "get --prefix=/registry/", "get /registry/ --prefix=true"},
		{"rewind --namespace shop --to 1", "rewind -n shop /registry/ --to 1"},
		{"history /registry/ --exclude /registry/pods/bank/", "history --namespace shop", "history -n shop /registry"},
		{"history /registry/ --exclude /registry/pods/bank/ --limit 2", "history -n shop --limit 2"},
		{"history /registry/ --exclude /registry/pods/bank/ --limit 2 --newest-first", "history -n shop --limit 2 --newest-first"},
		{"history /registry/ --exclude /registry/pods/bank/ --limit 1 --since 3", "history -n shop --limit 1 --since 3"},
		{"history /registry/ --exclude /registry/pods/bank/ --limit 2 --diff", "history -n shop --limit 2 --diff"},
		{"size /registry/pods/bank/ --keys", "size -n bank --keys"},
	} {
		want := run(t, environ, strings.Fields(group[0])...)
		for _, args := range group[1:] {
			if got := run(t, environ, strings.Fields(args)...); got != want || got.code != 0 || got.stdout == "" {
				t.Errorf("%s: got %+v, want %+v", args, got, want)
			}
		}
	}
	for _, args := range []string{
		"history other", "rewind other --to 1", "size other", "get other", "del none", "check --data-dir " + dir, "snapshot status " + file,
		"migrate --check --from " + dir + " --to " + dir,
	} {
		a, b := run(t, environ, strings.Fields(args+" --json")...), run(t, environ, strings.Fields(args+" -w json")...)
		if first, _, _ := strings.Cut(a.stdout, "\n"); a != b || a.code != 0 || !strings.HasPrefix(first, "{") || !json.Valid([]byte(first)) {
			t.Errorf("%s: got %+v with --json and %+v with -w json", args, a, b)
		}
	}
	for _, args := range []string{
		"del --prefix=", "del a --prefix=b", "history a --prefix=b", "rewind a --prefix=b --to 1", "rewind --prefix --to 1", "size --namespace=",
		"history -n shop --exact", "check -w yaml",
	} {
		if got := run(t, environ, strings.Fields(args)...); got.code != 2 {
			t.Errorf("%s: got %+v, want a usage error", args, got)
		}
	}
}

func TestDidYouMean(t *testing.T) {
	for args, meant := range map[string]string{
		"hsitory /a": "'keelson history'?", "snap": "'keelson snapshot'?", "save f": "'keelson snapshot save'?", "help rewnd": "'keelson rewind'?",
		"snapshot safe f": "'keelson snapshot save'?", "backup lst": "'keelson backup list'?", "--endpoints=x get a": "'keelson get'? Its flags come after it.",
		"get a --endpoint=x": "--endpoints?", "--datadir=d": "--data-dir?", "xyzzy": "", "get a b": "",
		"status --locl": "--local?", "member evict c --force": "--yes?", "init --backup=x": "--backup-to or", "--quota=1": "--quota-backend-bytes",
		"restore --backup-dir=d": "--from?", "backup list --backup-to=d": "--from?", "at --snapshot=f": "--from?", "backup --backup-s3-bucket=b": "--backup-to?",
		"kine relase": "'keelson kine release'?", "kine dorp --yes": "'keelson kine drop'?", "kine --endpont=x": "--endpoint?", "kine --log-format=x": "",
	} {
		got := run(t, nil, strings.Fields(args)...)
		if got.code == 0 || strings.Contains(got.stderr, "Did you mean "+meant) != (meant != "") {
			t.Errorf("%s: got %+v, want the suggestion %q", args, got, meant)
		}
	}
}

func TestCompletion(t *testing.T) {
	for _, shell := range []string{"bash", "zsh", "fish"} {
		if got := run(t, nil, "completion", shell); got.code != 0 || !strings.Contains(got.stdout, "--bump-revision") {
			t.Fatalf("%s: got %+v, want a script", shell, got)
		}
	}
	script := run(t, nil, "completion", "bash").stdout
	for words, want := range map[string]string{
		"hi": "history", "snapshot ''": "save status restore", "backup l": "list", "kine rel": "release", "help rew": "rewind", "completion z": "zsh",
		"--name a --history-r": "--history-retention", "snapshot restore f --bu": "--bump-revision", "get a --key": "--keys-only --key",
		"kine --endp": "--endpoint", "history --wr": "--write-out", "snapshot save ''": "",
	} {
		call := fmt.Sprintf("COMP_WORDS=(keelson %s); COMP_CWORD=%d; _keelson; echo \"${COMPREPLY[*]}\"", words, len(strings.Fields(words)))
		if out, err := exec.CommandContext(t.Context(), "bash", "-c", script+call).CombinedOutput(); err != nil || strings.TrimSpace(string(out)) != want {
			t.Errorf("keelson %s: got %q and error %v, want %q", words, out, err, want)
		}
	}
}

// TestWatchJSON checks etcdctl's field names, which differ from those of the gRPC message.
func TestWatchJSON(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	run(t, environ, "put", "a", "b")
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	out := &stopAt{text: "\n", stop: stop}
	p := command.Program{Args: []string{"watch", "a", "--rev=2", "--json"}, Environ: environ, Stdout: struct{ io.Writer }{out}, Stderr: io.Discard}
	if code := Run(ctx, &p); code != 0 || !strings.Contains(out.String(), `"Events":[{"kv":{"key":"YQ==",`) {
		t.Errorf("got exit code %d and %s", code, out)
	}
}

// TestTimeWithoutQuotes checks that the second word of a time does not become the prefix.
func TestTimeWithoutQuotes(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	for _, args := range []string{
		"history -n shop --since 2h ago", "history --until 2026-01-02T03:04 UTC", "rewind -n shop --to 2026-01-02 03:04 --apply", "rewind --to 1m ago",
		"rewind -n shop --to 2 hours", "rewind --to=2 d --apply", "history --since 1h 30m", "history -n shop --until 00:00 AM", "rewind --to 2026-01-02 8am",
		"history --since 2026-01-02T03:04 CET", "history --since 2026-01-02T03:04 +01:00", "rewind --to 2026-01-02T03:04 Europe/Berlin",
	} {
		if got := run(t, environ, strings.Fields(args)...); got.code == 0 || !strings.Contains(got.stderr, "put the whole time in quotes") {
			t.Errorf("%s: got %+v, want a refusal", args, got)
		}
	}
	for _, args := range []string{"history h --since 1", "history --since 1 --prefix=h", "history --limit 1 h", "history --since 1 shop", "history --since 00:00 shop", "history --since 00:00 /shop"} {
		if got := run(t, environ, strings.Fields(args)...); got.code != 0 {
			t.Errorf("%s: got %+v, want the word to be the prefix", args, got)
		}
	}
}
