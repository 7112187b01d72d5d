package postgres

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

// downgradeSQL undoes Log.switchSchema. The rows keep their checksums: older servers ignore the column, and the next upgrade uses it.
const downgradeSQL = `ALTER TABLE {schema}.head RENAME COLUMN id_in_schema_2 TO id;
UPDATE {schema}.head SET version = 1, digest = 0, unchecked = 0, reached = 0, seal = 0 WHERE id = 1;
DELETE FROM {schema}.ledger WHERE true;
COMMIT`

// Downgrade converts a log to schema 1, which versions of Keelson without checksums can use. It checks every row and converts the log in
// one transaction, and loses no write. It does not change a log of schema 1, so it is safe to repeat. The role must own the tables.
//
// Errors: drivers.ErrLocked while a server runs, ErrCorrupt if anything is damaged, and those of Open.
func Downgrade(ctx context.Context, opts Options) error {
	opts = opts.withDefaults()
	opts.ReadOnly = false
	err := opts.validate()
	if err == nil {
		l := newLog(opts)
		err = errors.Join(l.downgrade(ctx), l.Close())
	}
	if err != nil {
		return fmt.Errorf("downgrade the log %s: %w", opts.Name, classify(err))
	}
	return nil
}

func (l *Log) downgrade(ctx context.Context) error {
	if err := l.connect(ctx); err != nil {
		return err
	}
	c, err := l.acquire(ctx, laneChores)
	if err != nil {
		return err
	}
	// All further statements run in one transaction. Its lock on the table "head" keeps the log as it is.
	l.frozen = &snapshotTx{log: l, mu: new(sync.Mutex), conn: c}
	var version int
	err = l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) (err error) {
		version, err = l.lockForDowngrade(ctx, c)
		return err
	})
	if err != nil {
		return err
	}
	var findings []string
	if err := l.Check(ctx, func(finding string) { findings = append(findings, finding) }); err != nil {
		return err
	}
	if len(findings) > 0 {
		return fmt.Errorf("%w: an older Keelson would not notice that, so nothing was changed. keelson check lists all findings. The first is: %s", drivers.ErrCorrupt, findings[0])
	}
	if version == 1 {
		return nil
	}
	return l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error { return run(ctx, c, l.q(downgradeSQL)) })
}

// lockForDowngrade begins the transaction of a downgrade, and returns the schema's version.
func (l *Log) lockForDowngrade(ctx context.Context, c *pgconn.PgConn) (version int, err error) {
	switch version, err = l.version(ctx, c); {
	case err != nil:
		return 0, err
	case version == 0:
		return 0, fmt.Errorf("%w: there is none in schema %s", drivers.ErrForeign, l.opts.Name)
	case version > schemaVersion:
		return 0, newerSchema(version)
	}
	// Look for servers before the lock too, because it would stop them.
	if err := l.checkUnused(ctx, c); err != nil {
		return 0, err
	}
	err = run(ctx, c, l.q(beginSQL+"; "+tuneWriteSQL+"; "+noIdleTimeoutSQL+"; LOCK TABLE {schema}.head"))
	if code(err) == codeLockNotAvailable {
		return 0, fmt.Errorf("%w: a dump or a starting server is reading it: %w", drivers.ErrLocked, err)
	} else if err != nil {
		return 0, err
	}
	if err := l.checkUnused(ctx, c); err != nil {
		return 0, err
	}
	extended, _, err := l.layout(ctx, c)
	if err != nil {
		return 0, err
	}
	if extended {
		l.useSums()
	}
	return l.version(ctx, c)
}
