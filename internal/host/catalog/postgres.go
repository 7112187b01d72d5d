package catalog

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// The one row of catalog is the lock of all changes. Each change gives that row and the entry a new version and a random stamp.
// Hosts compare stamps, because a database that is restored or fails over may use a version twice. lineage.go has their format.
const tablesSQL = `
CREATE TABLE {schema}.catalog (one boolean PRIMARY KEY DEFAULT true CHECK (one), format int NOT NULL, version bigint NOT NULL, stamp text NOT NULL);
CREATE TABLE {schema}.catalog_stores (name text PRIMARY KEY, version bigint NOT NULL, stamp text NOT NULL, entry bytea NOT NULL);
CREATE TABLE {schema}.catalog_hosts (id text PRIMARY KEY, machine bytea NOT NULL, applied bigint NOT NULL, seen timestamptz NOT NULL);
INSERT INTO {schema}.catalog VALUES (true, %d, 1, '%s');
`

const (
	headSQL = `SELECT format, pg_catalog.split_part(stamp, ' ', 1), (extract(epoch FROM pg_catalog.clock_timestamp()) * 1000000)::bigint,
	pg_catalog.concat(extract(epoch FROM pg_catalog.pg_postmaster_start_time()), ' ', tableoid) FROM {schema}.catalog`
	// creationLock is the advisory lock of hosts that create a catalog. Logs are created under the same lock.
	creationLock = 0x4b65656c
	// heartbeat is how often a host that has nothing new to tell writes its row.
	heartbeat = HostTTL / 5
)

// runningSQL is true for the row of a running host. After a restart of the database, each host gets time to connect again.
// The row may be one heartbeat older than the host's last Read.
var runningSQL = fmt.Sprintf("greatest(seen, pg_postmaster_start_time()) > clock_timestamp() - interval '%d ms'", (HostTTL + heartbeat).Milliseconds())

// database is a catalog in Postgres. The turn of its link guards all fields.
type database struct {
	link
	host string // this host's ID

	*snapshot              // what this host has seen last
	epoch     atomic.Value // a string; it needs no turn

	applied int64     // what this host's row says
	seen    time.Time // when that row was written
}

// OpenPostgres opens the catalog in a schema, and creates it if it is missing. It uses one connection, and calls config for each new one.
func OpenPostgres(ctx context.Context, config func() (*pgconn.Config, error), schema string) (Catalog, error) {
	d := &database{
		link: link{config: config, schema: pgclient.Quote(schema), turn: make(chan struct{}, 1)},
		host: rand.Text(), snapshot: &snapshot{listing: new(Listing)},
	}
	err := d.retry(ctx, patience, func(ctx context.Context) error {
		if err := d.create(ctx, schema); err != nil {
			return err
		}
		_, err := d.refresh(ctx, beginSQL+headSQL+"; COMMIT")
		return err
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("opening the catalog in the schema %s: %w", schema, err), d.Close())
	}
	return d, nil
}

// create makes only what is missing, because CREATE needs more privileges than a running host.
func (d *database) create(ctx context.Context, schema string) error {
	rows, err := d.query(ctx, fmt.Sprintf(beginSQL+`SELECT pg_advisory_xact_lock(%d);
		SELECT count(relname) FROM pg_namespace n LEFT JOIN pg_class ON relnamespace = n.oid AND relname = 'catalog'
		WHERE nspname = convert_from(decode('%x', 'hex'), 'UTF8') GROUP BY nspname`, creationLock, schema))
	if err != nil {
		return err
	}
	var sql string
	if len(rows) == 0 {
		sql = "CREATE SCHEMA {schema};"
	}
	if len(rows) == 0 || rows[0][0] == "0" {
		sql += fmt.Sprintf(tablesSQL, format, rand.Text())
	}
	_, err = d.query(ctx, sql+"COMMIT")
	return err
}

// head is the row of headSQL.
type head struct {
	random string // the random part of the stamp
	now    time.Time
}

// head runs a query that ends in headSQL.
func (d *database) head(ctx context.Context, sql string) (head, error) {
	rows, err := d.query(ctx, sql)
	if err != nil {
		return head{}, err
	}
	if len(rows) != 1 {
		return head{}, final{errors.New("the table catalog has lost its row: restore the schema from a backup of the database")}
	}
	if found := number(rows[0][0]); found != format {
		return head{}, final{errFormat(found)}
	}
	d.epoch.Store(rows[0][3])
	return head{rows[0][1], time.UnixMicro(number(rows[0][2])).UTC()}, nil
}

// refresh runs a query that ends in headSQL, and brings the listing up to date. It returns the database's time.
func (d *database) refresh(ctx context.Context, sql string) (time.Time, error) {
	for {
		h, err := d.head(ctx, sql)
		if random, _, _ := strings.Cut(d.stamp, " "); err != nil || h.random == random {
			return h.now, err
		}
		next, err := d.load(ctx, d.listing.Version)
		if err != nil {
			return h.now, err
		}
		if next.continues(d.snapshot) {
			d.snapshot = next
			return h.now, nil
		}
		// holdLost ends the caller's transaction, so the query runs again.
		if err := d.holdLost(ctx); err != nil {
			return h.now, err
		}
	}
}

func (d *database) Epoch() string {
	epoch, _ := d.epoch.Load().(string)
	return epoch
}

// number converts an integer column.
func number(text string) int64 {
	n, _ := strconv.ParseInt(text, 10, 64)
	return n
}

// load reads the catalog. It takes the entries that have not changed after a version from the present snapshot.
func (d *database) load(ctx context.Context, after int64) (*snapshot, error) {
	sql := fmt.Sprintf(`SELECT '', stamp, version, NULL FROM {schema}.catalog UNION ALL
		SELECT name, stamp, version, CASE WHEN version > %d THEN encode(entry, 'hex') END FROM {schema}.catalog_stores`, after)
	if d.conn.TxStatus() == 'I' {
		sql = beginSQL + sql + "; COMMIT"
	}
	rows, err := d.query(ctx, sql)
	if err != nil {
		return nil, err
	}
	s := &snapshot{listing: &Listing{Stores: make(map[string]*Entry, len(rows))}, rows: make(map[string]change, len(rows))}
	for _, row := range rows {
		name, last, value := row[0], change{number(row[2]), row[1]}, row[3]
		switch {
		case name == "":
			s.listing.Version, s.stamp = last.version, last.stamp
			continue
		case last.stamp == d.rows[name].stamp:
			s.listing.Stores[name] = d.listing.Stores[name]
		case value == "" && after > 0:
			return d.load(ctx, 0)
		default:
			data, _ := hex.DecodeString(value)
			if s.listing.Stores[name], err = decode(name, data); err != nil {
				return nil, final{fmt.Errorf("the row %q of the table catalog_stores cannot be used: %w", name, err)}
			}
		}
		s.rows[name] = last
	}
	return s, nil
}

func (d *database) Read(ctx context.Context, applied int64) (l *Listing, err error) {
	err = d.retry(ctx, 0, func(ctx context.Context) error {
		// The host's row is committed before the catalog is read. So a change is either in the listing, or waits for this host.
		if now := time.Now(); applied > d.applied || now.Sub(d.seen) >= heartbeat {
			applied = max(applied, d.applied)
			machine, _ := os.Hostname()
			if _, err := d.query(ctx, fmt.Sprintf(beginUpkeepSQL+`SET LOCAL synchronous_commit = off;
				INSERT INTO {schema}.catalog_hosts VALUES ('%s', decode('%x', 'hex'), %d, clock_timestamp())
				ON CONFLICT (id) DO UPDATE SET applied = excluded.applied, seen = excluded.seen;
				DELETE FROM {schema}.catalog_hosts WHERE id IN (SELECT id FROM {schema}.catalog_hosts WHERE NOT %s FOR UPDATE SKIP LOCKED);
				COMMIT`, d.host, machine, applied, runningSQL)); err != nil {
				return err
			}
			d.applied, d.seen = applied, now
		}
		_, err := d.refresh(ctx, headSQL)
		l = d.listing
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("reading the catalog: %w", err)
	}
	return l, nil
}

func (d *database) Update(ctx context.Context, name string, change func(*Listing, time.Time) (*Entry, error)) (l *Listing, err error) {
	var refusal error
	sent := false
	err = d.retry(ctx, patience, func(ctx context.Context) error {
		now, err := d.refresh(ctx, beginSQL+headSQL+" FOR UPDATE")
		if err != nil {
			return err
		}
		l = d.listing
		var s *Entry
		s, refusal = change(l, now)
		if refusal != nil {
			return nil
		}
		// If an earlier commit got no answer, commit again even without a change. That waits until the earlier one is durable too.
		if s == l.Stores[name] && !sent {
			return nil
		}
		sent = true
		err = d.commit(ctx, d.snapshot, l.Version+1, map[string]*Entry{name: s})
		l = d.listing
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("changing the catalog: %w", err)
	}
	if refusal != nil {
		return nil, refusal
	}
	return l, nil
}

// commit stores the version that follows parent, and ends the transaction that holds the lock. A nil entry is removed.
func (d *database) commit(ctx context.Context, parent *snapshot, version int64, entries map[string]*Entry) error {
	next := &snapshot{&Listing{version, maps.Clone(parent.listing.Stores)}, parent.lineage().child(), maps.Clone(parent.rows)}
	var sql strings.Builder
	fmt.Fprintf(&sql, "UPDATE {schema}.catalog SET version = %d, stamp = '%s';", version, next.stamp)
	for name, s := range entries {
		fmt.Fprintf(&sql, "DELETE FROM {schema}.catalog_stores WHERE name = convert_from(decode('%x', 'hex'), 'UTF8');", name)
		if s == nil {
			delete(next.listing.Stores, name)
			delete(next.rows, name)
			continue
		}
		entry, err := encode(name, s) // checks the name
		if err != nil {
			return final{err}
		}
		row := change{version, next.stamp[:randomLength]}
		next.listing.Stores[name], next.rows[name] = s, row
		fmt.Fprintf(&sql, "INSERT INTO {schema}.catalog_stores VALUES ('%s', %d, '%s', decode('%x', 'hex'));", name, version, row.stamp, entry)
	}
	if _, err := d.query(ctx, sql.String()+"COMMIT"); err != nil {
		return err
	}
	d.snapshot = next
	return nil
}

func (d *database) AwaitHosts(ctx context.Context, version int64) error {
	sql := fmt.Sprintf(beginSQL+"SELECT encode(machine, 'hex') FROM {schema}.catalog_hosts WHERE id <> '%s' AND applied < %d AND %s ORDER BY 1; COMMIT",
		d.host, version, runningSQL)
	var late []string
	for {
		err := d.retry(ctx, patience, func(ctx context.Context) error {
			rows, err := d.query(ctx, sql)
			if err == nil {
				late = nil
				for _, row := range rows {
					machine, _ := hex.DecodeString(row[0])
					late = append(late, strconv.Quote(string(machine)))
				}
			}
			return err
		})
		switch {
		case err == nil && late == nil:
			return nil
		case err == nil && wait.Sleep(ctx, pause):
		case ctx.Err() != nil && late != nil:
			return fmt.Errorf("waiting for the hosts on %s: %w", strings.Join(late, ", "), ctx.Err())
		default:
			return fmt.Errorf("waiting for the other hosts: %w", err)
		}
	}
}

// Close removes this host's row, so that no change waits for it. The host must have closed its clients' connections.
func (d *database) Close() error {
	d.close(fmt.Sprintf(beginUpkeepSQL+"DELETE FROM {schema}.catalog_hosts WHERE id = '%s'; COMMIT", d.host))
	return nil
}

const (
	// answerTime bounds one attempt, so that a database that has vanished is noticed.
	answerTime = 8 * time.Second
	// patience is how long a change is tried again while the database is away or another host holds the lock.
	patience = 20 * time.Second
	// pause lies between two attempts, and between two looks at the other hosts.
	pause = 50 * time.Millisecond
)

const (
	beginSQL = "BEGIN ISOLATION LEVEL READ COMMITTED;" + settingsSQL
	// beginUpkeepSQL overrides default_transaction_read_only for the host's own row, without which it may not even serve reads.
	beginUpkeepSQL = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;" + settingsSQL
)

// settingsSQL makes a transaction independent of the settings of the role, or of a session that a pooler shares.
// The lock timeout is short, because a host cannot poll while it waits. The idle timeout frees the lock of a host that hangs.
const settingsSQL = `
SELECT pg_catalog.set_config(name, value, true) FROM (VALUES
	('synchronous_commit', CASE pg_catalog.current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END),
	('search_path', 'pg_catalog'), ('statement_timeout', '0'), ('transaction_timeout', '0'), ('lock_timeout', '1s'),
	('idle_in_transaction_session_timeout', '8s')) AS s(name, value)
WHERE pg_catalog.current_setting(name, true) IS NOT NULL;
`

// link is the catalog's one connection. It sends only simple queries in ASCII, which every pooler passes on.
type link struct {
	config func() (*pgconn.Config, error)
	schema string // quoted

	turn   chan struct{} // full while a caller uses the fields below. Callers are served in order
	conn   *pgconn.PgConn
	closed bool
}

// final wraps an error that another attempt cannot fix.
type final struct{ error }

func (f final) Unwrap() error { return f.error }

// retry calls attempt until it succeeds or fails for good, at least twice and for up to limit.
func (l *link) retry(ctx context.Context, limit time.Duration, fn func(context.Context) error) error {
	for n, begun := 1, time.Now(); ; n++ {
		err := l.attempt(ctx, fn)
		if f, ok := errors.AsType[final](err); ok {
			return f.error
		}
		if err == nil || !transient(err) {
			return err
		}
		outOfTime := n > 1 && time.Since(begun) >= limit
		if outOfTime || !wait.Sleep(ctx, min(time.Duration(n), 10)*pause) {
			return err
		}
	}
}

// transient reports whether an error comes from the network, a restart, a failover, a lack of resources or a lock.
func transient(err error) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return !ok || e.Code == "55P03" || len(e.Code) == 5 && strings.Contains("08 25 40 53 57", e.Code[:2])
}

// attempt calls fn with the connection to itself, and leaves no transaction open.
func (l *link) attempt(ctx context.Context, fn func(context.Context) error) error {
	select {
	case l.turn <- struct{}{}:
		defer func() { <-l.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if l.closed {
		return final{errClosed}
	}
	ctx, cancel := context.WithTimeout(ctx, answerTime)
	defer cancel()
	if err := l.connect(ctx); err != nil {
		return err
	}
	err := fn(ctx)
	// Keep the connection only if it certainly still leads to the primary.
	_, keep := errors.AsType[final](err)
	if e, ok := errors.AsType[*pgconn.PgError](err); err == nil || ok && e.Code == "55P03" {
		keep = true
	}
	if keep && l.conn.TxStatus() != 'I' {
		_, failed := l.query(ctx, "ROLLBACK")
		keep = failed == nil
	}
	if !keep {
		_ = l.conn.Close(ctx)
	}
	return err
}

func (l *link) connect(ctx context.Context) error {
	if l.conn != nil && !l.conn.IsClosed() {
		return nil
	}
	config, err := l.config()
	if err != nil {
		return final{err}
	}
	check := pgclient.RequirePrimary
	if pgclient.SeeksWritable(config) {
		check = pgclient.RequireWritable // a read-only server among several may be an old primary
	}
	config = pgclient.Validating(config, check)
	if l.conn, err = pgconn.ConnectConfig(ctx, config); err == nil {
		pgclient.Pin(l.conn)
	}
	return err
}

// query runs statements, in which {schema} stands for the schema. It returns the rows of the last statement that has columns.
func (l *link) query(ctx context.Context, sql string) (rows [][]string, err error) {
	results := l.conn.Exec(ctx, pgclient.Script(l.conn, strings.ReplaceAll(sql, "{schema}", l.schema)))
	for results.NextResult() {
		r := results.ResultReader()
		if len(r.FieldDescriptions()) > 0 {
			rows = nil
		}
		for r.NextRow() && len(r.Values()) > 0 { // the proof of the primary has no columns
			var row []string
			for _, value := range r.Values() {
				row = append(row, string(value))
			}
			rows = append(rows, row)
		}
		_, _ = r.Close() // results.Close returns the error
	}
	return rows, results.Close()
}

// close runs a last query if there is a connection, and closes it.
func (l *link) close(sql string) {
	l.turn <- struct{}{}
	defer func() { <-l.turn }()
	if !l.closed && l.conn != nil {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		_, _ = l.query(ctx, sql)
		_ = l.conn.Close(ctx)
	}
	l.closed = true
}
