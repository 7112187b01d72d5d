package cli

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// beginWith starts a single server, and waits until it serves.
func beginWith(t *testing.T, dir string, flags ...string) (*nt.Starting, *clientv3.Client) {
	t.Helper()
	o, _, err := config.Load(config.Input{Args: append(flags, "--data-dir", dir,
		"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1")})
	assert.OK(t, err)
	s := nt.Begin(t, o)
	return s, nt.ClientAs(t, "", s.Ready(t).Address())
}

// backUp runs keelson backup against a server.
func backUp(t *testing.T, c *clientv3.Client, place string, more ...string) output {
	t.Helper()
	return run(t, nil, append([]string{"backup", "--endpoints", c.Endpoints()[0], "--backup-to", place}, more...)...)
}

func snapshotsIn(t *testing.T, place string) []destination.Snapshot {
	t.Helper()
	all := nt.Must[[]destination.Snapshot](t)(destination.NewReadDir(place).List(t.Context()))
	destination.SortSnapshots(all)
	return all
}

func TestRaiseHidesNoSnapshot(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	place, dir, old := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "copy")
	s, c := beginWith(t, dir, "--sync=relaxed")
	etcdtest.Create(t, c, "copied", "v")
	await.Until(t, "relaxed writes", func() bool { return s.Log.Has("heartbeats and events are acknowledged before") == nil })
	assert.OK(t, os.CopyFS(old, os.DirFS(dir))) // the copy looks like a crash
	for i := range 20 {
		etcdtest.Create(t, c, fmt.Sprint("buried", i), "v")
	}
	assert.Equal(t, backUp(t, c, place).code, 0)
	assert.OK(t, s.Stop())

	s, c = beginWith(t, old, "--sync=relaxed") // without the destination
	if revision := etcdtest.Create(t, c, "later", "v"); revision < sqllog.ReservedRevisions {
		t.Fatalf("the copy is at revision %d, and was not raised", revision)
	}
	const loss = "has revisions 3 to 22, which this store lacks"
	for _, dryRun := range []string{"--dry-run", "--dry-run=false"} {
		if got := backUp(t, c, place, "--backup-keep=1", dryRun); got.code != 1 || !strings.Contains(got.stderr, loss) {
			t.Errorf("keelson backup %s: %+v, want %q", dryRun, got, loss)
		}
	}
	assert.OK(t, s.Stop())

	buried := snapshotsIn(t, place)[0]
	assert.OK(t, os.Remove(filepath.Join(place, buried.Name()+string(destination.Buried)))) // the server needs no mark
	s, _ = beginWith(t, old, "--sync=relaxed", "--backup-to", place, "--backup-schedule=@every 1s", "--backup-keep=1")
	await.Until(t, "more snapshots", func() bool { return len(snapshotsIn(t, place)) > 3 })
	assert.OK(t, errors.Join(s.Log.Has("condition=buried_snapshot"), s.Log.Has(loss), s.Log.Has("keelson restore --from="+filepath.Join(place, buried.Name()))))
	assert.Equal(t, snapshotsIn(t, place)[0].Name(), buried.Name())

	runRemedy(t, s)
	await.Until(t, "the snapshots to expire", func() bool { return snapshotsIn(t, place)[0].Name() != buried.Name() })
	assert.OK(t, s.Stop())
	if left := nt.Must[[]string](t)(filepath.Glob(filepath.Join(place, strings.TrimSuffix(buried.Name(), ".db")+"*"))); len(left) > 0 {
		t.Errorf("the snapshot has left %v behind", left)
	}
}

// A start on an old copy, without a write, is no loss once the real disk is back.
func TestRealDiskEndsTheAlarm(t *testing.T) {
	t.Parallel()
	place, dir, old := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "copy")
	flags := []string{"--backup-to", place, "--backup-continuous=10ms", "--backup-schedule=@every 1s"}
	for _, key := range []string{"copied", "later"} {
		s, c := beginWith(t, dir, flags...)
		nt.AwaitBackup(t, place, etcdtest.Create(t, c, key, "v"))
		assert.Equal(t, backUp(t, c, place).code, 0)
		if assert.OK(t, s.Stop()); key == "copied" {
			assert.OK(t, os.CopyFS(old, os.DirFS(dir)))
		}
	}
	s, _ := beginWith(t, old, flags...)
	await.Until(t, "both alarms, and a timeline", func() bool {
		return errors.Join(s.Log.Has("condition=buried_snapshot"), s.Log.Has("condition=buried_writes"), s.Log.Has("has begun a timeline")) == nil
	})
	assert.OK(t, s.Stop())

	s, c := beginWith(t, dir, flags...)
	nt.AwaitBackup(t, place, etcdtest.Create(t, c, "last", "v"))
	await.Until(t, "a snapshot", func() bool { return s.Log.Has("made a backup") == nil })
	assert.OK(t, s.Stop())
	if log := s.Log.String(); strings.Contains(log, "condition=buried") || strings.Contains(log, "condition=backup_rival") {
		t.Error("the server on the real disk raises an alarm")
	}
	if got := run(t, nil, "backup", "list", "--from", place); strings.Contains(got.stdout, "buried") || strings.Contains(got.stdout, "lacks") {
		t.Errorf("the list shows a loss: %+v", got)
	}
	assert.Equal(t, restoredKey(t, place, "last"), "v")
}

func TestRestoredSnapshotContinuesItsStore(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for name, c := range map[string]struct{ elsewhere, named bool }{
		"from its destination":                {},
		"with --backup-store":                 {named: true},
		"from a file that was kept elsewhere": {elsewhere: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			place := t.TempDir()
			folder, flags := place, nt.RestoreIfEmptyFlags(place)
			if c.elsewhere {
				folder = t.TempDir()
			}
			s, client := beginWith(t, t.TempDir(), flags...)
			etcdtest.Create(t, client, "wanted", "v")
			assert.Equal(t, backUp(t, client, folder).code, 0)
			nt.Must[*clientv3.DeleteResponse](t)(client.Delete(t.Context(), "wanted"))
			store := nt.AwaitBackup(t, place, etcdtest.Create(t, client, "given up", "v"))
			assert.OK(t, s.Stop())
			if c.named {
				flags = append(flags, "--backup-store="+store.ID.String())
			}

			dir := filepath.Join(t.TempDir(), "data")
			got := run(t, nil, "restore", "--from", filepath.Join(folder, snapshotsIn(t, folder)[0].Name()), "--data-dir", dir)
			if warned := strings.Contains(got.stdout+got.stderr, "discards writes of timeline 1-"); got.code != 0 || warned == c.elsewhere {
				t.Fatalf("the restore: %+v", got)
			}
			s, client = beginWith(t, dir, flags...)
			revision := etcdtest.Create(t, client, "later", "v")
			if again := nt.AwaitBackup(t, place, revision); again.ID != store.ID || revision < lineage.RestoreDistance {
				t.Fatalf("the backup goes on as the store %s at revision %d, want %s", again.ID, revision, store.ID)
			}
			// Only a restore that has seen the later writes can give them up.
			if reported := s.Log.Has("has revisions 3 to 4, which this store lacks") == nil; reported != c.elsewhere {
				t.Fatalf("a loss is reported: %v, want %v", reported, c.elsewhere)
			} else if reported {
				runRemedy(t, s)
			}
			assert.OK(t, s.Stop())

			_, client = beginWith(t, t.TempDir(), flags...)
			assert.Equal(t, etcdtest.Get(t, client, "wanted")+etcdtest.Get(t, client, "later"), "vv")
		})
	}
}

// The members give up what they have seen. They report later writes of the old store, although those have lower revisions.
func TestSeveralMembersGiveUpOnlyWhatTheyHaveSeen(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for name, later := range map[string]bool{"nothing more is written": false, "an older copy writes": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			place, dir, old, m := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "copy"), nt.NewMembers(t, 3)
			flags := []string{"--backup-to", place, "--backup-continuous=10ms"}
			s, client := beginWith(t, dir, flags...)
			etcdtest.Create(t, client, "wanted", "v")
			assert.Equal(t, backUp(t, client, place).code, 0)
			assert.OK(t, s.Stop())
			assert.OK(t, os.CopyFS(old, os.DirFS(dir)))
			s, client = beginWith(t, dir, flags...)
			etcdtest.Create(t, client, "given up", "v")
			store := nt.AwaitBackup(t, place, etcdtest.Create(t, client, "given up too", "v"))
			assert.OK(t, s.Stop())

			var members []config.Options
			for i := range 2 {
				o := nt.Must[config.Options](t)(m.Options(i, config.ClusterStateNew, flags...))
				got := run(t, nil, "restore", "--from", filepath.Join(place, snapshotsIn(t, place)[0].Name()),
					"--data-dir", o.DataDir, "--name", o.Name, "--initial-cluster", o.InitialCluster, "--initial-advertise-peer-urls", m.Peers[i])
				assert.Equal(t, got.code, 0)
				members = append(members, o)
			}
			var unseen int64
			if later {
				s, client = beginWith(t, old, flags...)
				unseen = etcdtest.Create(t, client, "unseen", "v")
				await.Until(t, "the copy's timeline", func() bool {
					listed, err := archive.List(t.Context(), destination.NewReadDir(place))
					return err == nil && listed.Stores[0].Timelines[0].Lineage.Point().Tally.Revision == unseen
				})
				assert.OK(t, s.Stop())
			}
			a, b := nt.Begin(t, members[0]), nt.Begin(t, members[1])
			revision := etcdtest.Create(t, nt.ClientAs(t, "", b.Ready(t).Address()), "new", "v")
			assert.Equal(t, nt.AwaitBackup(t, place, revision).ID, store.ID)
			log := a.Log.String() + b.Log.String()
			assert.Equal(t, strings.Contains(log, "condition=buried_writes"), later)
			assert.Equal(t, strings.Contains(log, fmt.Sprintf("has revision %d, which this store lacks", unseen)), later)
		})
	}
}
