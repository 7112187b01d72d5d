package equals_test

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// A server that meets a damaged value of another server keeps serving. Only that key fails, until it is overwritten.
func TestDamagedValueOnPostgres(t *testing.T) {
	t.Parallel()
	db, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	_, writer := nt.StartEqual(t, db.URL("postgres"))
	_, follower := nt.StartEqual(t, db.URL("postgres"))
	nt.Must[string](t)(db.Query(ctx, `CREATE FUNCTION flip() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.value = 'replicas=9'; RETURN NEW; END $$;
CREATE TRIGGER flip BEFORE INSERT ON keelson.log FOR EACH ROW WHEN (NEW.value = 'replicas=1') EXECUTE FUNCTION flip()`))
	put, get := nt.Must[*clientv3.PutResponse](t), nt.Must[*clientv3.GetResponse](t)
	put(writer.Put(ctx, "web", "replicas=1"))
	put(writer.Put(ctx, "db", "replicas=2"))
	_, starter := nt.StartEqual(t, db.URL("postgres"))
	for _, c := range []*clientv3.Client{follower, starter} {
		assert.Equal(t, string(get(c.Get(ctx, "db")).Kvs[0].Value), "replicas=2")
		_, err := c.Get(ctx, "web")
		assert.Fails(t, err, `value of key "web" at revision 2 is damaged`)
	}
	put(follower.Put(ctx, "web", "replicas=3"))
	assert.Equal(t, string(get(starter.Get(ctx, "web")).Kvs[0].Value), "replicas=3")
}
