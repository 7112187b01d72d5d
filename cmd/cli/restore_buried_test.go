package cli

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// beginBackedUp starts a single server that restores its continuous backup if it has no data. The second result is its metrics address.
func beginBackedUp(t *testing.T, dir, place string) (*nt.Starting, string) {
	t.Helper()
	metrics := nt.FreeURL(t)
	o, _, err := config.Load(config.Input{Args: append(nt.RestoreIfEmptyFlags(place), "--data-dir", dir, "--listen-metrics-urls", metrics,
		"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1")})
	assert.OK(t, err)
	return nt.Begin(t, o), strings.TrimPrefix(metrics, "http://")
}

func awaitCondition(t *testing.T, address, name string, value float64) {
	t.Helper()
	nt.AwaitSamples(t, address, map[string]float64{fmt.Sprintf("keelson_condition{name=%q}", name): value})
}

// restoredKey restores a place, and returns the value of a key in the new store.
func restoredKey(t *testing.T, place, key string, args ...string) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	if got := restoreWith(t, place, append(args, "--data-dir", dir)...); got.code != 0 {
		t.Fatalf("restore %v: %+v", args, got)
	}
	c, _ := serveBackedUp(t, dir, t.TempDir())
	return etcdtest.Get(t, c, key)
}

// loggedRestore returns the arguments of the first restore that the server has logged.
func loggedRestore(s *nt.Starting) string {
	line, _, _ := strings.Cut(regexp.MustCompile(`restore --from[^"\\]*`).FindString(s.Log.String()), ". ")
	return line
}

// runRemedy runs the command that the server has logged to accept a loss.
func runRemedy(t *testing.T, s *nt.Starting) {
	t.Helper()
	remedy := regexp.MustCompile(`keelson (backup accept [^"\\]*?)\. This loses`).FindStringSubmatch(s.Log.String())
	if remedy == nil {
		t.Fatal("the log has no remedy")
	}
	mustRun(t, nil, remedy[1])
}

// wentBack returns a place whose server has written the key "buried", and then the copy of its data from before that.
func wentBack(t *testing.T) (place, old string) {
	t.Helper()
	place, dir, old := filepath.Join(t.TempDir(), "backup"), t.TempDir(), filepath.Join(t.TempDir(), "copy")
	for _, key := range []string{"copied", "buried"} {
		c, stop := serveBackedUp(t, dir, place)
		nt.AwaitBackup(t, place, etcdtest.Create(t, c, key, "v"))
		if assert.OK(t, stop()); key == "copied" {
			assert.OK(t, os.CopyFS(old, os.DirFS(dir)))
		}
	}
	return place, old
}

func TestOldCopyBuriesNothingInSilence(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, old := wentBack(t)
	s, metrics := beginBackedUp(t, old, place)
	c := nt.ClientAs(t, "", s.Ready(t).Address())
	awaitCondition(t, metrics, "buried_writes", 1)
	etcdtest.Create(t, c, "later", "v")
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "later still", "v"))

	got := restoreWith(t, place, "--data-dir", filepath.Join(t.TempDir(), "data"))
	if got.code != 1 || !regexp.MustCompile(`timeline 2-.* timeline 1-.* --timeline`).MatchString(got.stderr) {
		t.Fatalf("a restore of the newest moment: %+v; want both timelines, and the flag", got)
	}
	assert.Equal(t, restoredKey(t, place, "buried", "--timeline=1"), "v")
	assert.Equal(t, restoredKey(t, place, "later", "--timeline=2"), "v")
	if got := run(t, nil, "backup", "list", "--from", place, "--json"); strings.Count(got.stdout, `"buried":true`) != 1 {
		t.Errorf("the list: %+v", got)
	}
	for _, c := range [][2]string{{"", "buried in timeline 1-"}, {"2", "is the newest one"}, {"7", "is not known"}} {
		if got := run(t, nil, "backup", "accept", "--from", place, "--timeline", c[0]); got.code != 1 || !strings.Contains(got.stderr, c[1]) {
			t.Errorf("accept --timeline %q: %+v, want %q", c[0], got, c[1])
		}
	}

	runRemedy(t, s)
	awaitCondition(t, metrics, "buried_writes", 0)
	assert.Equal(t, restoredKey(t, place, "later"), "v")
}

// The buried writes are in two timelines, because a restore has continued them.
func TestAcceptNamesWhatIsStillBuried(t *testing.T) {
	t.Parallel()
	place, old := wentBack(t)
	restored := filepath.Join(t.TempDir(), "data")
	assert.Equal(t, restoreWith(t, place, "--data-dir", restored).code, 0)
	for _, dir := range []string{restored, old} {
		c, stop := serveBackedUp(t, dir, place)
		etcdtest.Create(t, c, "later", "v")
		assert.OK(t, stop()) // a clean stop uploads the rest
	}
	runLine(t, 0, "still buried, in timeline 1-", "backup accept --from %s --timeline 2", place)
	runLine(t, 0, "Accepted the loss of timeline 1-", "backup accept --from %s --timeline 1", place)
	runLine(t, 1, "nothing to accept", "backup accept --from %s", place)
}

func TestEmptyServerWaitsForBuriedWrites(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, old := wentBack(t)
	c, stop := serveBackedUp(t, old, place)
	etcdtest.Create(t, c, "later", "v")
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "later still", "v"))
	assert.OK(t, stop())

	s, metrics := beginBackedUp(t, t.TempDir(), place)
	s.Waits(t, "keelson backup accept")
	awaitCondition(t, metrics, "newer_backup", 1)
	runRemedy(t, s)
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", s.Ready(t).Address()), "later"), "v")
	awaitCondition(t, metrics, "newer_backup", 0)
}

// Two clones wrote into one timeline, and stopped before either listed the place. So no note reveals the branch.
func TestLossOfAnUnnotedBranchIsAccepted(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, dir := filepath.Join(t.TempDir(), "backup"), t.TempDir()
	write := func(dir, place string, keys ...string) {
		c, stop := serveBackedUp(t, dir, place)
		for _, key := range keys {
			nt.AwaitBackup(t, place, etcdtest.Create(t, c, key, "v"))
		}
		assert.OK(t, stop())
	}
	write(dir, place, "both")
	clone, apart := filepath.Join(t.TempDir(), "clone"), filepath.Join(t.TempDir(), "backup")
	assert.OK(t, errors.Join(os.CopyFS(clone, os.DirFS(dir)), os.CopyFS(apart, os.DirFS(place))))
	write(dir, place, "a", "b", "c", "trunk")
	write(clone, apart, "branch")
	for _, object := range nt.Must[[]string](t)(filepath.Glob(filepath.Join(apart, "continuous/v1/*/*/log-*"))) {
		assert.OK(t, os.Rename(object, place+strings.TrimPrefix(object, apart)))
	}

	s, _ := beginBackedUp(t, t.TempDir(), place)
	s.Waits(t, "keelson backup accept")
	runRemedy(t, s)
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", s.Ready(t).Address()), "trunk"), "v")
}

// Only its revision or its mark makes a snapshot newer than the continuous backup, which ends at revision 4. Its time plays no part.
func TestNewerSnapshotIsNotPassedOver(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for _, c := range []struct {
		snapshot destination.Snapshot
		newer    bool
	}{
		{destination.Snapshot{Revision: 5, Time: time.Now().Add(time.Minute)}, true},
		{destination.Snapshot{Revision: 1_000_000_004, Time: time.Now().Add(-400 * 24 * time.Hour), Encrypted: true}, true},
		{destination.Snapshot{Revision: 3, Time: time.Now(), Mark: destination.Buried}, true},
		{destination.Snapshot{Revision: 6, Time: time.Now(), Mark: destination.Accepted}, false},
		{destination.Snapshot{Revision: 4, Time: time.Now().Add(time.Hour)}, false},
	} {
		t.Run(fmt.Sprint(c.snapshot.Revision), func(t *testing.T) {
			t.Parallel()
			place, dir := backupOfThreeKeys(t), filepath.Join(t.TempDir(), "data")
			c.snapshot.Cluster = 1
			assert.OK(t, os.WriteFile(filepath.Join(place, c.snapshot.Name()), nil, 0o600))
			assert.OK(t, os.WriteFile(filepath.Join(place, c.snapshot.Name()+string(c.snapshot.Mark)), nil, 0o600))
			got := restoreWith(t, place, "--data-dir", filepath.Join(t.TempDir(), "data"))
			if named := strings.Contains(got.stderr, c.snapshot.Name()); named != c.newer || (got.code == 1) != c.newer {
				t.Fatalf("a restore: %+v", got)
			}
			s, metrics := beginBackedUp(t, dir, place)
			if c.newer {
				s.Waits(t, c.snapshot.Name())
				awaitCondition(t, metrics, "newer_backup", 1)
				runRemedy(t, s)
			}
			assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", s.Ready(t).Address()), "k4"), "v")
		})
	}
}

// A second server finds the backup of a server that still takes writes.
func TestEmptyServerWaitsForTheFirstToStop(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place := filepath.Join(t.TempDir(), "backup")
	// The interval sets how long a backup must be quiet. A stall of a busy machine must not look like a stop.
	c, stop := serveBackedUp(t, t.TempDir(), place, "--backup-continuous=1s")
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "k", "v"))
	second, metrics := beginBackedUp(t, t.TempDir(), place)
	var last string
	await.Until(t, "the second server to see the backup grow", func() bool {
		last = fmt.Sprint(last, "x")
		etcdtest.Create(t, c, last, "v")
		return second.Log.Has("backup_in_use") == nil
	})
	awaitCondition(t, metrics, "backup_in_use", 1)
	assert.OK(t, stop())
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", second.Ready(t).Address()), last), "v")
	awaitCondition(t, metrics, "backup_in_use", 0)
}

func TestEmptyServerReportsWhatItCannotChoose(t *testing.T) {
	t.Parallel()
	two, snapshots := backupOfThreeKeys(t), t.TempDir()
	assert.OK(t, os.CopyFS(two, os.DirFS(backupOfThreeKeys(t))))
	assert.OK(t, os.WriteFile(filepath.Join(snapshots, destination.Snapshot{Time: time.Now(), Revision: 2}.Name()), nil, 0o600))
	for _, c := range [][3]string{{two, "several_stores", "--backup-store"}, {snapshots, "newer_backup", "keelson restore --from"}} {
		s, metrics := beginBackedUp(t, t.TempDir(), c[0])
		s.Waits(t, c[2])
		awaitCondition(t, metrics, c[1], 1)
	}
}

// The snapshot is of another store than the continuous backup, and stays so.
func TestNewerSnapshotIsRestoredAsTheLogSays(t *testing.T) {
	t.Parallel()
	place := backupOfThreeKeys(t)
	c, _ := serveBackedUp(t, t.TempDir(), t.TempDir())
	for i := range 5 {
		etcdtest.Create(t, c, fmt.Sprint("newer", i), "v")
	}
	mustRun(t, nil, "backup --backup-to "+place+" --endpoints "+c.Endpoints()[0])
	s, metrics := beginBackedUp(t, t.TempDir(), place)
	s.Waits(t, "keelson restore --from")
	mustRun(t, nil, loggedRestore(s))
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "", s.Ready(t).Address()), "newer4"), "v")
	awaitCondition(t, metrics, "several_stores", 1)
}
