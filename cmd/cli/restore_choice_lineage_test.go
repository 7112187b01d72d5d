package cli

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestChosenTimelineSettlesTheOneItReplaces(t *testing.T) {
	t.Parallel()
	place, old := wentBack(t)
	c, stop := serveBackedUp(t, old, place)
	etcdtest.Create(t, c, "given up", "v")
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "given up too", "v"))
	assert.OK(t, stop())

	dir := filepath.Join(t.TempDir(), "data")
	if got := restoreWith(t, place, "--timeline=1", "--data-dir", dir); got.code != 0 {
		t.Fatalf("the restore: %+v", got)
	}
	s, c := beginWith(t, dir, "--backup-to", place, "--backup-continuous=10ms")
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "last", "v"))
	assert.Equal(t, etcdtest.Get(t, c, "buried")+etcdtest.Get(t, c, "given up"), "v")
	assert.OK(t, s.Stop())
	if log := s.Log.String(); strings.Contains(log, "condition=buried") || strings.Contains(log, "condition=backup_rival") {
		t.Errorf("the restored server raises an alarm:\n%s", log)
	}
	if got := run(t, nil, "backup", "list", "--from", place, "--json"); got.code != 0 || strings.Contains(got.stdout, `"buried":true`) {
		t.Errorf("the list shows a loss: %+v", got)
	}
	assert.Equal(t, restoredKey(t, place, "last"), "v")
}

// A drill restores production's snapshot, and uploads one of its own to the same place.
func TestRestoreDoesNotTakeADrillsSnapshot(t *testing.T) {
	t.Parallel()
	t.Run("with production's cluster ID", func(t *testing.T) { testDrillsSnapshot(t, "--initial-cluster-token=production") })
	t.Run("with another", func(t *testing.T) { testDrillsSnapshot(t, "--initial-cluster-token=drill") })
}

func testDrillsSnapshot(t *testing.T, token string) {
	t.Parallel()
	for name, c := range map[string]struct{ writes, snapshot, drillIsLast bool }{
		"production has stopped":                  {},
		"production has made a snapshot since":    {snapshot: true},
		"production has written since":            {writes: true, snapshot: true},
		"production wrote before the last upload": {writes: true, snapshot: true, drillIsLast: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			place, dir := t.TempDir(), filepath.Join(t.TempDir(), "drill")
			_, production := beginWith(t, t.TempDir(), "--initial-cluster-token=production")
			etcdtest.Create(t, production, "both", "v")
			assert.Equal(t, backUp(t, production, place).code, 0)
			mustRun(t, nil, "restore --from "+place+" --data-dir "+dir+" "+token)
			_, drill := beginWith(t, dir, token)
			etcdtest.Create(t, drill, "drill", "v")
			if !c.drillIsLast {
				assert.Equal(t, backUp(t, drill, place).code, 0)
			}
			if c.writes {
				etcdtest.Create(t, production, "production", "v")
			}
			// These two may fail with a report of the other store's writes, but they store their snapshots.
			if c.snapshot {
				backUp(t, production, place)
			}
			if c.drillIsLast {
				backUp(t, drill, place)
			}

			all := snapshotsIn(t, place)
			got := run(t, nil, "restore", "--from", place, "--data-dir", filepath.Join(t.TempDir(), "data"))
			switch {
			case !c.snapshot:
				if got.code != 0 || !strings.Contains(got.stdout+got.stderr, "Its newest snapshot is "+all[1].Name()) {
					t.Errorf("got %+v, want a restore of %s", got, all[1].Name())
				}
			case len(all) != 3:
				t.Errorf("the place has %+v, want three snapshots", all)
			case got.code != 1 || !strings.Contains(got.stderr, all[1].Name()) || !strings.Contains(got.stderr, all[2].Name()):
				t.Errorf("got %+v, want a refusal that names %s and %s", got, all[1].Name(), all[2].Name())
			}
		})
	}
}

// A snapshot of another store has gone on in this store's backup. The operator returns to the store's own writes, as the log says.
func TestChosenTimelineSettlesAForeignOne(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, dir := t.TempDir(), filepath.Join(t.TempDir(), "data")
	c, stop := serveBackedUp(t, t.TempDir(), place)
	store := nt.AwaitBackup(t, place, etcdtest.Create(t, c, "own", "v"))
	assert.OK(t, stop())
	mustRun(t, nil, "restore --from "+twoSnapshots(t)+" --data-dir "+dir)
	s, c := beginWith(t, dir, append(nt.RestoreIfEmptyFlags(place), "--backup-store="+store.ID.String())...)
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "foreign", "v"))
	assert.OK(t, s.Stop())

	s, _ = beginBackedUp(t, t.TempDir(), place)
	s.Waits(t, "keelson restore --from")
	mustRun(t, nil, loggedRestore(s))
	nt.AwaitBackup(t, place, etcdtest.Create(t, nt.ClientAs(t, "", s.Ready(t).Address()), "last", "v"))
	assert.OK(t, s.Stop())
	assert.Equal(t, restoredKey(t, place, "own"), "v")
}
