package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

// Probe opens and closes one connection, as Open would with the files as they are now. It ignores Options.Database.
// No error contains a password.
func Probe(ctx context.Context, opts Options) error {
	opts.Database = nil
	l := newLog(opts.withDefaults())
	config, err := l.opts.ConnConfig()
	if err != nil {
		return err
	}
	l.configure(config)
	c, err := pgconn.ConnectConfig(markConnecting(ctx), config)
	if err != nil {
		return classify(err)
	}
	_ = c.Close(ctx) // the login has worked
	return nil
}

// CheckTables returns what would make the next Open refuse the tables, or find them empty. The error says why it could not look.
func (l *Log) CheckTables(ctx context.Context) (fault string, _ error) {
	err := l.exchangeIn(ctx, laneLoads, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, l.q(`SELECT coalesce(min(oid::regclass::text), '') FROM pg_class
WHERE relpersistence <> 'p' AND oid IN (to_regclass('{schema}.log'), to_regclass('{schema}.head'), to_regclass('{schema}.ledger'))`))
		if err != nil {
			return err
		}
		if row[0] != "" {
			fault = "a crash of the database would empty an unlogged table: ALTER TABLE " + row[0] + " SET LOGGED"
		} else if err = l.examineRights(ctx, c); errors.Is(err, drivers.ErrReadOnly) {
			fault = err.Error()
			return nil
		}
		return err
	})
	return fault, err
}

const codeTooManyConnections = "53300"
