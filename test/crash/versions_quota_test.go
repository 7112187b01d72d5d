//go:build released

package crash

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// quota runs keelson quota against a server, and returns the output.
func (s *server) quota(t *testing.T, program, args string) string {
	return output(t, program, strings.Fields("quota "+args+" --endpoints="+s.Endpoint)...)
}

// output runs a program that may fail, and returns what it prints.
func output(t *testing.T, program string, args ...string) string {
	out, _ := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	return string(out)
}

// quotas returns a line for each of a server's quotas, with its limits and its use.
func (s *server) quotas(t *testing.T) (lines []string) {
	t.Helper()
	var list struct {
		Quotas []struct {
			Prefix      string
			Each        bool
			Bytes, Keys int64
			WriteRate   int64 `json:"write_rate"`
			Use         []struct {
				Prefix      string
				Bytes, Keys int64
			}
		}
	}
	out := s.quota(t, s.Binary, "list --json")
	if err := json.Unmarshal([]byte(out), &list); err != nil {
		t.Fatalf("keelson quota list: %v\n%s", err, out)
	}
	for _, q := range list.Quotas {
		lines = append(lines, fmt.Sprintf("%s each=%v bytes=%d keys=%d rate=%d use=%v", q.Prefix, q.Each, q.Bytes, q.Keys, q.WriteRate, q.Use))
	}
	return lines
}

// wantPut puts a value of the given size, and checks the code of the answer.
func wantPut(t *testing.T, s *server, key string, size int, want codes.Code) {
	t.Helper()
	ctx, client := connect(t, s)
	if _, err := client.Put(ctx, key, strings.Repeat("x", size)); status.Code(err) != want {
		t.Fatalf("%s answers a put of %d bytes at %s with %v, want %v", s.Binary, size, key, err, want)
	}
}

func wantText(t *testing.T, got, want string) {
	t.Helper()
	if !strings.Contains(got, want) {
		t.Fatalf("got %q, want %q", got, want)
	}
}

// TestVersionsQuotasStay sets quotas with the released version. This version must list and enforce them. After a kill it finds them in
// the Raft log, and after a stop in the database.
func TestVersionsQuotasStay(t *testing.T) {
	t.Parallel()
	if !releasedHas(t, "quota") {
		return
	}
	for name, end := range map[string]func(*server) error{"killed": (*server).Kill, "stopped": (*server).terminate} {
		t.Run(name, func(t *testing.T) {
			s := newServer(t, t.TempDir())
			newer := s.Binary
			s.Binary = *released
			assert.OK(t, s.Start(t.Context()))
			for _, args := range []string{
				"keys/ --keys 9", "keys/ --keys 2", "bytes/ --bytes 1000", "each/ --each --keys 1", "rate/ --write-rate 1MB/s", "gone/ --keys 1",
			} {
				wantText(t, s.quota(t, *released, "set "+args), "the quota of")
			}
			wantText(t, s.quota(t, *released, "remove gone/"), "removed")
			for _, key := range []string{"keys/a", "bytes/a", "each/red/a", "gone/a"} {
				wantPut(t, s, key, 500, codes.OK)
			}
			assert.OK(t, end(s))

			s.switchTo(t, newer)
			assert.OK(t, s.Start(t.Context()))
			wantLines(t, "the quotas", s.quotas(t), []string{
				"bytes/ each=false bytes=1000 keys=0 rate=0 use=[{bytes/ 507 1}]",
				"each/ each=true bytes=0 keys=1 rate=0 use=[{each/red/ 510 1}]",
				"keys/ each=false bytes=0 keys=2 rate=0 use=[{keys/ 506 1}]",
				"rate/ each=false bytes=0 keys=0 rate=1000000 use=[{rate/ 0 0}]",
			})
			wantPut(t, s, "keys/b", 1, codes.OK)
			wantPut(t, s, "keys/c", 1, codes.ResourceExhausted)
			wantPut(t, s, "bytes/b", 487, codes.ResourceExhausted)
			wantPut(t, s, "bytes/b", 486, codes.OK)
			wantPut(t, s, "each/red/b", 1, codes.ResourceExhausted)
			wantPut(t, s, "each/blue/a", 1, codes.OK)
			wantPut(t, s, "gone/b", 1, codes.OK)
			wantText(t, s.quota(t, newer, "remove keys/"), "removed")
			wantPut(t, s, "keys/c", 1, codes.OK)

			// The schemas are equal, so the way back keeps the quotas too.
			want := s.quotas(t)
			assert.OK(t, end(s))
			s.switchTo(t, *released)
			assert.OK(t, s.Start(t.Context()))
			wantLines(t, "the quotas after the way back", s.quotas(t), want)
			wantPut(t, s, "each/blue/b", 1, codes.ResourceExhausted)
		})
	}
}

// TestVersionsQuotas takes a store with quotas back. After a kill, the quotas are only in the Raft log.
func TestVersionsQuotas(t *testing.T) {
	s, e := newServer(t, t.TempDir()), expected{}
	newer := s.Binary
	for trip, end := range []func() error{s.Kill, s.terminate, s.Kill} {
		s.switchTo(t, newer)
		e.serve(t, s)
		wantText(t, s.quota(t, newer, "list"), "no quotas")
		e.write(t, s, 10, fmt.Sprint("new", trip))
		wantText(t, s.quota(t, newer, "set / --keys 1"), "set the quota")
		if trip == 2 {
			wantText(t, s.quota(t, newer, "remove /"), "removed")
		}
		assert.OK(t, end())
		out, err := s.tool(t, "downgrade").CombinedOutput()
		if err != nil || strings.Contains(string(out), "drops 1 quota") == (trip == 2) {
			t.Fatalf("keelson downgrade: %v\n%s", err, out)
		}
		s.Binary = *released
		e.serve(t, s)
		e.write(t, s, 20+trip, "old")
		assert.OK(t, s.terminate())
		assert.OK(t, checkStore(t.Context(), s))
	}
}

// TestVersionsQuotasInCluster sets the first quota during an upgrade, lets an old member join, and takes the cluster back.
// An early version holds the quota up, and cannot follow the log afterwards. A later one enforces the quota throughout.
func TestVersionsQuotasInCluster(t *testing.T) {
	t.Parallel()
	members := newCluster(t, "--strict-reconfig-check=false")
	first, last, newer := members[0], members[2], members[0].Binary
	last.Binary = *released
	for _, s := range members {
		assert.OK(t, s.Launch())
	}
	for _, s := range members {
		awaitLine(t, s, launch.ReadyLine)
	}
	e := expected{}
	e.write(t, first, 10, "mixed")
	const set = "set /limited/ --keys 1"
	if early() {
		await.Until(t, "the refusal", func() bool {
			out := first.quota(t, newer, set)
			if strings.HasPrefix(out, "set the quota") {
				t.Fatal("the quota was set beside an old member")
			}
			return strings.Contains(out, "older version")
		})
		assert.OK(t, last.terminate())
		last.switchTo(t, newer)
		e.serve(t, last)
	}
	await.Until(t, "the quota", func() bool { return strings.HasPrefix(first.quota(t, newer, set), "set the quota") })

	j := join(t, first, "old", *released)
	if early() {
		awaitLine(t, j.server, "unknown kind 16")
	} else {
		e.awaitCopy(t, j.server)
	}
	j.remove(t, first, 3)

	for _, s := range members {
		assert.OK(t, e.compare(connect(t, s)))
		assert.OK(t, s.terminate())
		s.switchTo(t, *released)
		e.serve(t, s)
		await.Until(t, "a write", func() bool {
			ctx, client := connect(t, s)
			_, err := client.Put(ctx, "probe", "")
			return err == nil
		})
	}
	e.write(t, last, 20, "old")
	assert.OK(t, e.compare(connect(t, first)))
	beyond := codes.ResourceExhausted
	if early() {
		beyond = codes.OK // the downgrade has dropped the quota
	}
	wantPut(t, last, "/limited/a", 1, codes.OK)
	wantPut(t, last, "/limited/b", 1, beyond)
}

// TestVersionsExactQuota checks that a version without quotas for exact keys never takes such a key for a prefix.
// With a later version, it checks that such a quota outlasts the upgrade.
func TestVersionsExactQuota(t *testing.T) {
	t.Parallel()
	if !releasedHas(t, "quota") {
		return
	}
	const set, unreadable = "set /app --exact --bytes 10", "malformed log entry: quota"
	first := newServer(t, t.TempDir(), "--strict-reconfig-check=false")
	newer, e := first.Binary, expected{}
	first.Binary = *released
	e.serve(t, first)
	e.write(t, first, 3, "old")
	if !strings.HasSuffix(*released, "f08451f0") {
		wantText(t, first.quota(t, *released, set), "set the quota")
		assert.OK(t, first.terminate())
		first.switchTo(t, newer)
		e.serve(t, first)
		wantPut(t, first, "/app", 100, codes.ResourceExhausted)
		wantPut(t, first, "/app-dashboards", 100, codes.OK)
		return
	}
	wantText(t, first.quota(t, newer, "set /app --keys 9"), "set the quota")
	refused := func(members ...*server) {
		for _, s := range members {
			await.Until(t, "the refusal", func() bool {
				out := s.quota(t, newer, set) + s.quota(t, newer, "remove /app --exact")
				if strings.Contains(out, "the quota of") {
					t.Fatalf("beside an old member: %s", out)
				}
				return strings.Contains(out, "older version")
			})
		}
	}
	j := join(t, first, "new", newer)
	e.awaitCopy(t, j.server)
	j.promote(t, first, 2)
	refused(first, j.server)
	j.remove(t, first, 1)

	assert.OK(t, first.terminate())
	first.switchTo(t, newer)
	e.serve(t, first)
	j = join(t, first, "old", *released)
	e.awaitCopy(t, j.server)
	j.promote(t, first, 2)
	refused(first, j.server)
	j.remove(t, first, 1)

	wantText(t, first.quota(t, newer, set), "set the quota")
	wantText(t, first.quota(t, *released, "list"), "/app --exact")
	wantPut(t, first, "/app", 100, codes.ResourceExhausted)
	j = join(t, first, "late", *released)
	awaitLine(t, j.server, unreadable)
	j.remove(t, first, 1)
	assert.OK(t, first.terminate())
	first.Binary = *released
	assert.OK(t, first.Launch())
	awaitLine(t, first, unreadable)
	_ = first.Kill() // it may have exited

	first.Binary = newer
	first.downgrade(t)
	first.Binary = *released
	e.serve(t, first)
	wantPut(t, first, "/app-dashboards", 100, codes.OK)
}
