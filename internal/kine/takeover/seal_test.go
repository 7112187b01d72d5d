package takeover

import (
	"log/slog"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// wantSealed runs a statement of kine's start, and one of its reads. The query of earlier Keelsons must always work.
func wantSealed(t *testing.T, d kinetest.Database, want bool) {
	t.Helper()
	for _, query := range []string{`CREATE INDEX IF NOT EXISTS kine_name_index ON kine (name)`, `SELECT MAX(id) FROM kine WHERE name = '/1'`} {
		if _, err := d.Try(t, query); (err != nil) != want {
			t.Errorf("%s: got the error %v, want one: %v", query, err, want)
		}
	}
	d.Query(t, `SELECT COALESCE(MAX(id), 0) FROM kine`)
}

// unseal leaves the table as releases before 0.5 do: it only refuses writes.
func unseal(t *testing.T, d kinetest.Database) {
	t.Helper()
	at(t, d, func(s *tableAndStore) error { return s.table.Unseal(t.Context()) })
}

func TestKineCannotRead(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		wantSealed(t, takenOver(t, d), true)

		unseal(t, d)
		wantSealed(t, d, false)
		_, err := d.Try(t, insert)
		assert.Fails(t, err, "keelson kine release")
		run(t, d)
		wantSealed(t, d, true)

		_, err = Release(t.Context(), options(d))
		assert.OK(t, err)
		wantSealed(t, d, false)
		d.Query(t, insert)
		if d.File != "" {
			assert.Equal(t, d.Query(t, `PRAGMA integrity_check`), "ok")
			assert.Equal(t, d.Query(t, `SELECT sql FROM sqlite_master WHERE sql LIKE '%keelson%'`), "")
		}

		// The command of an earlier release leaves the seal.
		at(t, d, func(s *tableAndStore) error { return s.table.Seal(t.Context()) })
		r, err := Release(t.Context(), options(d))
		assert.OK(t, err)
		assert.Equal(t, r.WasBlocked, true)
		wantSealed(t, d, false)
	})
}

func TestSealInPostgres(t *testing.T) {
	t.Parallel()
	public := takenOver(t, kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")})
	public.Query(t, "CREATE SCHEMA a")
	d := takenOver(t, kinetest.Database{URL: public.URL + "&search_path=a"})
	unseal(t, d)
	wantSealed(t, d, false)
	wantSealed(t, public, true)

	// A role that does not own the table serves, and says that the seal is missing.
	public.Query(t, "CREATE ROLE guest IN ROLE pg_read_all_data")
	guest := kinetest.Database{URL: d.URL + "&role=guest"}
	run(t, guest)
	conditions := condition.NewList(slog.New(slog.DiscardHandler))
	Watch(t.Context(), options(guest), conditions)()
	assert.Equal(t, conditions.Holds(condition.KineUnnoted), true)
	public.Query(t, "ALTER TABLE a.kine OWNER TO guest")
	Watch(t.Context(), options(guest), conditions)()
	assert.Equal(t, conditions.Holds(condition.KineUnnoted), true) // the role may not create the view
	wantSealed(t, d, true)
	public.Query(t, "GRANT CREATE ON SCHEMA a TO guest")
	public.Query(t, "GRANT UPDATE ON a.keelson_note_v1 TO guest")
	Watch(t.Context(), options(guest), conditions)()
	assert.Equal(t, conditions.Holds(condition.KineUnnoted), false)
	d.WantNoCopy(t)
}
