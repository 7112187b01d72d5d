package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// Pgpool-II gives each client a session of its own, and greets it with that session's process ID. So only a command of its own tells it
// from a direct connection.
const (
	// pgpoolSQL is an error for Postgres, which logs it. The comment is for the reader of that log.
	pgpoolSQL     = "SHOW pool_version -- Keelson asks whether this is Pgpool-II. The error is expected, and means that it is not"
	pgpoolModeSQL = "PGPOOL SHOW backend_clustering_mode"
)

// savepoint runs a command that concerns a savepoint. Pgpool-II sends such a command to a standby too, which may not be in the
// transaction. It sends a message with several statements only to the primary.
func savepoint(ctx context.Context, c *pgconn.PgConn, sql string) error {
	return run(ctx, c, sql+"; SELECT")
}

// dropPlans drops the plans of a session's prepared statements. After DISCARD PLANS, Pgpool-II would have forgotten the statements
// themselves. So behind a pooler they are prepared again.
func dropPlans(ctx context.Context, c *pgconn.PgConn) error {
	p := sessionOf(c)
	if p.direct {
		return run(ctx, c, "DISCARD PLANS")
	}
	err := run(ctx, c, "DEALLOCATE ALL")
	if err == nil {
		clear(p.names)
	}
	return err
}

// behindPgpool reports whether c leads through Pgpool-II. c must not be in a transaction. To keep the database's log quiet, the question
// is asked once for each route: the address that c has dialed, and the address that the database sees.
func (l *Log) behindPgpool(ctx context.Context, c *pgconn.PgConn, seenAs string) (bool, error) {
	route := [2]string{c.Conn().RemoteAddr().String(), seenAs}
	if known, ok := l.pgpoolRoutes.Load(route); ok {
		return known.(bool), nil
	}
	err := c.Exec(ctx, pgpoolSQL).Close()
	if err != nil && (code(err) == "" || isTransient(err)) {
		return false, err
	}
	l.pgpoolRoutes.Store(route, err == nil)
	return err == nil, nil
}

// refusePgpoolMode returns an error if Pgpool-II replicates by sending each write to several servers. Each of them is then a primary
// with a log of its own, so a read cannot prove that it has the newest. Versions before 4.2 cannot be asked.
func (l *Log) refusePgpoolMode(ctx context.Context, c *pgconn.PgConn, seenAs string) error {
	if pgpool, err := l.behindPgpool(ctx, c, seenAs); !pgpool {
		return err
	}
	results, err := c.Exec(ctx, pgpoolModeSQL).ReadAll()
	if c.IsClosed() {
		return err
	}
	if len(results) == 0 || len(results[0].Rows) == 0 {
		return nil
	}
	switch mode := string(results[0].Rows[0][0]); mode {
	case "native_replication", "snapshot_isolation":
		return fmt.Errorf("%w: Pgpool-II has backend_clustering_mode = %s, in which its servers may have different data: "+
			"use streaming_replication, or connect to one Postgres server directly", errRefused, mode)
	}
	return nil
}
