package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	// tablesSQL changes when a dump is read in, or the database is copied.
	tablesSQL = `SELECT hashtextextended(concat_ws(' ', '{schema}.head'::regclass::oid, oid%s), 0) | 1 FROM pg_database WHERE datname = current_database()`
	// clusterSQL changes with a promotion, and with initdb: a new cluster gives out the same OIDs again.
	clusterSQL = `, ` + timelineSQL + `, (pg_control_system()).system_identifier`
)

// Home returns a number that changes whenever the log may have been replaced by an older copy, as far as the database tells. It is not 0.
func (l *Log) Home(ctx context.Context) (name int64, err error) {
	err = l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		ask := func(more string) error {
			return query(ctx, c, statement{sql: l.q(fmt.Sprintf(tablesSQL, more))}, func(row [][]byte) error {
				cols := columns{row: row}
				name = cols.int8()
				return cols.err("home")
			})
		}
		if err := ask(clusterSQL); !timelineUnavailable(err) {
			return err
		}
		return ask("")
	})
	if err != nil {
		return 0, fmt.Errorf("identify the database: %w", classify(err))
	}
	return name, nil
}
