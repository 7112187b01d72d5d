//go:build released

package crash

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// moment is what a server showed at a revision.
type moment struct {
	label    string
	revision int64
	content  []string
}

// advance changes a server's store and its quotas, and returns the resulting moment.
func advance(t *testing.T, s *server, label string) moment {
	t.Helper()
	ctx, client := connect(t, s)
	_, err := client.Put(ctx, "/label", "") // separates the quota from the previous moment
	assert.OK(t, err)
	wantText(t, s.quota(t, s.Binary, "set /brief/"+label+" --keys 5"), "set the quota")
	revision := vary(ctx, t, client, label)
	return moment{label, revision, append(content(ctx, t, client), s.quotas(t)...)}
}

// check compares a running server with the moment.
func (m moment) check(t *testing.T, s *server) {
	t.Helper()
	ctx, client := connect(t, s)
	wantLines(t, fmt.Sprintf("the moment %s at revision %d", m.label, m.revision), append(content(ctx, t, client), s.quotas(t)...), m.content)
}

// backup is a continuous backup in a directory, as this version reads it.
type backup struct {
	program, dir string
	// identity has the flag for the secret key, if the backup is encrypted.
	identity []string
}

// run runs a command on the backup, and returns its standard output.
func (b backup) run(t *testing.T, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), b.program, append(args, "--from="+b.dir)...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("keelson %v: %v\n%s%s", args, err, out, &stderr)
	}
	return string(out)
}

// list returns a line for each timeline, with its reason and the revisions of its spans.
func (b backup) list(t *testing.T) (lines []string) {
	t.Helper()
	for line := range strings.Lines(b.run(t, "backup", "list", "--json")) {
		var timeline struct {
			Reason            string
			Broken, Contested bool
			Spans             []struct{ First, Last struct{ Revision int64 } }
		}
		assert.OK(t, json.Unmarshal([]byte(line), &timeline))
		if timeline.Broken || timeline.Contested {
			t.Fatalf("a timeline is broken or contested: %s", line)
		}
		text := timeline.Reason
		for _, s := range timeline.Spans {
			text += fmt.Sprintf(" %d-%d", s.First.Revision, s.Last.Revision)
		}
		lines = append(lines, text)
	}
	return lines
}

// awaitList waits until the backup has the given timelines. It gives up as soon as there are more.
func (b backup) awaitList(t *testing.T, want ...string) {
	t.Helper()
	await.Success(t, "the backup", func(context.Context) error {
		got := b.list(t)
		err := fmt.Errorf("the timelines are %q, want %q", got, want)
		switch {
		case slices.Equal(got, want):
			return nil
		case len(got) > len(want):
			return await.GiveUp(err)
		}
		return err
	})
}

// verify proves the backup, and compares it with a running server.
func (b backup) verify(t *testing.T, s *server) {
	t.Helper()
	out := b.run(t, append([]string{"backup", "verify", "--json", "--endpoints=" + s.Endpoint}, b.identity...)...)
	wantText(t, out, `"verdict":"proved"`)
	wantText(t, out, `"server":"equal"`)
}

// restore restores into a new data directory, and returns a running server on it.
func (b backup) restore(t *testing.T, flags ...string) *server {
	t.Helper()
	s := newServer(t, t.TempDir())
	b.run(t, slices.Concat([]string{"restore", "--data-dir=" + s.DataDir}, b.identity, flags)...)
	assert.OK(t, s.Start(t.Context()))
	return s
}

// wantMoments restores each moment. The last one must be the newest, so it needs no --to.
func (b backup) wantMoments(t *testing.T, moments ...moment) {
	t.Helper()
	for i, m := range moments {
		var flags []string
		if i < len(moments)-1 {
			flags = []string{fmt.Sprint("--to=", m.revision)}
		}
		s := b.restore(t, flags...)
		m.check(t, s)
		assert.OK(t, s.Kill())
	}
}

// writeUntilMerged writes until the released version has merged objects of the backup.
func (b backup) writeUntilMerged(t *testing.T, s *server) {
	t.Helper()
	ctx, client := connect(t, s)
	n := 0
	await.Until(t, "a merged object", func() bool {
		n++
		_, err := client.Put(ctx, fmt.Sprint("/often/", n%5), fmt.Sprint(n))
		assert.OK(t, err)
		// The last two fields of a name are the number of merges and a tag.
		merged, err := filepath.Glob(filepath.Join(b.dir, "continuous/v1/*/*/log-*-1-????????"))
		assert.OK(t, err)
		return len(merged) > 0
	})
}

// TestVersionsBackup lets the released version write a continuous backup. This version must read it, and go on with it.
func TestVersionsBackup(t *testing.T) {
	t.Parallel()
	if !releasedHas(t, "restore") {
		return
	}
	t.Run("plain", func(t *testing.T) {
		t.Parallel()
		testBackup(t, nil, nil)
	})
	t.Run("encrypted", func(t *testing.T) {
		t.Parallel()
		//lint:ignore SA1019 users keep their X25519 keys
		key, err := age.GenerateX25519Identity()
		assert.OK(t, err)
		file := filepath.Join(t.TempDir(), "backup.key")
		assert.OK(t, os.WriteFile(file, []byte(key.String()), 0o600))
		testBackup(t, []string{"--backup-recipient=" + key.Recipient().String()}, []string{"--backup-identity-file=" + file})
	})
}

func testBackup(t *testing.T, recipient, identity []string) {
	s := newServer(t, t.TempDir())
	b := backup{program: s.Binary, dir: t.TempDir(), identity: identity}
	serverFlags := func(b backup) []string {
		return append([]string{"--backup-continuous=10ms", "--backup-dir=" + b.dir}, recipient...)
	}
	span := func(reason string, first, last int64) string { return fmt.Sprintf("%s %d-%d", reason, first, last) }

	// The backup begins late, so that its base has content.
	s.Binary = *released
	assert.OK(t, s.Start(t.Context()))
	base := advance(t, s, "base")
	assert.OK(t, s.terminate())
	s.Flags = serverFlags(b)
	assert.OK(t, s.Start(t.Context()))
	b.awaitList(t, span("first", base.revision, base.revision))
	merged := advance(t, s, "merged")
	b.writeUntilMerged(t, s)
	ctx, client := connect(t, s)
	_, err := client.Compact(ctx, merged.revision+1, clientv3.WithCompactPhysical())
	assert.OK(t, err)
	last := advance(t, s, "last")
	assert.OK(t, s.terminate())

	// This version reads what the released one has left.
	old := span("first", base.revision, last.revision)
	wantLines(t, "the timelines", b.list(t), []string{old})
	wantText(t, b.run(t, append([]string{"backup", "verify", "--json"}, identity...)...), `"verdict":"proved"`)
	if identity != nil {
		wantText(t, output(t, b.program, "restore", "--from="+b.dir, "--data-dir="+t.TempDir()), "--backup-identity-file")
	}
	b.wantMoments(t, base, merged, last)
	lost := backup{program: b.program, dir: t.TempDir(), identity: identity}
	assert.OK(t, os.CopyFS(lost.dir, os.DirFS(b.dir)))

	// It continues the timeline on the old data directory.
	s.switchTo(t, b.program)
	assert.OK(t, s.Start(t.Context()))
	last.check(t, s)
	upgraded := advance(t, s, "upgraded")
	newest := advance(t, s, "newest")
	b.awaitList(t, span("first", base.revision, newest.revision))
	b.verify(t, s)
	assert.OK(t, s.terminate())
	b.wantMoments(t, merged, last, upgraded, newest)

	// If the data directory was lost instead, it comes back from the old backup, and begins a timeline there.
	s = newServer(t, t.TempDir(), slices.Concat(serverFlags(lost), identity, []string{"--restore-if-empty"})...)
	assert.OK(t, s.Start(t.Context()))
	last.check(t, s)
	ctx, client = connect(t, s)
	read, err := client.Get(ctx, "/label")
	assert.OK(t, err)
	raised := read.Header.Revision
	assert.Equal(t, raised >= last.revision+raise, true)
	lost.awaitList(t, old, span("restored", raised, raised))
	restored := advance(t, s, "restored")
	lost.awaitList(t, old, span("restored", raised, restored.revision))
	lost.verify(t, s)
	assert.OK(t, s.terminate())
	lost.wantMoments(t, merged, restored)
}
