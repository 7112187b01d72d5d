package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

// tracesSQL needs only the primary key. The driver updates a row only to repair it, or in an upgrade of the schema.
const tracesSQL = "SELECT count(*), pg_stat_get_tuples_updated('{schema}.log'::regclass) FROM {schema}.log"

// Traces implements drivers.Exposed.
func (l *Log) Traces(ctx context.Context) (t drivers.Traces, _ error) {
	var rows int64
	var v *view
	err := l.readIn(ctx, laneChores, func(_ context.Context, c *pgconn.PgConn) (err error) { // a long log may take longer than Options.Answer
		v, err = l.readView(ctx, c, &viewQuery{
			above: everywhere, statements: []statement{{sql: l.q(tracesSQL)}},
			rows: func(_ int, row [][]byte) error {
				cols := columns{row: row}
				rows, t.Updates = cols.int8(), cols.int8()
				return cols.err("traces")
			},
		})
		return err
	})
	if errors.Is(err, drivers.ErrCorrupt) {
		t.Missing = true
		return t, nil
	}
	if err != nil {
		return t, fmt.Errorf("count the rows: %w", classify(err))
	}
	due := v.last.Position - v.mark
	for at := v.ledger.Next(0); at <= v.mark; at = v.ledger.Next(at) {
		due++
	}
	t.Missing = rows < due
	return t, nil
}
