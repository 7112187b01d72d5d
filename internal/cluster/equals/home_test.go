package equals_test

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// readOnlyStore returns a read-only database whose store has the key k and the given home. Version 0.6 has recorded none, which is 0.
func readOnlyStore(t *testing.T, home int64) (url string, makeWritable func()) {
	t.Helper()
	db, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	url = db.URL("postgres")
	log := nt.Must[*postgres.Log](t)(postgres.Open(ctx, postgres.Options{URL: url}))
	defer log.Close()
	b, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, []any{
		&mvcc.Founding{Member: &mvcc.Member{ClusterID: 1, Member: &pb.Member{ID: 1}}},
		&mvcc.Home{Name: home},
		&pb.PutRequest{Key: []byte("k"), Value: []byte("v")},
	})
	assert.OK(t, log.Append(ctx, drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Entries: b.Entries()}))
	nt.Must[string](t)(db.Query(ctx, "ALTER DATABASE postgres SET default_transaction_read_only = on"))
	return url, func() {
		nt.Must[string](t)(db.Query(ctx, "BEGIN READ WRITE; ALTER DATABASE postgres RESET default_transaction_read_only; COMMIT"))
	}
}

// The first start after an upgrade serves reads. The home is in the log before the first new revision is.
func TestReadOnlyDatabaseWithoutHome(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	url, makeWritable := readOnlyStore(t, 0)
	n, c := nt.StartEqual(t, url)
	assert.Equal(t, etcdtest.Get(t, c, "k"), "v")
	_, err := c.Put(await.Context(t), "k", "refused")
	assert.Fails(t, err, "unhealthy")
	makeWritable()
	await.Success(t, "a write", func(ctx context.Context) error {
		_, err := n.Data.Do(ctx, &pb.PutRequest{Key: []byte("k")}, 1)
		return err
	})
	assert.Equal(t, n.Data.Index().Home().Name != 0, true)
	assert.Equal(t, n.Data.Index().Rev, 3)
}

// A copy may lack writes, so the server serves nothing until it has raised the revision.
func TestReadOnlyCopyWaitsForRaise(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	url, makeWritable := readOnlyStore(t, 1)
	n := nt.Must[*nt.Node](t)(nt.Open(await.Context(t), nt.EqualOptions(t, url), new(testlog.Log).Logger()))
	nt.Run(t, n)
	waits := func() bool { return n.Store().Options().Conditions.Holds(condition.StorageFailing) }
	await.Until(t, "the server to say that it waits", waits)
	assert.Equal(t, n.Store().MemberID(), 0)
	makeWritable()
	await.Until(t, "the server to start", func() bool { return n.Store().MemberID() != 0 })
	assert.Equal(t, n.Data.Index().Compact > lineage.UnattendedDistance, true)
	await.Until(t, "the condition to end", func() bool { return !waits() })
}
