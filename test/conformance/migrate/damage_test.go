package migrate

import (
	"database/sql"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/pg"
)

// hideRows runs statements without updating a Postgres index. The index then misses rows, as after a change of collation.
func hideRows(t *testing.T, s *pg.Server, database, index string, statements ...string) {
	t.Helper()
	ready := func(ready bool) string {
		return fmt.Sprintf(`UPDATE pg_index SET indisready = %v WHERE indexrelid = '%s'::regclass`, ready, index)
	}
	for _, statement := range append(append([]string{ready(false)}, statements...), ready(true)) {
		if _, err := s.QueryIn(t.Context(), database, statement); err != nil {
			t.Fatalf("%s: %v", statement, err)
		}
	}
}

// TestPostgresIndexes checks that a damaged index never makes a migration lose rows.
// This must hold even if Postgres prefers index scans, as it does for large tables.
func TestPostgresIndexes(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	for _, index := range []string{"kine_name_id_index", "kine_list_query_index", "kine_pkey", "kine_id_deleted_index"} {
		database := strings.TrimPrefix(index, "kine_")
		if _, err := s.Query(t.Context(), "CREATE DATABASE "+database); err != nil {
			t.Fatal(err)
		}
		url := "kine+" + s.URL(database)
		migrate(t, bigStore(t, 100), url, "--yes")
		hideRows(t, s, database, index, `INSERT INTO kine SELECT i, '/x' || i, 1, 0, 0, 0, 0, 'x', NULL FROM generate_series(102, 111) AS i`,
			`UPDATE kine SET prev_revision = 105 WHERE name = 'compact_rev_key'`)
		for _, setting := range []string{"enable_seqscan", "enable_hashagg", "enable_sort"} {
			if _, err := s.Query(t.Context(), fmt.Sprintf("ALTER DATABASE %s SET %s = off", database, setting)); err != nil {
				t.Fatal(err)
			}
		}
		to := "snapshot:" + filepath.Join(t.TempDir(), "snapshot")
		out, err := try(t, "keelson", "migrate", "--from", url, "--to", to)
		whole := err == nil && strings.Contains(out, "revision 111, compact revision 105, 110 keys, 110 changes")
		refused := err != nil && strings.Contains(out, "REINDEX TABLE kine")
		if !whole && !refused {
			t.Errorf("with damaged %s: error %v, want all rows or advice to reindex:\n%s", index, err, out)
		}
		t.Logf("with %s: whole %v, refused %v", index, whole, refused)
	}
}

// TestMariaDBNames checks that two names stay separate keys, even if the database's collation treats them as equal.
func TestMariaDBNames(t *testing.T) {
	source, _, _ := mariadb(t)
	migrate(t, bigStore(t, 10), "kine+"+source, "--yes")
	db, err := sql.Open("mysql", strings.TrimPrefix(source, "mysql://"))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	for _, statement := range []string{
		`INSERT INTO kine VALUES (12, '/x', 1, 0, 0, 0, 0, 'x', NULL), (13, '/X', 1, 0, 0, 11, 0, 'X', NULL)`,
		`UPDATE kine SET prev_revision = 13 WHERE name = 'compact_rev_key'`,
	} {
		if _, err := db.ExecContext(t.Context(), statement); err != nil {
			t.Fatal(err)
		}
	}
	if out := migrate(t, "kine+"+source, "snapshot:"+filepath.Join(t.TempDir(), "snapshot")); !strings.Contains(out, "revision 13, compact revision 13, 12 keys") {
		t.Error(out)
	}
}

// TestCheckRunning compares a source with a running server that has changed since the migration.
func TestCheckRunning(t *testing.T) {
	source, dir := "kine+sqlite:"+filepath.Join(t.TempDir(), "state.db"), t.TempDir()
	migrate(t, bigStore(t, 10), source, "--yes")
	migrate(t, source, "dir:"+filepath.Join(dir, "data"))
	s := start(t, "keelson", dir)
	check := func(ok bool, want ...string) {
		t.Helper()
		out, err := try(t, "keelson", "migrate", "--check", "--from", source, "--to", s.URL())
		for _, text := range want {
			if !strings.Contains(out, text) {
				t.Errorf("the output lacks %q:\n%s", text, out)
			}
		}
		if ok != (err == nil) || ok != strings.Contains(out, "complete: ") {
			t.Errorf("the check gave the wrong verdict: error %v, output:\n%s", err, out)
		}
	}
	key := func(i int) []byte { return fmt.Appendf(nil, "/registry/k%09d", i) }
	check(true, "10 keys are equal; 0 have changed since")
	must[*pb.PutResponse](t)(s.Put(t.Context(), &pb.PutRequest{Key: key(1), Value: []byte("new")}))
	must[*pb.PutResponse](t)(s.Put(t.Context(), &pb.PutRequest{Key: []byte("/another")}))
	check(true, "10 keys are equal; 0 have changed since")
	must[*pb.CompactionResponse](t)(s.Compact(t.Context(), &pb.CompactionRequest{Revision: s.revision(), Physical: true}))
	check(true, "9 keys are equal; 1 has changed since")
	must[*pb.DeleteRangeResponse](t)(s.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: key(2)}))
	check(true, "9 keys are equal; 1 has changed since")
	must[*pb.CompactionResponse](t)(s.Compact(t.Context(), &pb.CompactionRequest{Revision: s.revision(), Physical: true}))
	check(false, "8 keys are equal; 1 has changed since", `unknown  "/registry/k000000002"`, "1 key is unknown")
}

// bigStore returns a data directory with the keys of bigFile. Unlike the file, it keeps its revisions in a migration.
func bigStore(t *testing.T, keys int64) string {
	dir := filepath.Join(t.TempDir(), "data")
	run(t, "keelson", "snapshot", "restore", bigFile(t, keys), "--skip-hash-check", "--data-dir", dir)
	return dir
}
