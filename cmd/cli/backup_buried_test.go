package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestBackupCommandKeepsBuriedSnapshots(t *testing.T) {
	t.Parallel()
	place := t.TempDir()
	c, _ := serveBackedUp(t, t.TempDir(), t.TempDir())
	line := "backup --backup-keep 1 --backup-to " + place + " --endpoints " + c.Endpoints()[0]
	mustRun(t, nil, line)
	lost := nt.Must[[]destination.Snapshot](t)(destination.NewReadDir(place).List(t.Context()))[0]
	for range 2 {
		lost.Revision++
		assert.OK(t, os.WriteFile(filepath.Join(place, lost.Name()), nil, 0o600))
	}
	var remedy string
	for i := range 4 { // the store passes their revisions
		got := run(t, nil, strings.Fields(line)...)
		_, remedy, _ = strings.Cut(got.stderr, "Run: keelson ")
		if remedy, _, _ = strings.Cut(remedy, ". This loses"); got.code != 1 || !strings.Contains(remedy, lost.Name()) {
			t.Fatalf("backup %d: %+v", i, got)
		}
		etcdtest.Create(t, c, fmt.Sprint(i), "v")
	}
	assert.Equal(t, strings.Count(run(t, nil, "backup", "list", "--from", place).stdout, ", buried\n"), 2)
	assert.Equal(t, run(t, nil, "backup", "accept", "--from", place, "--snapshot", "other.db").code, 1)
	mustRun(t, nil, remedy)
	mustRun(t, nil, line)
	assert.Equal(t, len(nt.Must[[]os.DirEntry](t)(os.ReadDir(place))), 2) // a snapshot and its lineage
}

func TestBackupCommandKeepsEncryption(t *testing.T) {
	t.Parallel()
	c, _ := serveBackedUp(t, t.TempDir(), t.TempDir())
	recipient, _ := agetest.Key(t)
	line := "backup --backup-to " + t.TempDir() + " --endpoints " + c.Endpoints()[0]
	mustRun(t, nil, line+" --backup-recipient "+recipient)
	if got := run(t, nil, strings.Fields(line)...); got.code != 1 || !strings.Contains(got.stderr, "--backup-unencrypted") {
		t.Fatalf("a backup without the key: %+v", got)
	}
	mustRun(t, nil, line+" --backup-unencrypted")
	mustRun(t, nil, line)
}

// One restart turns on the other kind of backup, and forgets the recipient.
func TestSecondKindKeepsEncryption(t *testing.T) {
	t.Parallel()
	const continuous, snapshots = "--backup-continuous=10ms", "--backup-schedule=@every 1s"
	for _, c := range []struct{ first, second, condition, plain string }{
		{continuous, snapshots, "snapshots_unencrypted", "*.db"},
		{snapshots, continuous, "backup_unencrypted", "continuous/v1/*"},
	} {
		t.Run(c.condition, func(t *testing.T) {
			t.Parallel()
			place, dir := t.TempDir(), t.TempDir()
			plain := func() bool { return len(nt.Must[[]string](t)(filepath.Glob(filepath.Join(place, c.plain)))) > 0 }
			recipient, _ := agetest.Key(t)
			s, client := beginWith(t, dir, "--backup-to", place, c.first, "--backup-recipient", recipient)
			if revision := etcdtest.Create(t, client, "secret", "v"); c.first == continuous {
				nt.AwaitBackup(t, place, revision)
			} else {
				await.Until(t, "a snapshot", func() bool { return len(snapshotsIn(t, place)) > 0 })
			}
			assert.OK(t, s.Stop())

			s, client = beginWith(t, dir, "--backup-to", place, c.second)
			if got := run(t, nil, "backup", "--backup-to", place, "--endpoints", client.Endpoints()[0]); !strings.Contains(got.stderr, "--backup-unencrypted") {
				t.Errorf("keelson backup without the key: %+v", got)
			}
			await.Until(t, "the condition", func() bool { return s.Log.Has("condition="+c.condition) == nil || plain() })
			if assert.OK(t, s.Stop()); plain() {
				t.Fatal("the destination has a plain backup")
			}
			beginWith(t, dir, "--backup-to", place, c.second, "--backup-unencrypted")
			await.Until(t, "a plain backup", plain)
		})
	}
}

func TestOtherStoreDecidesNoEncryption(t *testing.T) {
	t.Parallel()
	place, dir := t.TempDir(), t.TempDir()
	recipient, _ := agetest.Key(t)
	for dir, flag := range map[string]string{t.TempDir(): "--backup-recipient=" + recipient, dir: "--backup-unencrypted"} {
		s, c := beginWith(t, dir) // a server without data would wait beside the other's backup
		etcdtest.Create(t, c, "k", "v")
		assert.OK(t, s.Stop())
		s, _ = beginWith(t, dir, "--backup-to", place, "--backup-continuous=10ms", flag)
		await.Until(t, "a timeline", func() bool { return s.Log.Has("has begun a timeline") == nil })
		assert.OK(t, s.Stop())
	}
	beginWith(t, dir, "--backup-to", place, "--backup-continuous=10ms", "--backup-schedule=@every 1s")
	await.Until(t, "a snapshot", func() bool { return len(snapshotsIn(t, place)) > 0 })
}

// The backups that may not be listed could be encrypted.
func TestBackupCommandNeedsTheListings(t *testing.T) {
	endpoint := nt.ServeNode(t)
	for _, listable := range []string{"shop/keelson-", "nothing"} {
		bucket := serveAsBucket(t, t.TempDir(), listable)
		runLine(t, 1, "AccessDenied", "backup --dry-run --endpoints %s --backup-to s3://bucket/shop%s", endpoint, bucket)
		runLine(t, 1, "--backup-unencrypted", "backup --endpoints %s --backup-to s3://bucket/shop%s", endpoint, bucket)
		if listable != "nothing" {
			runLine(t, 0, "", "backup --dry-run --backup-unencrypted --endpoints %s --backup-to s3://bucket/shop%s", endpoint, bucket)
		}
	}
}
