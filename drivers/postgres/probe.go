package postgres

import (
	"context"
	"errors"
	"fmt"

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

// lockHolderSQL finds another program's session that has a lock on the tables which excludes writes, or that a user of the tables waits
// for. It reads only the catalogs, so no such lock holds it up. The workers of autovacuum have no user, and give way by themselves.
const lockHolderSQL = `WITH own AS (SELECT pid, mode, granted FROM pg_locks
	WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
	AND relation IN (to_regclass('{schema}.log'), to_regclass('{schema}.head'), to_regclass('{schema}.ledger')))
SELECT pid, usename, coalesce(application_name, '') FROM pg_stat_activity
WHERE usename IS NOT NULL AND coalesce(application_name, '') NOT IN ('keelson', current_setting('application_name'))
AND pid IN (SELECT pid FROM own WHERE granted AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
	UNION SELECT unnest(pg_blocking_pids(pid)) FROM own)
ORDER BY cardinality(pg_blocking_pids(pid)), pid LIMIT 1`

// LockHolder returns a session of another program that keeps writes from the tables: its process ID, and words that describe it.
// The ID is "" if there is no such session. The error says why LockHolder could not look.
func (l *Log) LockHolder(ctx context.Context) (pid, who string, _ error) {
	err := l.exchangeIn(ctx, laneProbe, func(_ context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, l.q(lockHolderSQL)) // a database that hangs must not outlast the caller's context
		if errors.Is(err, errNoRow) {
			return nil
		} else if err == nil {
			pid, who = row[0], fmt.Sprintf("role %q, application %q", row[1], row[2])
		}
		return err
	})
	return pid, who, err
}

const codeTooManyConnections = "53300"
