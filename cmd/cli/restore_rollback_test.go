package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// twoSnapshots returns a place with a snapshot of the key "a", and a later one that also has "b".
func twoSnapshots(t *testing.T) string {
	place := t.TempDir()
	_, c := beginWith(t, t.TempDir())
	for _, key := range []string{"a", "b"} {
		etcdtest.Create(t, c, key, "v")
		assert.Equal(t, backUp(t, c, place).code, 0)
	}
	return place
}

func TestOldMajorityUndoesNoRestore(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, s := t.TempDir(), nt.NewSite(t, 3).Found()
	s.Put(0, "a")
	mustRun(t, nil, "backup --endpoints "+s.Clients[0]+" --backup-to "+place)
	s.Put(0, "unwanted")
	s.WantKeys("a unwanted", 0, 1, 2)
	s.Stop(0, 1, 2)
	s.Empty(0)
	mustRun(t, nil, "restore --alone --from "+place+" --data-dir "+s.Dir[0]+" --name "+s.Names[0]+" --peers "+s.List())
	s.Start(0)
	s.WantKeys("a", 0)
	s.Start(1, 2)
	s.AwaitCondition(condition.Superseded, 1, 1, 2)
	s.WantKeys("a", 0)
}

func TestNewestSnapshotOfARestoredStore(t *testing.T) {
	t.Parallel()
	place, dir := twoSnapshots(t), filepath.Join(t.TempDir(), "drill")
	mustRun(t, nil, "restore --from "+filepath.Join(place, snapshotsIn(t, place)[0].Name())+" --data-dir "+dir)
	_, drill := beginWith(t, dir)
	backUp(t, drill, place)
	all := snapshotsIn(t, place)
	if got := run(t, nil, "restore", "--from", place, "--dry-run"); got.code != 0 || !strings.Contains(got.stdout+got.stderr, "lacks writes of "+all[1].Name()) {
		t.Errorf("the restore does not name what it passes over: %+v", got)
	}
	lineages := nt.Must[[]string](t)(filepath.Glob(filepath.Join(place, strings.TrimSuffix(all[2].Name(), ".db")+".at-*")))
	assert.OK(t, os.WriteFile(lineages[0], nil, 0o600))
	if got := run(t, nil, "restore", "--from", place, "--dry-run"); got.code != 1 || !strings.Contains(got.stderr, "its lineage is damaged") {
		t.Errorf("the restore guesses: %+v", got)
	}
}

// The last timeline has no write of its own, and a snapshot without a lineage replaces it.
func TestSnapshotOfEtcdBuriesARestoredTimeline(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, dir := t.TempDir(), filepath.Join(t.TempDir(), "data")
	flags := nt.RestoreIfEmptyFlags(place)
	s, c := beginWith(t, t.TempDir(), flags...)
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "buried", "v"))
	assert.OK(t, s.Stop())
	s, _ = beginWith(t, t.TempDir(), flags...)
	store := nt.AwaitBackup(t, place, lineage.RestoreDistance)
	assert.OK(t, s.Stop())

	file := snapshotFile(t, 3, &etcdfile.Meta{Revision: 4, Compact: -1})
	mustRun(t, nil, "restore --from "+file+" --data-dir "+dir)
	s, _ = beginWith(t, dir, append(flags, "--backup-store="+store.ID.String())...)
	await.Until(t, "the alarm", func() bool { return s.Log.Has("condition=buried_writes") == nil })
}

func TestRemedyRestoresAnyMember(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place := twoSnapshots(t)
	restores := func(o config.Options) (steps []remedy.Step) {
		o.BackupTo = place
		plan := restore.Remedies{Flags: &o, Server: true}.Snapshot(snapshotsIn(t, place)[1])
		steps = slices.DeleteFunc(plan[1].Steps, func(s remedy.Step) bool { return s.Action != remedy.ActionRun })
		assert.Equal(t, run(t, nil, steps[0].Words[1:]...).code, 0)
		return steps
	}
	if steps := restores(nt.Must[config.Options](t)(nt.NewMembers(t, 3).Options(0, config.ClusterStateNew))); len(steps) != 3 {
		t.Errorf("the other members would found an empty cluster: %v", remedy.Do(steps...))
	}
	s := nt.NewSite(t, 3)
	o, _, err := config.Load(config.Input{Args: []string{"--name=" + s.Names[1], "--data-dir=" + s.Dir[1], "--peers=" + s.List()}})
	assert.OK(t, err)
	restores(o)
	s.Start(0, 1, 2)
	s.WantKeys("a b", 0, 1, 2)
}
