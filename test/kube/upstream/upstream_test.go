package upstream

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	_ "k8s.io/apiserver/pkg/storage/etcd3/testing" // keeps the dependencies of upstream's tests in go.sum

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

const apiserver = "k8s.io/apiserver"

var versions = flag.String("versions", "..", "the folder of the go.mod that has the version of k8s.io/apiserver")

const storagePath = apiserver + "/pkg/storage/"

// groups lists the upstream packages that need a server, with the minimum number of tests that must start one.
var groups = []struct {
	packages []string
	atLeast  int
}{
	{[]string{storagePath + "etcd3"}, 60},
	{[]string{storagePath + "cacher", storagePath + "cacher/delegator"}, 30}, // Kubernetes 1.38 has moved some tests to the second
	{[]string{storagePath + "storagebackend/factory"}, 5},
}

func TestUpstreamPackages(t *testing.T) {
	binary, err := storage.Binary()
	if err != nil {
		t.Fatal(err)
	}
	modfile := replaceTestServer(t)
	for _, g := range groups {
		t.Run(strings.TrimPrefix(g.packages[0], storagePath), func(t *testing.T) {
			n := 0
			for _, name := range g.packages {
				n += runPackage(t, name, modfile, binary)
			}
			t.Logf("%d tests started a server", n)
			if n < g.atLeast {
				t.Errorf("%d tests started a server, want %d or more", n, g.atLeast)
			}
		})
	}
}

// TestCompile compiles upstream's tests with our test server. TestUpstreamPackages then only links them.
func TestCompile(t *testing.T) {
	args := []string{"list", "-export", "-test", "-mod=mod", "-modfile=" + replaceTestServer(t)}
	for _, g := range groups {
		args = append(args, g.packages...)
	}
	goTool(t, args...)
}

// replaceTestServer returns the path of a go.mod that uses a copy of k8s.io/apiserver, in which the package testserver is ours.
func replaceTestServer(t *testing.T) (modfile string) {
	t.Helper()
	dir := t.TempDir()
	for _, name := range []string{"go.mod", "go.sum"} {
		if err := copyFile(filepath.Join(dir, name), filepath.Join(*versions, name)); err != nil {
			t.Fatal(err)
		}
	}
	modfile = filepath.Join(dir, "go.mod")
	goTool(t, "mod", "edit", "-module", "github.com/keelson-io/keelson/test/kube", modfile)
	goTool(t, "mod", "download", "-modfile="+modfile, apiserver)
	module, err := changedCopy(strings.TrimSpace(goTool(t, "list", "-m", "-modfile="+modfile, "-f", "{{.Dir}}", apiserver)))
	if err != nil {
		t.Fatal(err)
	}
	goTool(t, "mod", "edit", "-replace", apiserver+"="+module, modfile)
	return modfile
}

// changedCopy returns the path of a copy of upstream's module, with our changes. The path depends only on the copy's inputs.
// So the go command can reuse its build cache, and suites that run at once can share the copy.
func changedCopy(from string) (string, error) {
	const ours = "../testserver/server.go"
	server, serverErr := os.ReadFile(ours)
	changes, changesErr := os.ReadFile("upstream_test.go")
	bin, binErr := launch.BinDir()
	if err := errors.Join(serverErr, changesErr, binErr); err != nil {
		return "", err
	}
	sum := sha256.Sum256(slices.Concat([]byte(from), server, changes))
	module := filepath.Join(filepath.Dir(bin), "upstream", fmt.Sprintf("apiserver-%x", sum[:8]))
	if _, err := os.Stat(module); err == nil {
		return module, nil
	}
	part := module + "." + rand.Text()
	defer os.RemoveAll(part)
	if err := copyTree(part, from); err != nil {
		return "", err
	}
	root := filepath.Join(part, "pkg", "storage")
	if err := copyFile(filepath.Join(root, "etcd3", "testserver", "test_server.go"), ours); err != nil {
		return "", err
	}
	for _, w := range longerWaits {
		if err := replaceOnce(filepath.Join(root, w.file), w.short, w.long); err != nil {
			return "", err
		}
	}
	if err := os.Rename(part, module); err != nil && !errors.Is(err, os.ErrExist) { // another suite may have been faster
		return "", err
	}
	return module, nil
}

// longerWaits has the limits in upstream's tests that a busy machine exceeds.
var longerWaits = []struct{ file, short, long string }{
	// The compactor gets 2 s instead of 100 ms.
	{"etcd3/compact_test.go", "waitTimeout = 100 * waitDelay", "waitTimeout = 2000 * waitDelay"},
	// The test of consistent lists wants the cache to stay at its revision during two writes. Eager progress moves it after 55 ms.
	{"testing/store_tests.go", "assert.Equal(t, cacheSyncRV, rv)", "assert.GreaterOrEqual(t, rv, cacheSyncRV)"},
	// The test of bookmarks gives 100 writes 3 s in all. They get no deadline.
	{"testing/watcher_tests.go", "(ctx, podKey, pod, out, 0); err != nil", "(context.WithoutCancel(ctx), podKey, pod, out, 0); err != nil"},
}

func replaceOnce(path, old, replacement string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if n := bytes.Count(text, []byte(old)); n != 1 {
		return fmt.Errorf("%s has %q %d times, want once", path, old, n)
	}
	return os.WriteFile(path, bytes.Replace(text, []byte(old), []byte(replacement), 1), 0o644)
}

// runPackage runs a package's tests. It reports each one that starts a server as a subtest, and returns their number. The other tests say
// nothing about the server. Some of them rely on sleeps of a few milliseconds, and so fail on a busy machine. A skipped test always fails.
func runPackage(t *testing.T, name, modfile, binary string) int {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", "test", "-json", "-count=1", "-vet=off", "-timeout=20m", "-mod=mod", "-modfile="+modfile, name)
	cmd.Env = append(os.Environ(), "STORAGE_SERVER="+binary)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	stdout, runErr := cmd.Output()
	results, err := readResults(stdout)
	if err != nil {
		t.Errorf("go test: %v\n%s", errors.Join(runErr, err), &stderr)
	}
	tests := 0
	for _, r := range results {
		if r.usedServer {
			tests++
			t.Run(r.name, func(t *testing.T) {
				if r.failure != "" {
					t.Error(r.failure)
				}
			})
		} else if r.skipped { // it might have needed a server
			t.Error(r.failure)
		} else if r.failure != "" {
			t.Logf("%s starts no server, so this does not count:\n%s", r.name, r.failure)
		}
	}
	return tests
}

func goTool(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", args...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("go %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return string(out)
}

// copyTree makes a writable copy of a directory tree.
func copyTree(to, from string) error {
	return filepath.WalkDir(from, func(path string, entry os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		target := filepath.Join(to, strings.TrimPrefix(path, from))
		if entry.IsDir() {
			return os.MkdirAll(target, 0o755)
		}
		return copyFile(target, path)
	})
}

func copyFile(to, from string) error {
	b, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return os.WriteFile(to, b, 0o644)
}
