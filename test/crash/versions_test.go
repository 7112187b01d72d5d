//go:build released

package crash

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// The tests named TestVersions run members of the previous release beside members of this version, as a rolling upgrade does.
// Package shared checks the history of such an upgrade, and package test/releases opens the data of all releases.

var released = flag.String("released", "", "the binary of the previous release: make test-versions builds it")

// expected holds the keys and values that a store must have. All keys begin with a slash.
type expected map[string]string

// precious is a value that spoil changes.
const precious = "replicas=1, and nothing else"

// connect returns a client, and a context that limits its requests.
func connect(t *testing.T, s *server) (context.Context, *clientv3.Client) {
	t.Helper()
	client, err := newClient(s.Endpoint)
	assert.OK(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	t.Cleanup(func() {
		cancel()
		client.Close()
	})
	return ctx, client
}

// write sets the keys /0 to /count-1 to values of 2 kB that contain the label, and returns the revision. It also sets /precious, once.
func (e expected) write(t *testing.T, s *server, count int, label string) (revision int64) {
	t.Helper()
	ctx, client := connect(t, s)
	var ops []clientv3.Op
	put := func(key, value string) { e[key], ops = value, append(ops, clientv3.OpPut(key, value)) }
	if e["/precious"] == "" {
		put("/precious", precious)
	}
	for i := range count {
		if put(fmt.Sprint("/", i), fmt.Sprintf("%-2000s", fmt.Sprint(label, i))); len(ops) == 100 || i == count-1 {
			resp, err := client.Txn(ctx).Then(ops...).Commit()
			assert.OK(t, err)
			revision, ops = resp.Header.Revision, nil
		}
	}
	return revision
}

// compare returns an error unless the server has exactly the expected keys.
func (e expected) compare(ctx context.Context, client *clientv3.Client, opts ...clientv3.OpOption) error {
	resp, err := client.Get(ctx, "/", append(opts, clientv3.WithPrefix())...)
	if err != nil {
		return err
	}
	for _, kv := range resp.Kvs {
		if want := e[string(kv.Key)]; string(kv.Value) != want {
			return fmt.Errorf("%s is %.40q, want %.40q", kv.Key, kv.Value, want)
		}
	}
	if len(resp.Kvs) != len(e) {
		return fmt.Errorf("there are %d keys, want %d", len(resp.Kvs), len(e))
	}
	return nil
}

// serve starts the server and compares its keys.
func (e expected) serve(t *testing.T, s *server) {
	t.Helper()
	assert.OK(t, s.Start(t.Context()))
	assert.OK(t, e.compare(connect(t, s)))
}

// spoil changes a byte of the value precious in a stopped server's database.
func spoil(t *testing.T, s *server) {
	t.Helper()
	path := filepath.Join(s.DataDir, "member", "keelson.db")
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	if !bytes.Contains(data, []byte(precious)) {
		t.Fatalf("%s lacks the value", path)
	}
	assert.OK(t, os.WriteFile(path, bytes.ReplaceAll(data, []byte("replicas=1"), []byte("replicas=9")), 0o600))
}

func output(t *testing.T, program string, args ...string) string {
	out, _ := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	return string(out)
}

func wantText(t *testing.T, got, want string) {
	t.Helper()
	if !strings.Contains(got, want) {
		t.Fatalf("got %q, want %q", got, want)
	}
}

// tool returns a subcommand of the server's program, for its directories.
func (s *server) tool(t *testing.T, name string) *exec.Cmd {
	args := []string{name, "--data-dir=" + s.DataDir}
	for _, flag := range s.Flags {
		if strings.HasPrefix(flag, "--wal-dir=") {
			args = append(args, flag)
		}
	}
	return exec.CommandContext(t.Context(), s.Binary, args...)
}
