package pgclient_test

import (
	"context"
	"database/sql"
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/internal/base/pgclient"
	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/pg"
)

func TestDriver(t *testing.T) {
	ctx := kt.Context(t)
	config, client, err := pgclient.Parse(pg.Run(t, pg.Options{}).URL("postgres") + "&pool_max_conns=3&statement_cache_capacity=0&default_query_exec_mode=exec")
	kt.OK(t, err)
	kt.Equal(t, len(client), 3)
	db := pgclient.OpenDB(config)
	defer db.Close()
	db.SetMaxOpenConns(1) // all steps share one connection, so each sees the state that the previous step left
	var got any
	for kind, values := range map[string][]any{
		"bool": {true, false}, "int2": {int64(-2)}, "int4": {int64(-1 << 31)}, "int8": {int64(-1 << 63), nil}, "bytea": {[]byte{0, 255, '\\'}, []byte{}},
	} {
		for _, want := range values {
			kt.OK(t, db.QueryRowContext(ctx, "SELECT $1::"+kind, want).Scan(&got))
			kt.Equal(t, fmt.Sprintf("%#v", got), fmt.Sprintf("%#v", want))
		}
	}
	var text string
	for _, want := range []string{"", "it's ü"} {
		kt.OK(t, db.QueryRowContext(ctx, "SELECT $1::text", want).Scan(&text))
		kt.Equal(t, text, want)
	}
	for query, want := range map[string]string{
		"SELECT now()": "unexpected type", "SELEC": "syntax error", "SELECT 1 WHERE false": "no rows", "SELECT 1/(2-n) FROM generate_series(1, 2) n": "division by zero",
	} {
		kt.Fails(t, db.QueryRowContext(ctx, query).Scan(&got), want)
	}

	create := "CREATE TABLE " + pgclient.Quote(`a "b"`) + " AS SELECT 1"
	tx, err := db.BeginTx(ctx, &sql.TxOptions{ReadOnly: true, Isolation: sql.LevelRepeatableRead})
	kt.OK(t, err)
	kt.OK(t, tx.QueryRow("SHOW transaction_isolation").Scan(&text))
	kt.Equal(t, text, "repeatable read")
	_, err = tx.Exec(create)
	kt.Fails(t, err, "read-only")
	kt.Fails(t, tx.Commit(), "has failed")

	// Each transaction creates the same table. That works only if a cancelled context and Rollback each undo the CREATE TABLE.
	short, cancel := context.WithCancel(ctx)
	defer cancel()
	tx, err = db.BeginTx(short, nil)
	for _, end := range []func(*sql.Tx) error{func(*sql.Tx) error { cancel(); return nil }, (*sql.Tx).Rollback, (*sql.Tx).Commit} {
		kt.OK(t, err)
		_, err = tx.Exec(create)
		kt.OK(t, err)
		kt.OK(t, end(tx))
		tx, err = db.BeginTx(ctx, nil)
	}
	kt.OK(t, err)
	_, err = tx.Exec(create)
	kt.Fails(t, err, "already exists")
	kt.OK(t, tx.Rollback())

	_, err = db.ExecContext(ctx, "SELECT pg_terminate_backend(pg_backend_pid())")
	kt.Fails(t, err, "terminating")
	kt.OK(t, db.QueryRowContext(ctx, "SELECT 1").Scan(&got))
}
