package kinetest

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// Copy returns kine's rows in Postgres, read with the statement that Kamaji's migration uses.
func (d Database) Copy(t testing.TB) (string, error) {
	t.Helper()
	ctx := await.Context(t)
	config, _, err := pgclient.Parse(d.URL)
	assert.OK(t, err)
	conn, err := pgconn.ConnectConfig(ctx, config)
	assert.OK(t, err)
	defer conn.Close(ctx)
	var rows strings.Builder
	_, err = conn.CopyTo(ctx, &rows, "COPY kine TO STDOUT")
	return rows.String(), err
}

// WantNoCopy checks that Postgres refuses Copy because of the seal.
func (d Database) WantNoCopy(t testing.TB) {
	t.Helper()
	_, err := d.Copy(t)
	assert.Fails(t, err, `cannot copy from view "kine"`)
}

// DropSealed returns the statement with which an operator drops kine's table after a takeover.
func (d Database) DropSealed() string {
	if d.File == "" {
		return "DROP VIEW kine"
	}
	return "DROP TABLE kine"
}
