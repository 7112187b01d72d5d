//go:build released

package crash

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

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

// spoil changes a byte of the value precious in a stopped server's database. It returns a function that undoes that.
func spoil(t *testing.T, s *server) (undo func()) {
	t.Helper()
	path := filepath.Join(s.DataDir, "member", "keelson.db")
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	if !bytes.Contains(data, []byte(precious)) {
		t.Fatalf("%s lacks the value", path)
	}
	assert.OK(t, os.WriteFile(path, bytes.ReplaceAll(data, []byte("replicas=1"), []byte("replicas=9")), 0o600))
	return func() { assert.OK(t, os.WriteFile(path, data, 0o600)) }
}

// awaitChecksums waits until all entries of a running server have checksums.
func awaitChecksums(t *testing.T, s *server) {
	t.Helper()
	await.Until(t, "the checksums", func() bool {
		resp, err := http.Get("http://" + s.Endpoint + "/metrics")
		assert.OK(t, err)
		defer resp.Body.Close()
		page, err := io.ReadAll(resp.Body)
		assert.OK(t, err)
		return bytes.Contains(page, []byte("\nkeelson_unchecked_position 0\n"))
	})
}

// oldStore returns a stopped server of the released version, whose store has holes, and the program of this version.
func oldStore(t *testing.T, keys int) (s *server, e expected, newer string) {
	t.Helper()
	s, e = newServer(t, t.TempDir()), expected{}
	newer, s.Binary = s.Binary, *released
	assert.OK(t, s.Start(t.Context()))
	e.write(t, s, keys, "first")
	revision := e.write(t, s, keys/2, "second")
	ctx, client := connect(t, s)
	_, err := client.Compact(ctx, revision, clientv3.WithCompactPhysical())
	assert.OK(t, err)
	assert.OK(t, s.terminate())
	if out, err := s.tool(t, "check").CombinedOutput(); err != nil || !bytes.Contains(out, []byte("(scrubbed up to ")) || bytes.Contains(out, []byte("(scrubbed up to 0)")) {
		t.Fatalf("the old store has no holes: %v\n%s", err, out)
	}
	const userVersionAt, checkedSchema = 60, 3 // the offset is that in SQLite's header
	data, err := os.ReadFile(filepath.Join(s.DataDir, "member", "keelson.db"))
	assert.OK(t, err)
	if schema := binary.BigEndian.Uint32(data[userVersionAt:]); (schema < checkedSchema) != early() {
		t.Fatalf("the old store has schema %d, and its version counts as early: %v", schema, early())
	}
	return s, e, newer
}

// TestVersionsChecksums takes an old store forward, back and forward again. It kills the server while that adds the checksums.
// If the released version has checksums itself, it must notice a changed byte too.
func TestVersionsChecksums(t *testing.T) {
	s, e, newer := oldStore(t, 2500)
	for trip := range 2 {
		s.switchTo(t, newer)
		for round := range 3 {
			assert.OK(t, s.Start(t.Context()))
			e.write(t, s, 10, fmt.Sprint("new", trip, round))
			assert.OK(t, s.Kill())
		}
		e.serve(t, s)
		awaitChecksums(t, s)
		assert.OK(t, s.terminate())

		undo := spoil(t, s)
		for _, name := range []string{"check", "downgrade"} {
			if out, err := s.tool(t, name).CombinedOutput(); err == nil || !strings.Contains(string(out), `"/precious"`) {
				t.Fatalf("keelson %s on a changed byte: %v\n%s", name, err, out)
			}
		}
		if !early() {
			wantText(t, output(t, *released, "check", "--data-dir="+s.DataDir), `"/precious"`)
		}
		undo()

		e.serve(t, s)
		e.write(t, s, 20, fmt.Sprint("only in the Raft log", trip))
		if out, err := s.tool(t, "downgrade").CombinedOutput(); err == nil {
			t.Fatalf("keelson downgrade accepts a running server:\n%s", out)
		}
		assert.OK(t, s.Kill())
		s.switchTo(t, *released)
		e.serve(t, s)
		e.write(t, s, 30, fmt.Sprint("old", trip))
		assert.OK(t, s.Kill())
	}
	s.switchTo(t, newer)
	e.serve(t, s)
}

// TestVersionsDowngradeKilled kills keelson downgrade at moments that are spread over its run. Afterwards this version must start, and
// so must the released one after a second run. Only an early version needs that run.
func TestVersionsDowngradeKilled(t *testing.T) {
	s, e, newer := oldStore(t, 800)
	s.switchTo(t, newer)
	e.serve(t, s)
	awaitChecksums(t, s)
	assert.OK(t, s.terminate())
	e.serve(t, s)
	e.write(t, s, 10, "only in the Raft log")
	assert.OK(t, s.Kill())
	original := t.TempDir()
	assert.OK(t, os.CopyFS(original, os.DirFS(s.DataDir)))
	began := time.Now()
	s.downgrade(t)
	whole := time.Since(began)
	const rounds = 8
	for round := range time.Duration(rounds) {
		assert.OK(t, os.RemoveAll(s.DataDir))
		assert.OK(t, os.CopyFS(s.DataDir, os.DirFS(original)))
		s.Binary = newer
		cmd := s.tool(t, "downgrade")
		assert.OK(t, cmd.Start())
		timer := time.AfterFunc(whole*(round+2)/rounds, func() { _ = cmd.Process.Kill() })
		_ = cmd.Wait() // it may have ended before the kill
		timer.Stop()
		if round%2 == 1 {
			s.switchTo(t, *released)
		}
		e.serve(t, s)
		assert.OK(t, s.Kill())
	}
}
