package migrate

import (
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/server/config"
)

// run executes statements on an SQLite file. Each statement gets a new connection, because an existing connection would not
// notice an edit of sqlite_schema.
func run(t *testing.T, path string, statements ...string) {
	t.Helper()
	for _, s := range statements {
		db, err := sql.Open("sqlite3", path)
		if err == nil {
			_, err = db.ExecContext(t.Context(), s)
			err = errors.Join(err, db.Close())
		}
		if err != nil {
			t.Fatalf("execute %s: %v", s, err)
		}
	}
}

// unindexed creates a damaged kine table with three keys. The SQL indexes on the column "name" contain only the key /a.
func unindexed(t *testing.T) (path string) {
	t.Helper()
	path = fill(t, []kinetable.Change{{ID: 1, Name: kinetable.CompactName, Created: true, PrevRevision: 5}, {ID: 3, Name: "/a", Created: true, Value: []byte("a")}})
	run(t, path,
		`CREATE TABLE aside AS SELECT * FROM sqlite_schema WHERE name LIKE 'kine_name%'`,
		`PRAGMA writable_schema=ON; DELETE FROM sqlite_schema WHERE name LIKE 'kine_name%'`,
		`INSERT INTO kine VALUES (4, '/b', 1, 0, 0, 0, 0, 'b', NULL), (5, '/c', 1, 0, 0, 0, 0, 'c', NULL)`,
		`PRAGMA writable_schema=ON; INSERT INTO sqlite_schema SELECT * FROM aside`,
		`DROP TABLE aside`,
	)
	return path
}

// withForeignWAL creates a database that was restored from a backup, with a newer WAL left next to the database.
func withForeignWAL(t *testing.T) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "state.db")
	before := fill(t, []kinetable.Change{{ID: 1, Name: kinetable.CompactName, Created: true}})
	db, err := sql.Open("sqlite3", before+"?_journal_mode=WAL")
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	db.SetMaxOpenConns(1)
	insert := func(from, to int) {
		t.Helper()
		_, err := db.ExecContext(t.Context(), `WITH RECURSIVE n(id) AS (SELECT ? UNION ALL SELECT id + 1 FROM n WHERE id < ?)
			INSERT INTO kine SELECT id, '/' || (id * 7919 % 10007), 1, 0, 0, 0, 0, zeroblob(100), NULL FROM n`, from, to)
		if err != nil {
			t.Fatal(err)
		}
	}
	move := func(from, to string) {
		t.Helper()
		b, err := os.ReadFile(from)
		if err = errors.Join(err, os.WriteFile(to, b, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	checkpoint := func() {
		t.Helper()
		if _, err := db.ExecContext(t.Context(), `PRAGMA wal_checkpoint(TRUNCATE)`); err != nil {
			t.Fatal(err)
		}
	}
	insert(2, 2000)
	checkpoint()
	move(before, path)
	insert(2001, 2300)
	checkpoint()
	insert(2301, 2301)
	move(before+"-wal", path+"-wal")
	return path
}

// alteredTable creates a small valid table and runs statements on it.
func alteredTable(t *testing.T, statements ...string) (path string) {
	t.Helper()
	path = fill(t, []kinetable.Change{
		{ID: 1, Name: kinetable.CompactName, Created: true}, {ID: 3, Name: "/a", Created: true, Value: []byte("a")}, {ID: 4, Name: "/b", Created: true, Value: []byte("b")},
		{ID: 5, Name: "/a", CreateRevision: 3, PrevRevision: 3, Value: []byte("c")}, {ID: 6, Name: "/b", Deleted: true, CreateRevision: 4, PrevRevision: 4},
	})
	run(t, path, statements...)
	return path
}

// TestDamagedSource checks that a damaged kine database is refused with advice, and that no target is created.
func TestDamagedSource(t *testing.T) {
	cut := alteredTable(t)
	if err := os.Truncate(cut, 20_000); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct{ path, says string }{
		"an index without rows":   {unindexed(t), "REINDEX"},
		"the log of another file": {withForeignWAL(t), "state.db-wal does not belong to it"},
		"a file that was cut":     {cut, ".recover"},
		"an id that two rows have": {alteredTable(t, `CREATE TABLE other AS SELECT * FROM kine`, `DROP TABLE kine`, `ALTER TABLE other RENAME TO kine`,
			`INSERT INTO kine SELECT * FROM kine WHERE id = 4`), "two rows have the id 4"},
		"no name":                  {alteredTable(t, `UPDATE kine SET name = NULL WHERE id = 4`), "the id 4 has no name"},
		"an empty name":            {alteredTable(t, `UPDATE kine SET name = '' WHERE id = 4`), "the id 4 has no name"},
		"a name that is no text":   {alteredTable(t, `UPDATE kine SET name = CAST(name AS BLOB) WHERE id = 4`), "the id 4"},
		"text in place of numbers": {alteredTable(t, `UPDATE kine SET prev_revision = 'secret' WHERE id = 5`), "the id 5"},
	} {
		to := filepath.Join(t.TempDir(), "snapshot")
		_, err := Run(t.Context(), Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: c.path}, To: Place{Kind: Snapshot, Where: to}, Accept: true, Logger: quiet()})
		if !errors.Is(err, kinetable.ErrDamaged) || !strings.Contains(err.Error(), c.says) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: got %v, want ErrDamaged with advice and without secrets", name, err)
		}
		if _, err := os.Stat(to); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s: there is a target: %v", name, err)
		}
	}
}

// TestDamagedLog checks that a Keelson log with a corrupt value is refused.
func TestDamagedLog(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	mustRun(t, Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: alteredTable(t)}, To: Place{Kind: KeelsonDir, Where: dir}, Member: config.Default()})
	path, err := datadir.DatabasePath(dir)
	if err != nil {
		t.Fatal(err)
	}
	run(t, path, `UPDATE log SET value = x'0000' WHERE value = x'63'`)
	_, err = Run(t.Context(), Options{From: Place{Kind: KeelsonDir, Where: dir}, To: Place{Kind: Snapshot, Where: filepath.Join(t.TempDir(), "snapshot")}, Member: config.Default(), Logger: quiet()})
	if !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(err.Error(), "keelson check") {
		t.Error(err)
	}
}

// TestRepairedSource checks the advice in the error for a damaged SQL index: REINDEX must repair the source.
func TestRepairedSource(t *testing.T) {
	path := unindexed(t)
	run(t, path, `REINDEX`)
	proof := mustRun(t, Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: path}, To: Place{Kind: Snapshot, Where: filepath.Join(t.TempDir(), "snapshot")}})
	if proof.Target.Keys != 3 {
		t.Errorf("unexpected result: %+v", proof)
	}
}

// TestNulls checks that NULL is read as 0 or as an empty value, as in kine.
func TestNulls(t *testing.T) {
	path := alteredTable(t, `UPDATE kine SET deleted = NULL, create_revision = NULL, lease = NULL, value = NULL WHERE id = 3`)
	if proof := mustRun(t, Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: path}, To: Place{Kind: Snapshot, Where: filepath.Join(t.TempDir(), "snapshot")}}); proof.Target.Rows != 5 {
		t.Errorf("unexpected result: %+v", proof)
	}
}

// The migration must report a lost row, even if the SQL indexes are intact. The test deletes a row that a later row refers to.
func TestLostRows(t *testing.T) {
	for lost, says := range map[int]string{
		3: `1 existing change follows a missing one, the first for "/a" before revision 5`,
		4: `1 existing change follows a missing one, the first for "/b" before revision 6`,
	} {
		path := alteredTable(t, fmt.Sprintf(`DELETE FROM kine WHERE id = %d`, lost))
		o := Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: path}, To: Place{Kind: Snapshot, Where: filepath.Join(t.TempDir(), "snapshot")}, Logger: quiet()}
		if _, err := Run(t.Context(), o); !errors.Is(err, ErrLoss) || !strings.Contains(err.Error(), says) {
			t.Errorf("without row %d: %v", lost, err)
		}
		o.Accept = true
		if proof := mustRun(t, o); proof.Target.Keys != 1 {
			t.Errorf("without row %d: %+v", lost, proof)
		}
	}
}
