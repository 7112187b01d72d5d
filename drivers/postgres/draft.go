package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/contain"
)

var (
	// ErrExists means that the name is already taken by a log.
	ErrExists = errors.New("a log with this name exists already")
	// ErrBusy means that another process is creating a log with this name.
	ErrBusy = errors.New("another process is creating a log with this name")
)

// Draft is a log that is built in a temporary schema, and then published atomically. Before that, postgres.Open cannot find the log,
// because the temporary name is not a valid Options.Name. If the process is killed, the next NewDraft for the same name removes the
// leftovers.
//
// A Draft is not safe for concurrent use.
type Draft struct {
	target *Log     // a Log with the final name, used only for its connections
	claim  *conn    // the connection whose open transaction reserves the name while the draft exists
	opts   Options  // the options, with the temporary name
	last   []string // position and batch ID of the last row; set by Publish
}

// draftSuffix is added to a log's name to form the name of the draft's schema. No log can have such a name, because a log's name cannot
// contain a dot.
const draftSuffix = ".restoring"

// claimSQL begins the transaction whose advisory lock reserves a draft's name. The transaction stays open for a long time. It does not
// delay vacuum, because it has no snapshot and no transaction ID.
//
// A session-level lock would not work: between transactions, a pooler in transaction mode may move a client to another session.
var claimSQL = beginSQL + "; " + tuneSQL + "; " + noIdleTimeoutSQL + "; SELECT set_config('lock_timeout', '10s', true)"

// NewDraft starts a draft of the log Options.Name. That log must not exist yet. The caller must call Discard, even after Publish.
//
// Errors: ErrExists, ErrBusy, and those of Open.
func NewDraft(ctx context.Context, opts Options) (*Draft, error) {
	opts = opts.withDefaults()
	opts.ReadOnly, opts.MustExist = false, false
	if err := opts.validate(); err != nil {
		return nil, fmt.Errorf("make a log: %w", err)
	}
	d := &Draft{target: newLog(opts), opts: opts}
	d.opts.Name += draftSuffix
	err := d.target.connect(ctx)
	if err == nil {
		err = d.begin(ctx)
	}
	if err != nil {
		d.end()
		return nil, fmt.Errorf("make the log %s: %w", opts.Name, classify(err))
	}
	return d, nil
}

// begin reserves the name, checks that no log has that name, and removes any old draft.
func (d *Draft) begin(ctx context.Context) (err error) {
	if d.claim, err = d.target.acquire(ctx, laneClaims); err != nil {
		return err
	}
	err = d.claimed(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		if err := run(ctx, c, claimSQL); err != nil {
			return err
		}
		row, err := queryRow(ctx, c, "SELECT pg_try_advisory_xact_lock("+d.lock()+")::text")
		switch {
		case err != nil:
			return err
		case row[0] != "true":
			return ErrBusy
		}
		return savepoint(ctx, c, "SAVEPOINT held")
	})
	if err == nil {
		err = d.checkVacant(ctx)
	}
	if err != nil {
		return err
	}
	return d.remove(ctx)
}

// lock returns the key of the advisory lock that reserves the name.
func (d *Draft) lock() string { return nameLock(d.target.opts.Name) }

func nameLock(name string) string {
	return fmt.Sprintf("%d, hashtext(%s)", migrationLock, quoteLiteral(name))
}

// countTablesSQL counts the tables of a log in a schema. The query uses the catalogue's name indexes.
const countTablesSQL = "SELECT count(*)::text FROM pg_class r JOIN pg_namespace n ON n.oid = r.relnamespace WHERE r.relname IN ('log', 'head', 'servers') AND n.nspname = "

// checkVacant returns ErrExists if the target schema has any table of a log.
func (d *Draft) checkVacant(ctx context.Context) error {
	return d.claimed(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, countTablesSQL+quoteLiteral(d.target.opts.Name))
		if err == nil && row[0] != "0" {
			err = ErrExists
		}
		return err
	})
}

// claimed runs fn in the transaction that reserves the name. It does not retry, because that transaction cannot be restarted.
func (d *Draft) claimed(ctx context.Context, fn func(context.Context, *pgconn.PgConn) error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), d.opts.Answer)
	defer cancel()
	return fn(ctx, d.claim.pg())
}

// remove drops the draft's schema, if it exists. If a killed process left a statement running in that schema, the DROP waits for it.
func (d *Draft) remove(ctx context.Context) error {
	return d.target.exchangeIn(ctx, laneLoads, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, "SELECT count(*)::text FROM pg_class r JOIN pg_namespace n ON n.oid = r.relnamespace WHERE r.relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND r.relname NOT IN ('log', 'head', 'servers', 'ledger') AND n.nspname = "+quoteLiteral(d.opts.Name))
		switch {
		case err != nil:
			return err
		case row[0] != "0":
			return fmt.Errorf("%w: schema %s has tables of another program", drivers.ErrForeign, d.opts.Name)
		}
		return run(ctx, c, tuneSQL+"; DROP SCHEMA IF EXISTS "+d.schema()+" CASCADE")
	})
}

func (d *Draft) schema() string { return pgclient.Quote(d.opts.Name) }

// Open opens the draft as a log. The log must be closed before Publish or Discard.
func (d *Draft) Open(ctx context.Context, readOnly bool) (*Log, error) {
	opts := d.opts
	opts.ReadOnly = readOnly
	l := newLog(opts)
	l.onPanic = contain.Handler(ctx)
	if err := l.open(ctx); err != nil {
		return nil, fmt.Errorf("open the draft of the log %s: %w", d.target.opts.Name, errors.Join(classify(err), l.Close()))
	}
	return l, nil
}

// publishSQL moves a draft's tables and indexes to the target schema.
const publishSQL = `ALTER TABLE {draft}.log SET SCHEMA {schema};
ALTER TABLE {draft}.head SET SCHEMA {schema};
ALTER TABLE {draft}.servers SET SCHEMA {schema};
ALTER TABLE {draft}.ledger SET SCHEMA {schema};
DROP SCHEMA {draft};
COMMIT`

// Publish moves the draft to its final name, in one transaction. If a server has created a log there meanwhile, Publish
// leaves that log alone and returns ErrExists. Publish cannot race with Log.migrate, because both functions take migrationLock before
// looking for a log.
func (d *Draft) Publish(ctx context.Context) error {
	err := d.publish(ctx)
	if err != nil && !errors.Is(err, ErrExists) && !aborted(err) {
		// Look up the outcome, because the commit may have succeeded despite the error.
		done, derr := d.published(ctx)
		switch {
		case derr != nil:
			err = fmt.Errorf("%w: %w (and then: %w)", drivers.ErrUncertain, err, derr)
		case done:
			err = nil
		}
	}
	if err != nil {
		return fmt.Errorf("publish the log %s: %w", d.target.opts.Name, classify(err))
	}
	return nil
}

func (d *Draft) publish(ctx context.Context) error {
	err := d.claimed(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		// During startup, a server may wait for migrationLock. So set a timeout that releases the lock if this process stalls.
		return run(ctx, c, fmt.Sprintf("SELECT set_config('idle_in_transaction_session_timeout', '5s', true), pg_advisory_xact_lock(%d)", migrationLock))
	})
	if err == nil {
		err = d.checkVacant(ctx)
	}
	if err == nil {
		err = d.readLastRow(ctx)
	}
	if err != nil {
		return err
	}
	return d.claimed(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		// Create the schema only if it is missing, because CREATE SCHEMA needs an extra privilege.
		row, err := queryRow(ctx, c, "SELECT count(*)::text FROM pg_namespace WHERE nspname = "+quoteLiteral(d.target.opts.Name))
		if err == nil && row[0] == "0" {
			err = run(ctx, c, d.target.q("CREATE SCHEMA {schema}"))
		}
		if err != nil {
			return err
		}
		takeWarning(c)
		if err := run(ctx, c, strings.ReplaceAll(d.target.q(publishSQL), "{draft}", d.schema())); err != nil {
			return err
		}
		if w := takeWarning(c); w != "" {
			d.opts.Logger.Warn("warning from the database", "message", w)
		}
		return nil
	})
}

// readLastRow records the draft's last row, which distinguishes the draft from other logs.
func (d *Draft) readLastRow(ctx context.Context) error {
	return d.claimed(ctx, func(ctx context.Context, c *pgconn.PgConn) (err error) {
		d.last, err = queryRow(ctx, c, "SELECT position::text, batch::text FROM "+d.schema()+".log ORDER BY position DESC LIMIT 1")
		if errors.Is(err, errNoRow) {
			err = nil
		}
		return err
	})
}

// published reports whether a Publish with an unknown outcome has committed. It looks for the draft's last row in the log with the final
// name. It is not enough that this log exists, because another process may have created it. Nor can the log's end be compared with the
// draft's end, because a server may have appended after the Publish.
func (d *Draft) published(ctx context.Context) (done bool, err error) {
	err = d.target.exchangeIn(ctx, laneLoads, func(ctx context.Context, c *pgconn.PgConn) error {
		// Wait until the transaction on d.claim has ended. That transaction holds the advisory lock that reserves the name.
		if err := run(ctx, c, claimSQL+"; SELECT pg_advisory_xact_lock("+d.lock()+")"); err != nil {
			return err
		}
		draft, err := queryRow(ctx, c, countTablesSQL+quoteLiteral(d.opts.Name))
		if err != nil {
			return err
		}
		target, err := queryRow(ctx, c, countTablesSQL+quoteLiteral(d.target.opts.Name))
		done = err == nil && draft[0] == "0" && target[0] != "0"
		if done && d.last != nil {
			// Check by primary key that the target has the draft's last row. If that row was scrubbed, the outcome stays unknown.
			var there []string
			there, err = queryRow(ctx, c, d.target.q("SELECT coalesce(batch::text, '') FROM {schema}.log WHERE position = "+d.last[0]))
			done = err == nil && there[0] == d.last[1]
		}
		return errors.Join(err, run(ctx, c, "ROLLBACK"))
	})
	return done, err
}

// Discard removes the draft unless it was published, and releases the name.
func (d *Draft) Discard() error {
	var err error
	if d.holds() {
		err = d.remove(context.Background())
	}
	d.end()
	if err != nil {
		return fmt.Errorf("remove the draft of the log %s: %w", d.target.opts.Name, classify(err))
	}
	return nil
}

// holds reports whether the transaction of d.claim still reserves the name.
func (d *Draft) holds() bool {
	if d.claim == nil {
		return false
	}
	return inTransaction(d.claim.pg()) &&
		d.claimed(context.Background(), func(ctx context.Context, c *pgconn.PgConn) error { return savepoint(ctx, c, "ROLLBACK TO held") }) == nil
}

// end releases the reserved name and closes the connections.
func (d *Draft) end() {
	if d.claim != nil {
		d.target.abandon(d.claim)
		d.claim = nil
	}
	_ = d.target.Close() // never fails
}
