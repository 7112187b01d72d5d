package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

const (
	// ownSchemaSQL returns whether a schema exists, and whether its tables have the columns of a log.
	ownSchemaSQL = `SELECT (count(*) > 0)::text, (count(*) FILTER (WHERE (r.relname, a.attname) IN
	(('log', 'batch'), ('log', 'meta'), ('head', 'scrubbed'), ('head', 'fence'))) = 4)::text
FROM pg_namespace n LEFT JOIN pg_class r ON r.relnamespace = n.oid AND r.relname IN ('log', 'head')
LEFT JOIN pg_attribute a ON a.attrelid = r.oid WHERE n.nspname = `

	// dropSQL has no CASCADE. So it fails if the schema holds anything else, or if anything depends on its tables.
	dropSQL = "DROP TABLE IF EXISTS %[1]s.head, %[1]s.log, %[1]s.ledger, %[1]s.servers; DROP SCHEMA %[1]s"

	codeDependentObjects = "2BP01"
)

// Drop removes a log with its schema, and what a killed restore has left of a Draft with that name. It succeeds if there is no such
// schema. The calls of servers that still have the log open fail afterwards.
//
// Drop changes nothing and returns drivers.ErrForeign if the schema holds anything but a log, or no log.
func (db *Database) Drop(ctx context.Context, name string) error {
	opts := Options{Database: db, Name: name}.withDefaults()
	opts.Name = name // an empty name must not mean the default
	if err := opts.validate(); err != nil {
		return fmt.Errorf("drop a log: %w", err)
	}
	l := newLog(opts)
	defer l.Close()
	err := l.connect(ctx)
	if err == nil {
		err = l.exchangeIn(ctx, laneWaits, l.drop)
	}
	if err != nil {
		return fmt.Errorf("drop the log %s: %w", name, classify(err))
	}
	return nil
}

func (l *Log) drop(ctx context.Context, c *pgconn.PgConn) error {
	// The lock waits for a Draft with this name, and for another Drop.
	if err := run(ctx, c, beginSQL+"; "+tuneWriteSQL+"; SELECT pg_advisory_xact_lock("+nameLock(l.opts.Name)+")"); err != nil {
		return err
	}
	for _, schema := range [...]string{l.opts.Name, l.opts.Name + draftSuffix} {
		row, err := queryRow(ctx, c, ownSchemaSQL+quoteLiteral(schema))
		switch {
		case err != nil:
			return err
		case row[0] != "true":
			continue
		case row[1] != "true":
			return fmt.Errorf("%w: schema %s has no log, so it was left alone", drivers.ErrForeign, schema)
		}
		if err = run(ctx, c, fmt.Sprintf(dropSQL, pgclient.Quote(schema))); code(err) == codeDependentObjects {
			return fmt.Errorf("%w: another program has objects in schema %s, or objects that use its tables: remove these first: %w", drivers.ErrForeign, schema, err)
		} else if err != nil {
			return err
		}
	}
	return run(ctx, c, commitSQL)
}
