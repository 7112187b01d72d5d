package takeover

import (
	"fmt"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

// The store must show kine's create revisions although old rows were deleted by hand. It gives up only the history that it must.
func TestRowsDeletedByHand(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		d.Fill(t, 2)
		const rows = `INSERT INTO kine (id, name, created, deleted, create_revision, prev_revision, lease, value) VALUES
			(4, '/1', 0, 0, 2, 2, 0, 'v'), (5, '/1', 0, 0, 2, 4, 0, 'v'),
			(6, '/2', 0, 1, 3, 3, 0, 'v'), (7, '/2', 1, 0, 0, 6, 0, 'v'), (8, '/2', 0, 0, 7, 7, 0, 'v'), (9, '/1', 0, 0, 2, 5, 0, 'v')`
		for ids, compact := range map[string]int64{"4": -1, "2": 4, "2, 3, 4, 5, 6, 7": 9, "6": 7, "6, 7": 8} {
			d.Query(t, "DELETE FROM kine WHERE id > 1")
			d.Query(t, rows+`, (2, '/1', 1, 0, 0, 0, 0, 'v'), (3, '/2', 1, 0, 0, 0, 0, 'v')`)
			d.Query(t, "DELETE FROM kine WHERE id IN ("+ids+")")
			block(t, d)
			got := describe(t, d, run(t, d))
			if want := fmt.Sprintf("map[/1:2 /2:7], revision 9, compact %d, 0 findings", compact); got != want {
				t.Errorf("without the rows %s: got %s, want %s", ids, got, want)
			}
			_, err := Release(await.Context(t), options(d))
			assert.OK(t, err)
		}
	})
}

// describe returns the create revisions of a store's keys, and the result of its verification.
func describe(t *testing.T, d kinetest.Database, store string) string {
	ctx, o := await.Context(t), options(d)
	var log datastore.DraftLog
	var err error
	if d.File == "" {
		log, err = postgres.Open(ctx, postgres.Options{URL: d.URL, Name: store, ReadOnly: true, Logger: o.Logger})
	} else {
		log, err = datastore.ReopenSQLite(ctx, sqlite.Options{Path: directory{path: store}.database(), ReadOnly: true, Logger: o.Logger})
	}
	assert.OK(t, err)
	defer log.Close()
	created, dump := map[string]int64{}, mvcc.NewDump(mvcc.NewIndex())
	assert.OK(t, log.Scan(ctx, drivers.ScanOptions{Values: true}, func(entries []drivers.Entry) error {
		for i := range entries {
			assert.OK(t, dump.Add(&entries[i], func(r *mvcc.Row) error {
				var kv mvccpb.KeyValue
				err := proto.Unmarshal(r.KeyValue, &kv)
				created[string(kv.Key)] = kv.CreateRevision
				return err
			}))
		}
		return nil
	}))
	delete(created, "")
	sum, err := verify.Walk(ctx, log, verify.Options{Report: func(f verify.Finding) { t.Log(f) }})
	assert.OK(t, err)
	return fmt.Sprintf("%v, revision %d, compact %d, %d findings", created, sum.Revision, sum.Compact, sum.Findings)
}
