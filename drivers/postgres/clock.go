package postgres

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

const nowSQL = `SELECT (extract(epoch FROM clock_timestamp()) * 1000)::int8`

// Now returns the time by the database's clock, which is the same for all servers.
func (l *Log) Now(ctx context.Context) (now time.Time, err error) {
	err = l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return query(ctx, c, statement{sql: nowSQL}, func(row [][]byte) error {
			cols := columns{row: row}
			now = time.UnixMilli(cols.int8())
			return cols.err("time")
		})
	})
	if err != nil {
		return time.Time{}, fmt.Errorf("read the database's clock: %w", classify(err))
	}
	return now, nil
}
