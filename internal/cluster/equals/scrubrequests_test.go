package equals_test

import (
	"fmt"
	"os"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// overwrite puts one key n times, and compacts after each put.
func overwrite(t *testing.T, c *clientv3.Client, n int, opts ...clientv3.CompactOption) {
	t.Helper()
	for range n {
		r := nt.Must[*clientv3.PutResponse](t)(c.Put(await.Context(t), "k", largeValue))
		nt.Must[*clientv3.CompactResponse](t)(c.Compact(await.Context(t), r.Header.Revision, opts...))
	}
}

// If another server reaches the quota, the keeper still decides which entries may go.
func TestKeeperDecidesAtTheQuota(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const quota, dead, recent = "--quota-backend-bytes=4000000", 29, 12
	for name, c := range map[string]struct {
		keeper, other string // their --history-retention
		backup, kept  bool
	}{
		"backup":          {keeper: "0", other: "0", backup: true, kept: true},
		"longer history":  {keeper: "1h", other: "0", kept: true},
		"shorter history": {keeper: "0", other: "1h"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db := pg.Run(t, pg.Options{Settings: map[string]string{"autovacuum": "off"}})
			url, flags := db.URL("postgres"), []string{quota, "--name=keeper", "--history-retention=" + c.keeper}
			t.Run("leave dead rows", func(t *testing.T) {
				_, client := nt.StartEqual(t, url, "--history-retention=0")
				overwrite(t, client, dead, clientv3.WithCompactPhysical())
			})
			disk := t.TempDir()
			if c.backup {
				flags = append(flags, "--backup-continuous=1h", "--backup-to="+disk+"/backups")
			}
			keeper, _ := nt.StartEqual(t, url, flags...)
			await.Until(t, "the first server is the keeper", keeper.Store().Group.InCharge)
			if c.backup {
				await.Until(t, "the backup has begun", func() bool { covered, _ := keeper.Backups().Covers(1); return covered })
				assert.OK(t, os.Rename(disk, disk+".away")) // an early upload would free the versions
			}
			other, client := nt.StartEqual(t, url, quota, "--name=other", "--history-retention="+c.other)
			overwrite(t, client, recent)
			await.Success(t, "the keeper answers", other.Store().Group.(*equals.Group).Scrub)

			want := 1
			if c.kept {
				want += recent
			}
			got := nt.Must[string](t)(db.Query(t.Context(), fmt.Sprint("SELECT count(*) FROM keelson.log WHERE length(value) >= ", len(largeValue))))
			if got != fmt.Sprint(want) {
				t.Errorf("the log has %s versions of the key, want %d", got, want)
			}
		})
	}
}

// Without the alarm, a physical compaction through another server must not delete the history that the keeper retains.
func TestOnlyTheKeeperScrubsForAClient(t *testing.T) {
	t.Parallel()
	const versions = 5
	db := pg.Run(t, pg.Options{})
	keeper, _ := nt.StartEqual(t, db.URL("postgres"), "--name=keeper", "--history-retention=1h")
	await.Until(t, "the first server is the keeper", keeper.Store().Group.InCharge)
	_, client := nt.StartEqual(t, db.URL("postgres"), "--name=other", "--history-retention=0")
	overwrite(t, client, versions, clientv3.WithCompactPhysical())
	got := nt.Must[string](t)(db.Query(t.Context(), fmt.Sprint("SELECT count(*) FROM keelson.log WHERE length(value) >= ", len(largeValue))))
	assert.Equal(t, got, fmt.Sprint(versions))
}
