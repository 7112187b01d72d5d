package migrate

import (
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/migrate/kine"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A key must keep its create revision although the row that created it was deleted by hand.
func TestCreateRowIsMissing(t *testing.T) {
	o := toSnapshot(t, Place{Kind: Kine, Dialect: kine.SQLite, Where: alteredTable(t, `DELETE FROM kine WHERE id = 3`)})
	_, err := Run(t.Context(), o)
	assert.Fails(t, err, "the history before revision 5")
	o.Accept = true
	mustRun(t, o)
	f, err := etcdfile.Open(o.To.Where, etcdfile.Options{})
	assert.OK(t, err)
	defer f.Close()
	created := map[string]int64{}
	assert.OK(t, changes(f, func(_ *etcdfile.Row, kv *mvccpb.KeyValue) error {
		created[string(kv.Key)] = kv.CreateRevision
		return nil
	}))
	assert.Equal(t, created["/a"], 3)
}
