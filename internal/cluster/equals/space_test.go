package equals_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

var largeValue = strings.Repeat("v", 100_000)

// fillQuota writes until the quota is reached. It uses the given number of keys in turn.
func fillQuota(t *testing.T, c *clientv3.Client, keys int) {
	t.Helper()
	for i, ctx := 0, await.Context(t); ; i++ {
		_, err := c.Put(ctx, fmt.Sprint("k", i%keys), largeValue)
		if errors.Is(err, rpctypes.ErrNoSpace) {
			return
		}
		assert.OK(t, err)
	}
}

// compactAndDefragment compacts on one server, and defragments on another.
func compactAndDefragment(t *testing.T, compacting, defragmenting *clientv3.Client) error {
	t.Helper()
	ctx := await.Context(t)
	now := nt.Must[*clientv3.GetResponse](t)(compacting.Get(ctx, "none"))
	nt.Must[*clientv3.CompactResponse](t)(compacting.Compact(ctx, now.Header.Revision))
	_, err := defragmenting.Defragment(ctx, defragmenting.Endpoints()[0])
	return err
}

// Compact, defrag and disarm end a NOSPACE alarm, on any server and behind a pooler.
func TestNoSpaceOnPostgres(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	db := pg.Run(t, pg.Options{Settings: map[string]string{"autovacuum": "off"}}) // the snapshot of an ANALYZE would keep deleted rows
	bouncer := nt.Must[*pg.Bouncer](t)(pg.StartBouncer(t.Context(), db, pg.BouncerOptions{PoolSize: 16}))
	t.Cleanup(func() { _ = bouncer.Close() })
	for name, c := range map[string]struct {
		through             pg.Target
		compact, defragment int // server 0 is the keeper
		retention           string
	}{
		"keeper": {db, 1, 0, "0"}, "other": {db, 0, 1, "0"}, "pooler": {bouncer, 1, 1, "0"}, "history": {db, 1, 1, "1h"},
	} {
		t.Run(name, func(t *testing.T) {
			var clients [2]*clientv3.Client
			for i := range clients {
				_, clients[i] = nt.StartEqual(t, c.through.URL("postgres"), "--datastore-name="+name, fmt.Sprint("--name=s", i),
					"--quota-backend-bytes=4000000", "--history-retention="+c.retention)
			}
			fillQuota(t, clients[0], 3)
			assert.OK(t, compactAndDefragment(t, clients[c.compact], clients[c.defragment]))
			nt.Must[*clientv3.AlarmResponse](t)(clients[c.defragment].AlarmDisarm(await.Context(t), &clientv3.AlarmMember{}))
			for _, client := range clients {
				for range 5 {
					nt.Must[*clientv3.PutResponse](t)(client.Put(await.Context(t), "after", largeValue))
				}
			}
		})
	}
	// Dead rows and history raise no alarm. Each case writes one and a half times its quota.
	for name, c := range map[string]struct {
		through                     pg.Target
		quota, keys, bytes, servers int
		retention                   string
	}{
		"large": {db, 20e6, 1, 400_000, 1, "0"}, "small": {db, 4e6, 100, 1000, 1, "0"}, "pooled": {bouncer, 4e6, 3, 100_000, 1, "0"},
		"second": {db, 4e6, 1, 200_000, 2, "0"}, "retained": {db, 4e6, 1, 20_000, 1, "1h"}, "retained2": {db, 4e6, 1, 50_000, 2, "1h"},
	} {
		t.Run("dead rows/"+name, func(t *testing.T) {
			var client *clientv3.Client // of the last server. The first is the keeper
			for i := range c.servers {
				_, client = nt.StartEqual(t, c.through.URL("postgres"), "--datastore-name="+name, fmt.Sprint("--name=s", i),
					fmt.Sprint("--quota-backend-bytes=", c.quota), "--history-retention="+c.retention)
			}
			retains := c.retention != "0"
			for i := 0; retains && i < 9; i++ { // with these, a quarter of the history is less than a quarter of the table
				nt.Must[*clientv3.PutResponse](t)(client.Put(await.Context(t), fmt.Sprint("live", i), strings.Repeat("v", c.quota/20)))
			}
			var puts []clientv3.Op
			for i := range c.keys {
				puts = append(puts, clientv3.OpPut(fmt.Sprint(i), strings.Repeat("v", c.bytes)))
			}
			for i := range c.quota * 3 / 2 / (c.keys * c.bytes) {
				r := nt.Must[*clientv3.TxnResponse](t)(client.Txn(await.Context(t)).Then(puts...).Commit())
				nt.Must[*clientv3.CompactResponse](t)(client.Compact(await.Context(t), r.Header.Revision))
				if retains && i >= 3 && i%3 == 0 {
					versions := fmt.Sprintf("SELECT count(*) > 3 FROM %s.log WHERE length(value) = %d", name, c.bytes)
					if nt.Must[string](t)(db.Query(t.Context(), versions)) != "t" {
						t.Fatalf("after %d writes even the newest history is gone", i+1)
					}
				}
			}
		})
	}
	t.Run("live data", func(t *testing.T) {
		_, c := nt.StartEqual(t, db.URL("postgres"), "--quota-backend-bytes=4000000")
		fillQuota(t, c, 1000)
		err := compactAndDefragment(t, c, c)
		assert.Fails(t, err, "delete keys and compact")
		assert.Fails(t, err, "after the defragmentation the database still has") // released clients match this
		if got := reason.Of(err); got != reason.StillFull {
			t.Errorf("the reason is %q", got)
		}
		nt.Must[*clientv3.DeleteResponse](t)(c.Delete(await.Context(t), "k1", clientv3.WithPrefix()))
		assert.OK(t, compactAndDefragment(t, c, c))
	})
}
