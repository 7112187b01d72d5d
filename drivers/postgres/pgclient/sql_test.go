package pgclient_test

import (
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func openDB(t *testing.T, source string) *sql.DB {
	t.Helper()
	config, _, err := pgclient.Parse(source)
	assert.OK(t, err)
	db, err := pgclient.OpenDB(source, config)
	assert.OK(t, err)
	t.Cleanup(func() { db.Close() })
	return db
}

func TestOpenDB(t *testing.T) {
	ctx := await.Context(t)
	server := pg.Run(t, pg.Options{})

	t.Run("values survive the settings for text", func(t *testing.T) {
		db := openDB(t, server.URL("postgres")+"&bytea_output=escape&pool_max_conns=3&statement_cache_capacity=0&default_query_exec_mode=exec")
		for kind, values := range map[string][]any{
			"bool": {true, false}, "int4": {int64(-1 << 31)}, "int8": {int64(-1 << 63), nil}, "bytea": {[]byte{0, 255, '\\'}, []byte{}}, "text": {"", "it's ü"},
		} {
			for _, want := range values {
				var got any
				assert.OK(t, db.QueryRowContext(ctx, "SELECT $1::"+kind, want).Scan(&got))
				assert.Equal(t, fmt.Sprintf("%#v", got), fmt.Sprintf("%#v", want))
			}
		}
	})

	t.Run("no statement stays in a pooler's session", func(t *testing.T) {
		bouncer, err := pg.StartBouncer(ctx, server, pg.BouncerOptions{PoolSize: 1})
		assert.OK(t, err)
		defer bouncer.Close()
		for range 2 {
			db := openDB(t, bouncer.URL("postgres"))
			tx, err := db.BeginTx(ctx, nil)
			assert.OK(t, err)
			stmt, err := tx.PrepareContext(ctx, "SELECT 1 / $1::int")
			assert.OK(t, err)
			_, err = stmt.ExecContext(ctx, 0)
			assert.Fails(t, err, "division by zero")
			assert.OK(t, stmt.Close())
			assert.Fails(t, tx.Commit(), "rollback")
			var kept int
			assert.OK(t, db.QueryRowContext(ctx, "SELECT count(*) FROM pg_prepared_statements WHERE name <> $1", "").Scan(&kept))
			assert.Equal(t, kept, 0)
		}
	})

	t.Run("a write whose answer is lost is not repeated", func(t *testing.T) {
		proxy, err := pg.StartProxy(server)
		assert.OK(t, err)
		defer proxy.Close()
		db := openDB(t, proxy.URL("postgres"))
		_, err = db.ExecContext(ctx, "CREATE TABLE written (n int)")
		assert.OK(t, err)
		proxy.CutAt("INSERT", pg.BeforeAnswer)
		if _, err = db.ExecContext(ctx, "INSERT INTO written VALUES (1)"); err == nil {
			t.Error("the write succeeded, although its answer was lost")
		}
		var rows int
		assert.OK(t, db.QueryRowContext(ctx, "SELECT count(*) FROM written").Scan(&rows))
		assert.Equal(t, rows, 1)
	})
}

// PoolConfig must not fail on a variable that the URL overrides.
func TestPoolConfigIgnoresEnvironment(t *testing.T) {
	config, _, err := pgclient.Parse("postgres://user@127.0.0.1:7/name?sslmode=disable")
	assert.OK(t, err)
	for _, name := range []string{
		"PGHOST", "PGPORT", "PGUSER", "PGCONNECT_TIMEOUT", "PGSSLMODE", "PGSSLROOTCERT", "PGSSLCERT", "PGSSLCERTMODE", "PGSSLNEGOTIATION",
		"PGTARGETSESSIONATTRS", "PGMINPROTOCOLVERSION", "PGMAXPROTOCOLVERSION", "PGCHANNELBINDING", "PGREQUIREAUTH",
	} {
		t.Setenv(name, "wrong")
	}
	pool, err := pgclient.PoolConfig("", config)
	assert.OK(t, err)
	c := pool.ConnConfig
	assert.Equal(t, fmt.Sprint(c.User, "@", c.Host, ":", c.Port, "/", c.Database), "user@127.0.0.1:7/name")
}

// The URL may say where the service of PGSERVICE is, or name another.
func TestPoolConfigWithService(t *testing.T) {
	file := filepath.Join(t.TempDir(), "services")
	assert.OK(t, os.WriteFile(file, []byte("[prod]\ndbname=name\n"), 0o600))
	for variable, query := range map[string]string{"prod": "", "stale": "&service=prod&pool_max_conn_lifetime=1d"} {
		t.Setenv("PGSERVICE", variable)
		source := "postgres://user@127.0.0.1:7?servicefile=" + file + query
		config, _, err := pgclient.Parse(source)
		assert.OK(t, err)
		pool, err := pgclient.PoolConfig(source, config)
		assert.OK(t, err)
		assert.Equal(t, fmt.Sprint(pool.ConnConfig.Port, "/", pool.ConnConfig.Database), "7/name")
	}
}
