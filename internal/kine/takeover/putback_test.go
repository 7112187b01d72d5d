package takeover

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func takenOver(t *testing.T, d kinetest.Database) kinetest.Database {
	d.Fill(t, 3)
	block(t, d)
	run(t, d)
	return d
}

func TestTablePutBack(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := takenOver(t, kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")})
	// reload does what reading a dump does to a table.
	reload := func(table string) {
		d.Query(t, "CREATE TABLE dumped AS TABLE "+table)
		d.Query(t, strings.Replace("DROP TABLE "+table, "DROP TABLE kine", d.DropSealed(), 1))
		d.Query(t, "ALTER TABLE dumped RENAME TO "+table)
	}
	for range 2 {
		d.Query(t, "VACUUM (FULL, FREEZE) keelson_v2_kine, keelson_note_v1")
		run(t, d)
		reload("kine")
		_, err := Run(await.Context(t), options(d))
		assert.Fails(t, err, "keelson kine accept")
		assert.OK(t, Accept(await.Context(t), options(d)))
		run(t, d)

		reload("kine") // a dump of the whole database
		reload("keelson_note_v1")
		run(t, d)
	}

	// The store is restored too, but the note is not: the operator follows the remedy, or the dump is older than the note.
	reload("kine")
	d.Query(t, "DROP SCHEMA keelson CASCADE")
	assert.OK(t, options(d).withLock(await.Context(t), func(s *tableAndStore) error { return s.makeStore(await.Context(t)) }))
	run(t, d)
	reload("kine")
	_, err := Run(await.Context(t), options(d))
	assert.Fails(t, err, "keelson kine accept")
}

// A write that reaches the store after Release has read it must not be lost.
func TestReleaseNoticesALateWrite(t *testing.T) {
	t.Parallel()
	d := takenOver(t, kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")})
	at(t, d, func(s *tableAndStore) error {
		h := kinetable.Handover{Store: "keelson", Aside: "aside", Freeze: postgres.FreezeSQL("keelson", 1)}
		assert.Fails(t, s.table.HandOver(t.Context(), s.status, h), "has just written")
		return nil
	})
	assert.Equal(t, stateOf(t, d), state{kinetable.Owned, true})
}

// Release 0.6 leaves no mark on the store. Its note still shows a dropped view, and the next start adds the mark.
func TestStoreWithoutMark(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := takenOver(t, kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")})
	const unmark = "COMMENT ON TABLE keelson.head IS NULL"
	d.Query(t, unmark)
	d.Query(t, "DROP VIEW kine")
	_, err := Run(await.Context(t), options(d))
	assert.Fails(t, err, "resets nothing")
	assert.OK(t, Accept(await.Context(t), options(d)))

	d.Query(t, unmark)
	run(t, d)
	d.Query(t, "DROP SCHEMA public CASCADE")
	for _, embedded := range []bool{false, true} {
		o := options(d)
		o.IfThere = embedded
		_, err = Run(await.Context(t), o)
		assert.Fails(t, err, "resets nothing")
	}
}
