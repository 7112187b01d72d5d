//go:build peers

package config

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// etcd returns the path of the etcd binary built by "make peers".
func etcd(t *testing.T) string {
	path, err := filepath.Abs("../../.build/bin/etcd")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v (make peers builds it)", err)
	}
	return path
}

// run runs etcd in a temporary directory for at most 10 s, and returns the exit code and the output.
func run(t *testing.T, args ...string) (int, string) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	cmd := exec.CommandContext(ctx, etcd(t), args...)
	cmd.Dir = t.TempDir()
	output, err := cmd.CombinedOutput()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	return cmd.ProcessState.ExitCode(), string(output)
}

// TestAnswersMatchEtcd checks that a real etcd rejects each command line in answers() with the expected exit code and message.
func TestAnswersMatchEtcd(t *testing.T) {
	for _, a := range answers() {
		t.Run(a.args, func(t *testing.T) {
			args := strings.Fields(a.args)
			exit, output := run(t, args...)
			if exit != a.exit {
				t.Errorf("exit code: got %d, want %d", exit, a.exit)
			}
			for line := range strings.SplitSeq(output, "\n") {
				var entry struct{ Error string }
				if line == a.says || json.Unmarshal([]byte(line), &entry) == nil && entry.Error == a.says {
					return
				}
			}
			t.Errorf("etcd does not say %q but:\n%s", a.says, output)
		})
	}
}

// TestEtcdTakesLevels checks that etcd accepts each log level. Each command line has an invalid URL, so etcd exits with code 1.
// etcd parses the level before the URL, and panics if the level is unknown. So exit code 1 shows that the level was accepted.
func TestEtcdTakesLevels(t *testing.T) {
	for word := range levels() {
		for _, w := range []string{word, strings.ToUpper(word)} {
			if exit, output := run(t, "--log-level="+w, "--listen-peer-urls=http://foo:1"); exit != 1 {
				t.Errorf("level %q: exit code %d, want 1\n%s", w, exit, output)
			}
		}
	}
	if exit, _ := run(t, "--log-level=trace", "--listen-peer-urls=http://foo:1"); exit == 1 {
		t.Error("etcd accepted an unknown level")
	}
}

// TestEveryFlagOfEtcd checks that Keelson defines every flag that "etcd --help" lists.
func TestEveryFlagOfEtcd(t *testing.T) {
	_, help := run(t, "--help")
	o := Default()
	f := newFlags(&o)
	found := regexp.MustCompile(`(?m)^  --([a-z0-9-]+)`).FindAllStringSubmatch(help, -1)
	if len(found) < 100 {
		t.Fatalf("only %d flags in etcd's help", len(found))
	}
	for _, m := range found {
		if f.Lookup(m[1]) == nil {
			t.Errorf("no flag --%s", m[1])
		}
	}
}
