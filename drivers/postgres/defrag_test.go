package postgres

import (
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// A rewrite waits for another server's vacuum, and lets appends pass meanwhile.
func TestRewriteTakesTurns(t *testing.T) {
	for name, c := range map[string]struct {
		other    string
		rewrites bool
	}{
		"vacuum":  {"SELECT", true},
		"measure": {usedSQL, true},
		"rewrite": {"CLUSTER {schema}.log USING log_pkey", false},
	} {
		t.Run(name, func(t *testing.T) {
			const fileSQL = "SELECT pg_relation_filenode('{schema}.log')"
			ctx, o := t.Context(), place(t)
			l := idle(t, o)
			measured := sql(t, o, l.q(fileSQL))
			other, err := pgconn.Connect(ctx, o.URL)
			assert.OK(t, err)
			defer other.Close(ctx)
			assert.OK(t, run(ctx, other, l.q("BEGIN; LOCK {schema}.log IN SHARE UPDATE EXCLUSIVE MODE")))

			done := make(chan error, 1)
			go func() { done <- l.rewrite(ctx, measured) }()
			await.Until(t, "the rewrite waits", func() bool {
				return len(done) > 0 || sql(t, o, "SELECT count(*) FROM pg_locks WHERE relation = '{s}.log'::regclass AND NOT granted") != "0"
			})
			put(t, l, 1)
			left, err := queryRow(ctx, other, l.q(c.other+"; "+fileSQL))
			assert.OK(t, err)
			assert.OK(t, run(ctx, other, commitSQL))
			assert.OK(t, await.Value(t, "the rewrite", done))
			if got := sql(t, o, l.q(fileSQL)) != left[0]; got != c.rewrites {
				t.Errorf("rewritten: got %v, want %v", got, c.rewrites)
			}
		})
	}
}

// Providers limit temporary files. PostgreSQL 18 would sort the table in such files, and any version would use them to build the
// index in parallel.
func TestRewriteNeedsNoTemporaryFiles(t *testing.T) {
	slow.Test(t)
	o := place(t)
	o.URL += "&temp_file_limit=64kB&maintenance_work_mem=64MB"
	l := idle(t, o)
	// The rows are not in the order of their positions, as in a table whose free space has been reused.
	sql(t, o, `INSERT INTO {s}.log (position, kind, meta, value)
		SELECT n, 1, '', convert_to(repeat('v', 1500), 'UTF8') FROM generate_series(1, 50000) n ORDER BY hashint4(n); ANALYZE {s}.log`)
	defer sql(t, o, "TRUNCATE {s}.log")
	assert.OK(t, l.Rewrite(t.Context()))
}
