package pgclient

import (
	"database/sql"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
)

// OpenDB returns a sql.DB that works through a connection pooler, provided that the caller prepares statements only in a transaction.
func OpenDB(source string, config *pgconn.Config) (*sql.DB, error) {
	c, err := PoolConfig(source, config)
	if err != nil {
		return nil, err
	}
	// The default mode keeps named statements in the session, which a pooler shares. The modes without a description send bytes as hex.
	c.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	return stdlib.OpenDB(*c.ConnConfig), nil
}
