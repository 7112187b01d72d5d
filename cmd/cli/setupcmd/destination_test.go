package setupcmd_test

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// newBucket returns the URL of a folder in the scheme of scheme_test.go.
func newBucket(t *testing.T) string {
	url := "mem://" + t.Name() + "/"
	t.Cleanup(func() {
		assert.OK(t, destination.ListObjects(t.Context(), memFolder(url), "", func(name string, _ int64) { memObjects.Delete(url + name) }))
	})
	return url + "prod"
}

func TestNewSchemeKeepsContinuousBackup(t *testing.T) {
	t.Parallel()
	url, old := newBucket(t), withPackage(t, "a")
	old.init("--backup-to", url).want(t, 0, "All is well", "You can restore back to")
	old.client("put", "greeting", "hello")
	_, err := old.systemd.Systemctl(t.Context(), "stop") // a server that stops uploads the rest
	assert.OK(t, err)
	old.run("backup", "verify", "--from", url).want(t, 0)

	fresh := withPackage(t, "b")
	fresh.init("--backup-to", url).want(t, 1, url+"/ holds a backup already")
	fresh.init("--from", url).want(t, 0, "All is well")
	fresh.wantGreeting()

	old.here("restore", "--local", "--dry-run").want(t, 0, url)
	assert.OK(t, os.RemoveAll(old.state+"/data"))
	_, err = old.systemd.Systemctl(t.Context(), "start") // with restore-if-empty
	assert.OK(t, err)
	old.wantGreeting()
}

func TestNewSchemeKeepsSnapshots(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	url, m := newBucket(t), inDir(t, "a")
	m.init().want(t, 0)
	settings := m.settings + "/keelson.yaml"
	write(t, settings, with(read(t, settings), "backup-to: "+url, "backup-schedule: '@every 1s'"))
	m.serve()
	m.client("put", "greeting", "hello")

	var snapshot destination.Snapshot
	await.Success(t, "a snapshot with the greeting and its lineage", func(ctx context.Context) error {
		all, err := memFolder(url + "/").List(ctx)
		i := slices.IndexFunc(all, func(b destination.Snapshot) bool { return b.Revision > 1 && b.Point.Known })
		if i < 0 {
			return errors.Join(err, errors.New("there is none yet"))
		}
		snapshot = all[i]
		return nil
	})
	await.Success(t, "the status to prove the restore", func(context.Context) error {
		if o := m.status(); o.code != 0 || !strings.Contains(o.stdout, "You can restore back to") {
			return errors.New(o.stdout + o.stderr)
		}
		return nil
	})
	m.call("backup", "--backup-to", url+"/manual").want(t, 0, url+"/manual/keelson-")

	for _, from := range []string{url + "/" + snapshot.Name(), url + "/manual"} {
		restored := withPackage(t, "b")
		restored.init("--from", from).want(t, 0, "All is well")
		restored.wantGreeting()
	}
}

func TestNewSchemeServesAPair(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	url, a, b := newBucket(t), withPackage(t, "a"), withPackage(t, "b")
	a.unchanged(func() output { return a.init("--backup-to", url, "--backup-s3-region=r") }).want(t, 2, "needs a bucket")
	a.environ = []string{"AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=hunter2"}
	a.init("--backup-to", url, "--witness", url).want(t, 0, "All is well")
	b.join(a.invite()).want(t, 0, "forms a pair", "All is well")
	for _, m := range []*machine{a, b} {
		if settings := read(t, m.settings+"/keelson.yaml"); !strings.Contains(settings, url) || strings.Contains(settings, "s3") {
			t.Errorf("%s has the settings:\n%s", m.name, settings)
		}
	}
}
