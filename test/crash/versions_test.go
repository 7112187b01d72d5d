//go:build released

package crash

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
)

var released = flag.String("released", "", "the binary of a released version, for TestVersions: make test-versions builds it")

// early reports whether the released version is one of the first two. They have no checksums, quotas, continuous backup or host.
// The tests expect all of that from every later version.
func early() bool {
	return strings.HasSuffix(*released, "20a2900") || strings.HasSuffix(*released, "26e47f8")
}

// releasedHas reports whether the released version has a command that the early versions lack. It fails the test unless the
// program's answer agrees with early.
func releasedHas(t *testing.T, command string) bool {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), *released, command, "--help").CombinedOutput()
	if has := err == nil && strings.Contains(string(out), "keelson "+command+" "); has == early() {
		t.Fatalf("%s has the command %s: %v, want %v: %v\n%s", *released, command, has, !has, err, out)
	}
	if early() {
		t.Logf("the released version has no command %s, so it leaves nothing of that kind to open", command)
	}
	return !early()
}

// TestVersions tests upgrade and downgrade. An older version and this version serve one store in turn.
// Each is killed or stopped under load.
func TestVersions(t *testing.T) {
	c := newCrasher(t, *seed, "--auto-compaction-mode=periodic", "--auto-compaction-retention=2s")
	binaries := []string{*released, c.srv.Binary}
	for c.round = 1; c.round <= *rounds; c.round++ {
		c.srv.switchTo(t, binaries[(c.round-1)%2])
		end := c.srv.Kill
		if c.round%3 == 0 {
			end = c.srv.terminate
		}
		if err := c.crash(t.Context(), end); err != nil {
			t.Fatalf("round %d, %s (-seed=%d): %v", c.round, c.srv.Binary, c.seed, err)
		}
	}
	if err := c.finish(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// TestVersionsFirstStartKilled kills the server during its first start after an upgrade.
// The test runs many rounds. Each round kills the server one millisecond later in its start than the previous round did.
func TestVersionsFirstStartKilled(t *testing.T) {
	s, original := newServer(t, t.TempDir()), t.TempDir()
	newer := s.Binary
	s.Binary = *released
	assert.OK(t, s.Start(t.Context()))
	addKeys(t, s, 0)
	assert.OK(t, s.Kill())
	assert.OK(t, os.CopyFS(original, os.DirFS(s.DataDir)))
	s.Binary = newer
	for moment := range time.Duration(50) {
		assert.OK(t, os.RemoveAll(s.DataDir))
		assert.OK(t, os.CopyFS(s.DataDir, os.DirFS(original)))
		assert.OK(t, s.Launch())
		<-time.After(moment * time.Millisecond)
		assert.OK(t, s.Kill())
		assert.OK(t, s.Start(t.Context()))
		addKeys(t, s, 1)
		assert.OK(t, s.Kill())
	}
}

// TestVersionsWithWALDir upgrades a single server that has a --wal-dir, downgrades it, and upgrades it again.
//
// In version 20a2900 a single server has no Raft log, so its --wal-dir stays empty. With that version each start gets a new, empty
// directory, except for the downgrade, where the older version starts without the flag.
func TestVersionsWithWALDir(t *testing.T) {
	s, walDir := newServer(t, t.TempDir()), t.TempDir()
	for round, binary := range []string{*released, s.Binary, s.Binary, *released, s.Binary} {
		s.switchTo(t, binary)
		s.Flags = []string{"--wal-dir=" + walDir}
		if strings.HasSuffix(*released, "20a2900") {
			walDir = t.TempDir()
			if round > 0 && binary == *released {
				s.Flags = nil
			}
		}
		assert.OK(t, s.Start(t.Context()))
		addKeys(t, s, round)
		assert.OK(t, s.Kill())
	}
}

// TestVersionsInCluster upgrades three members, downgrades them, and upgrades them again.
// It changes one member at a time, and kills all members before each change.
func TestVersionsInCluster(t *testing.T) {
	t.Parallel()
	members := newCluster(t)
	binaries := []string{members[0].Binary, *released}
	for _, s := range members {
		s.Binary = *released
	}
	for round := range 10 {
		for _, s := range members {
			assert.OK(t, s.Launch())
		}
		for i, s := range members {
			addKeys(t, s, 3*round+i)
		}
		for _, s := range members {
			assert.OK(t, s.Kill())
		}
		members[round%3].switchTo(t, binaries[round/3%2])
	}
}

// switchTo changes the program of a stopped server. If it goes back to the released version, it converts the store first.
// Only an early version needs that. The others have this version's schema, and must open the store as it is.
func (s *server) switchTo(t *testing.T, binary string) {
	t.Helper()
	if s.Process != nil && s.Binary != *released && binary == *released && early() {
		s.downgrade(t)
	}
	s.Binary = binary
}

// downgrade converts the store of a stopped server for the early versions.
func (s *server) downgrade(t *testing.T) {
	t.Helper()
	if out, err := s.tool(t, "downgrade").CombinedOutput(); err != nil {
		t.Fatalf("keelson downgrade: %v\n%s", err, out)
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

// addKeys checks that the server has exactly the keys that earlier calls of addKeys wrote. Then it adds more keys.
// The last argument is the number of earlier calls.
func addKeys(t *testing.T, s *server, calls int) {
	t.Helper()
	const each = 50
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	client, err := newClient(s.Endpoint)
	assert.OK(t, err)
	defer client.Close()
	key := func(i int) string { return fmt.Sprintf("k%06d", i) }
	resp, err := client.Get(ctx, "k", clientv3.WithPrefix())
	assert.OK(t, err)
	if len(resp.Kvs) != calls*each {
		t.Fatalf("%s has %d keys, want %d", s.Binary, len(resp.Kvs), calls*each)
	}
	for i, kv := range resp.Kvs {
		if string(kv.Key) != key(i) || string(kv.Value) != strings.Repeat(key(i), 400) || kv.ModRevision != int64(i+2) {
			t.Fatalf("%s has a wrong key at place %d: %s", s.Binary, i, kv.Key)
		}
	}
	for i := calls * each; i < (calls+1)*each; i++ {
		_, err := client.Put(ctx, key(i), strings.Repeat(key(i), 400))
		assert.OK(t, err)
	}
}
