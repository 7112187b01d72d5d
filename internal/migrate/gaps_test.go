package migrate

import (
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A key must keep its create revision although the row that created it was deleted by hand.
func TestCreateRowIsMissing(t *testing.T) {
	o := toSnapshot(t, Place{Kind: Kine, Dialect: kinetable.SQLite, Where: alteredTable(t, `DELETE FROM kine WHERE id = 3`)})
	_, err := Run(t.Context(), o)
	assert.Fails(t, err, "the history before revision 5")
	o.Accept = true
	mustRun(t, o)
	f, err := etcdfile.Open(o.To.Where, etcdfile.Options{})
	assert.OK(t, err)
	defer f.Close()
	created := map[string]int64{}
	assert.OK(t, changes(t.Context(), f, func(_ *etcdfile.Row, kv *mvccpb.KeyValue) error {
		created[string(kv.Key)] = kv.CreateRevision
		return nil
	}))
	assert.Equal(t, created["/a"], 3)
}

// A swollen history is left behind without --yes. A watch from the new compact revision must still get the delete that is there.
func TestSwollenHistoryIsLeftBehind(t *testing.T) {
	for valueBytes, compact := range map[int]int64{10: -1, 20_000: 2001} {
		file := alteredTable(t, fmt.Sprintf(`DELETE FROM kine WHERE id > 1; UPDATE kine SET prev_revision = 0;
			WITH RECURSIVE n(id) AS (SELECT 2 UNION ALL SELECT id + 1 FROM n LIMIT 3000)
			INSERT INTO kine SELECT id, '/k', id IN (2, 2002), id = 2001, iif(id < 2002, 2, 2002), iif(id = 2, 0, id - 1), 0, zeroblob(%d), NULL FROM n`, valueBytes))
		o := toSnapshot(t, Place{Kind: Kine, Dialect: kinetable.SQLite, Where: file})
		var plan Plan
		o.Plan = func(p Plan) { plan = p }
		mustRun(t, o)
		assert.Equal(t, plan.Source.Compact, compact)
		assert.Equal(t, strings.Contains(fmt.Sprint(plan.Notes), "before revision 2001 is left behind"), compact > 0)
		f, err := etcdfile.Open(o.To.Where, etcdfile.Options{})
		assert.OK(t, err)
		var deletes []int64
		assert.OK(t, changes(t.Context(), f, func(row *etcdfile.Row, _ *mvccpb.KeyValue) error {
			if row.Tombstone {
				deletes = append(deletes, row.Main)
			}
			return nil
		}), f.Close())
		assert.Equal(t, fmt.Sprint(deletes), "[2001]")
	}
}
