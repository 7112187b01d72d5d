package takeover

import (
	"testing"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// sealOf05 is the whole seal of release 0.5.
const sealOf05 = "ALTER TABLE kine RENAME COLUMN name TO name_sealed_by_keelson_v1"

// relationsOfKine lists kine's table, indexes and sequence, with any prefix.
const relationsOfKine = `SELECT relname, relkind FROM pg_class WHERE relname LIKE '%kine%' ORDER BY 1`

// filledInPostgres returns a blocked table with three keys.
func filledInPostgres(t *testing.T) kinetest.Database {
	d := kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}
	d.Fill(t, 3)
	block(t, d)
	return d
}

func wantOrigin(t *testing.T, d kinetest.Database, want kinetable.Origin) {
	t.Helper()
	at(t, d, func(s *tableAndStore) error {
		got, err := s.table.Origin(t.Context(), s.status, s.store.name())
		assert.Equal(t, got, want)
		return err
	})
}

func TestCopyFailsUntilRelease(t *testing.T) {
	t.Parallel()
	d := filledInPostgres(t)
	relations := d.Query(t, relationsOfKine)
	rows, err := d.Copy(t)
	assert.OK(t, err)
	run(t, d)
	d.WantNoCopy(t)
	wantOrigin(t, d, kinetable.Noted)

	_, err = Release(t.Context(), options(d))
	assert.OK(t, err)
	assert.Equal(t, d.Query(t, relationsOfKine), relations)
	after, err := d.Copy(t)
	assert.OK(t, err)
	assert.Equal(t, after, rows)
}

// A start completes each seal that an earlier release can leave, and Unseal removes it.
func TestSealIsCompleted(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := filledInPostgres(t)
	relations := d.Query(t, relationsOfKine)
	run(t, d)
	for name, leave := range map[string]func(){
		"0.2 to 0.4 only block": func() { unseal(t, d) },
		"0.5 renames the column": func() {
			unseal(t, d)
			d.Query(t, sealOf05)
		},
		"the downgrade of 0.5 renames the view's column": func() { d.Query(t, "ALTER TABLE kine RENAME COLUMN name_sealed_by_keelson_v1 TO name") },
	} {
		t.Log(name)
		leave()
		run(t, d)
		d.WantNoCopy(t)
		wantSealed(t, d, true)
		wantOrigin(t, d, kinetable.Noted)

		leave()
		unseal(t, d)
		assert.Equal(t, d.Query(t, relationsOfKine), relations)
		wantSealed(t, d, false)
		wantOrigin(t, d, kinetable.Noted)
		run(t, d)
	}
}

// Neither a seal nor its removal may change what the note says about a copy that was put back.
func TestSealKeepsTheVerdictOfTheNote(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := filledInPostgres(t)
	run(t, d)
	for _, c := range []struct {
		change string
		want   kinetable.Origin
	}{
		{"UPDATE keelson_note_v1 SET kine_oid = 1, noted_by = txid_current()", kinetable.Replaced},
		{"UPDATE keelson_note_v1 SET kine_oid = 'kine'::regclass", kinetable.Unnoted},
	} {
		d.Query(t, c.change)
		unseal(t, d)
		wantOrigin(t, d, c.want)
		at(t, d, func(s *tableAndStore) error { return s.table.Seal(t.Context()) })
		wantOrigin(t, d, c.want)
	}
}

func TestViewHasTheOwnerAndReadersOfTheTable(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := filledInPostgres(t)
	for _, statement := range []string{
		`CREATE ROLE "the tenant"`, `CREATE ROLE reader`, `CREATE ROLE stranger`,
		`ALTER TABLE kine OWNER TO "the tenant"`, `GRANT SELECT ON kine TO reader`, `ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO stranger, PUBLIC`,
	} {
		d.Query(t, statement)
	}
	run(t, d)
	assert.Equal(t, d.Query(t, `SELECT viewowner FROM pg_views WHERE viewname = 'kine'`), "the tenant")
	assert.Equal(t, kinetest.Database{URL: d.URL + "&role=reader"}.Rows(t), d.Rows(t))
	_, err := kinetest.Database{URL: d.URL + "&role=stranger"}.Try(t, "TABLE kine")
	assert.Fails(t, err, "permission denied")
}

// An operator who drops the view leaves the table behind it. Its rows stay until Drop, and take no name that kine needs.
func TestViewDropped(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := filledInPostgres(t)
	relations := d.Query(t, relationsOfKine)
	rows := d.Rows(t)
	run(t, d)
	orphan := "keelson_old_" + d.Query(t, "SELECT 'keelson_v2_kine'::regclass::oid") + "_kine"
	for range 2 {
		d.Query(t, "DROP VIEW kine")
		assert.OK(t, Accept(t.Context(), options(d)))
		run(t, d)
		d.WantNoCopy(t)
	}
	assert.Equal(t, d.Query(t, "SELECT * FROM "+orphan+" ORDER BY id"), rows)
	assert.Equal(t, d.Query(t, `SELECT count(*) FROM pg_class WHERE relname LIKE 'kine\_%'`), "0")

	d.Query(t, "DROP VIEW kine")
	assert.OK(t, Accept(t.Context(), options(d)))
	assert.OK(t, Drop(t.Context(), options(d)))
	d.Query(t, "DROP TABLE keelson_v2_kine CASCADE")
	d.Fill(t, 1)
	assert.Equal(t, d.Query(t, relationsOfKine), relations)
}
