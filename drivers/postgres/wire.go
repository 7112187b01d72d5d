package postgres

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
)

// The OIDs of the parameter types.
const (
	oidBytea       = 17
	oidInt8        = 20
	oidInt2        = 21
	oidText        = 25
	oidInt8Array   = 1016
	oidInt2Array   = 1005
	oidByteaArray  = 1001
	oidTimestamptz = 1184
	oidUUID        = 2950
)

// param is one parameter of a statement, in Postgres' binary format.
type param struct {
	oid   uint32
	value []byte // nil is NULL
}

func int8Param(v int64) param {
	return param{oidInt8, binary.BigEndian.AppendUint64(nil, uint64(v))}
}

func byteaParam(b []byte) param {
	if b == nil {
		b = []byte{}
	}
	return param{oidBytea, b}
}

func textParam(s string) param { return param{oidText, []byte(s)} }

func uuidParam(id drivers.BatchID) param { return param{oidUUID, id[:]} }

func nullParam(oid uint32) param { return param{oid: oid} }

// epoch is the zero point of Postgres timestamps.
var epoch = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)

// timeParam encodes t, truncated to milliseconds.
func timeParam(t time.Time) param {
	ms := t.UnixMilli() - epoch.UnixMilli()
	return param{oidTimestamptz, binary.BigEndian.AppendUint64(nil, uint64(ms*1000))}
}

func int8ArrayParam(values []int64) param {
	b := arrayHeader(oidInt8, len(values), 12*len(values))
	for _, v := range values {
		b = binary.BigEndian.AppendUint32(b, 8)
		b = binary.BigEndian.AppendUint64(b, uint64(v))
	}
	return param{oidInt8Array, b}
}

// arrayHeader returns the header of a one-dimensional array that has no NULLs. The buffer has spare capacity for the elements.
func arrayHeader(element uint32, n, room int) []byte {
	b := make([]byte, 0, 20+room)
	if n == 0 {
		b = binary.BigEndian.AppendUint32(b, 0) // the number of dimensions: an empty array has none
		b = binary.BigEndian.AppendUint32(b, 0)
		return binary.BigEndian.AppendUint32(b, element)
	}
	for _, v := range [...]uint32{1, 0, element, uint32(n), 1} {
		b = binary.BigEndian.AppendUint32(b, v)
	}
	return b
}

// entryParams encodes entries as three arrays: kinds, metas and values.
func entryParams(entries []drivers.Entry) [3]param {
	var metas, values int
	for i := range entries {
		metas += 4 + len(entries[i].Meta)
		values += 4 + len(entries[i].Value)
	}
	n := len(entries)
	kind, meta, value := arrayHeader(oidInt2, n, 6*n), arrayHeader(oidBytea, n, metas), arrayHeader(oidBytea, n, values)
	for i := range entries {
		e := &entries[i]
		kind = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint32(kind, 2), uint16(e.Kind))
		meta = append(binary.BigEndian.AppendUint32(meta, uint32(len(e.Meta))), e.Meta...)
		value = append(binary.BigEndian.AppendUint32(value, uint32(len(e.Value))), e.Value...)
	}
	return [3]param{{oidInt2Array, kind}, {oidByteaArray, meta}, {oidByteaArray, value}}
}

// pageParams encodes pages of the ledger as two arrays: numbers and data.
func pageParams(pages []integrity.LedgerPage) []param {
	numbers, data := make([]int64, len(pages)), arrayHeader(oidBytea, len(pages), 0)
	for i, p := range pages {
		numbers[i] = p.Number
		data = append(binary.BigEndian.AppendUint32(data, uint32(len(p.Data))), p.Data...)
	}
	return []param{int8ArrayParam(numbers), {oidByteaArray, data}}
}

type statement struct {
	sql    string
	params []param
}

func (s *statement) split() (values [][]byte, oids []uint32) {
	values, oids = make([][]byte, len(s.params)), make([]uint32, len(s.params))
	for i, p := range s.params {
		values[i], oids[i] = p.value, p.oid
	}
	return values, oids
}

var binaryFormat = []int16{1}

const commitSQL = "COMMIT"

// prepared is the session state of a connection. See Log.privateSessions.
type prepared struct {
	names  map[string]string // statement names by SQL text
	used   bool              // whether to use prepared statements; the map above is kept even while this is false
	tuned  bool              // the session is not shared, and tuneSessionSQL has run in it
	direct bool              // the connection is known to pass through no pooler
	// sizeClass is Log.sizeClass from when the session last had no plans.
	sizeClass int

	// The other fields are used only in a Database.
	shared  bool
	brief   bool      // the current call's lane does not wait for locks
	cleared time.Time // when the statements were last deallocated
}

// sessionOf returns the session state of c.
func sessionOf(c *pgconn.PgConn) *prepared {
	p, has := c.CustomData()[preparedKey].(*prepared)
	if !has {
		p = &prepared{names: make(map[string]string)}
		c.CustomData()[preparedKey] = p
	}
	return p
}

// wants reports whether a statement should be prepared. In a Database, that is so for the statements that all logs have in common.
func (p *prepared) wants(sql string) bool {
	return p.used || p.shared && p.tuned && (sql == tuneBriefSQL || sql == tuneWriteSQL)
}

// tuneWrite returns the statement that applies the settings of a write. p may be nil.
func (p *prepared) tuneWrite() string {
	if p != nil && p.brief {
		return tuneBriefSQL
	}
	return tuneWriteSQL
}

// preparedKey is the key in PgConn.CustomData for the connection's *prepared. A connection without this key prepares no statements.
const preparedKey = "keelson.prepared"

// prepare prepares s if needed, and returns its name. It returns "" if s should run unprepared.
func prepare(ctx context.Context, c *pgconn.PgConn, s *statement, oids []uint32) (string, error) {
	p, ok := c.CustomData()[preparedKey].(*prepared)
	if !ok || !p.wants(s.sql) || strings.HasPrefix(s.sql, "BEGIN") || s.sql == commitSQL || s.sql == endReadSQL {
		return "", nil
	}
	name, ok := p.names[s.sql]
	if !ok {
		if p.shared && len(p.names) >= mostPrepared {
			return "", nil
		}
		// Derive the name from the SQL text. Then one name always means the same statement, even in a shared session.
		text := pgclient.Statement(c, s.sql)
		sum := sha256.Sum256([]byte(text))
		name = fmt.Sprintf("keelson_%x", sum[:12])
		if _, err := c.Prepare(ctx, name, text, oids); err != nil {
			return "", err
		}
		p.names[s.sql] = name
	}
	return name, nil
}

// query is like pipeline for a single statement. A row passed to fn is valid only until fn returns.
func query(ctx context.Context, c *pgconn.PgConn, s statement, fn func(row [][]byte) error) error {
	_, err := pipeline(ctx, c, []statement{s}, func(_ int, row [][]byte) error {
		if fn == nil {
			return nil
		}
		return fn(row)
	})
	return err
}

// pipeline sends statements in one round trip, and returns the number of rows that each statement affected. Without a BEGIN, the
// statements form one transaction. fn receives each row, with the index of its statement.
//
// If the statements start a new transaction, pipeline first applies the driver's settings. For a read, it skips this step if the session
// already has the settings.
func pipeline(ctx context.Context, c *pgconn.PgConn, statements []statement, fn func(i int, row [][]byte) error) ([]int64, error) {
	tune := -1 // the index of the statement that applies the settings
	p, _ := c.CustomData()[preparedKey].(*prepared)
	switch writes := strings.HasPrefix(statements[0].sql, beginSQL); {
	case c.TxStatus() != 'I':
	case writes:
		tune = 1
		statements = slices.Insert(slices.Clone(statements), tune, statement{sql: p.tuneWrite()})
	case p == nil || !p.tuned:
		if tune = 0; statements[0].sql == beginReadSQL {
			tune = 1
		}
		statements = slices.Insert(slices.Clone(statements), tune, statement{sql: tuneSQL})
	}
	var b pgconn.Batch
	for i := range statements {
		s := &statements[i]
		values, oids := s.split()
		name, err := prepare(ctx, c, s, oids)
		if err != nil {
			return nil, err
		}
		if name == "" {
			b.ExecParams(pgclient.Statement(c, s.sql), values, oids, binaryFormat, binaryFormat)
		} else {
			b.ExecPrepared(name, values, binaryFormat, binaryFormat)
		}
	}
	m := c.ExecBatch(ctx, &b)
	touched := make([]int64, 0, len(statements))
	var ferr error
	for n := 0; m.NextResult(); n++ {
		r := m.ResultReader()
		for n != tune && fn != nil && ferr == nil && r.NextRow() {
			ferr = fn(len(touched), r.Values())
		}
		tag, err := r.Close()
		if err != nil {
			break // m.Close returns the same error
		}
		if n != tune {
			touched = append(touched, tag.RowsAffected())
		}
	}
	return touched, errors.Join(m.Close(), ferr)
}

// run executes statements without parameters, and discards their results.
func run(ctx context.Context, c *pgconn.PgConn, sql string) error {
	return c.Exec(ctx, pgclient.Route(sql)).Close()
}

var errNoRow = errors.New("the database gave no row")

// queryRow returns the first row of a statement as strings. If no transaction is open, queryRow first applies the driver's settings.
func queryRow(ctx context.Context, c *pgconn.PgConn, sql string) ([]string, error) {
	if c.TxStatus() == 'I' {
		sql = tuneSQL + "; " + sql
	}
	results, err := c.Exec(ctx, pgclient.Script(c, sql)).ReadAll()
	if err != nil {
		return nil, err
	}
	if len(results) == 0 || len(results[len(results)-1].Rows) == 0 {
		return nil, errNoRow
	}
	var row []string
	for _, v := range results[len(results)-1].Rows[0] {
		row = append(row, string(v))
	}
	return row, nil
}

// columns is a decoder that reads a row from left to right. A missing or malformed column sets the field "bad".
type columns struct {
	row [][]byte
	bad bool
}

func (c *columns) next() []byte {
	if len(c.row) == 0 {
		c.bad = true
		return nil
	}
	v := c.row[0]
	c.row = c.row[1:]
	return v
}

// int8 reads an integer of 8 bytes; NULL is 0.
func (c *columns) int8() int64 {
	v := c.next()
	switch len(v) {
	case 8:
		return int64(binary.BigEndian.Uint64(v))
	case 0:
		return 0
	}
	c.bad = true
	return 0
}

func (c *columns) int2() int64 {
	v := c.next()
	if len(v) != 2 {
		c.bad = true
		return 0
	}
	return int64(int16(binary.BigEndian.Uint16(v)))
}

// uuid reads a batch ID. The second result is false if the column is NULL.
func (c *columns) uuid() (id drivers.BatchID, set bool) {
	v := c.next()
	if v != nil && copy(id[:], v) != len(v) {
		c.bad = true
	}
	return id, v != nil
}

func (c *columns) time() time.Time {
	us := c.int8()
	return time.UnixMilli(epoch.UnixMilli() + us/1000)
}

// bytes returns a copy of a bytea column.
func (c *columns) bytes() []byte { return bytes.Clone(c.next()) }

// err returns ErrCorrupt if any column was bad.
func (c *columns) err(what string) error {
	if c.bad {
		return fmt.Errorf("%w: %s: the row is not Keelson's", drivers.ErrCorrupt, what)
	}
	return nil
}

// settings lists the Postgres settings that the driver relies on. A role, a database, postgresql.conf or another client of a pooler
// may have changed them. So every transaction sets them for itself. There is one exception: in a session that no pooler
// shares, reads use the session's settings. That is safe, because a read cannot lose data.
//
// These settings are omitted on purpose:
//   - client_encoding, DateStyle, IntervalStyle, TimeZone, bytea_output, standard_conforming_strings: all data is binary or
//     ASCII.
//   - lc_messages: errors and warnings are identified by code and routine.
//   - Planner costs, commit_delay and tablespaces: the operator chooses them.
//   - The isolation level: see beginSQL.
//   - default_transaction_read_only: operators and providers set it to stop writes. See beginUpkeepSQL and Log.validate.
var settings = [...]struct{ name, value string }{
	// Acknowledged commits must be durable. If a standby does not confirm a commit, Postgres' warning must reach the driver.
	{"synchronous_commit", "CASE pg_catalog.current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END"},
	{"client_min_messages", "'warning'"},
	// A timeout would interrupt a commit that waits for a standby, and leave the commit unconfirmed. So these timeouts are off.
	// The driver uses its own timeout, Options.Answer.
	{"statement_timeout", "'0'"},
	{"transaction_timeout", "'0'"},
	{"idle_session_timeout", "'0'"}, // matters only in a session that no pooler shares
	// lock_timeout is off, because reads must be able to wait until Log.Rewrite ends. tuneWriteSQL turns it on for writes.
	// idle_in_transaction_session_timeout and the four TCP settings disconnect an idle or vanished client, so that the client cannot keep
	// a lock. See also Log.unblock.
	{"lock_timeout", "'0'"},
	{"idle_in_transaction_session_timeout", "'2s'"},
	{"tcp_keepalives_idle", "'5'"},
	{"tcp_keepalives_interval", "'2'"},
	{"tcp_keepalives_count", "'3'"},
	{"tcp_user_timeout", "'10s'"},
	// A statement fails if row-level security applies to it. Hidden rows would otherwise look like damage, or like lost writes.
	// A policy that allows all rows needs the setting on. This statement knows no schema, so Log.examineRowSecurity has the exact test.
	// It runs before the planner's settings apply. If the planner's scans are off, a plain scan looks so costly that Postgres compiles
	// the statement, which takes half a second. No setting turns off a sample, and this one has all rows.
	{"row_security", "EXISTS (SELECT FROM pg_catalog.pg_policy TABLESAMPLE pg_catalog.system (100) WHERE " + allowsAllRows +
		" AND pg_catalog.has_table_privilege(polrelid, 'SELECT')" +
		" AND polrelid::pg_catalog.regclass::pg_catalog.text ~ '(^|[.])(log|head|ledger|servers)$')::pg_catalog.text"},
	// Use only built-in functions and operators.
	{"search_path", "'pg_catalog'"},
	// The three enable_* settings let Postgres find the log's last row without scanning the whole table. plan_cache_mode and jit keep
	// Postgres from planning or compiling a statement each time it runs.
	{"enable_indexscan", "'on'"},
	{"enable_indexonlyscan", "'on'"},
	{"enable_nestloop", "'on'"},
	{"plan_cache_mode", "'auto'"},
	{"jit", "'off'"},
}

// allowsAllRows is a condition for a row of pg_policy. pg_get_expr must not get the policy's table, because it would wait for a lock
// on it, and that table may be another application's. Without a table it can print only a constant.
const allowsAllRows = "polpermissive AND polcmd = '*' AND " +
	"CASE WHEN polqual::pg_catalog.text LIKE '_CONST %' THEN pg_catalog.pg_get_expr(polqual, 0) = 'true' ELSE false END"

// conditions maps a setting to an SQL test of whether the server supports that setting.
// idle_session_timeout needs Postgres 14, and transaction_timeout needs Postgres 17.
// tcp_user_timeout needs Linux; elsewhere the server would log a complaint in every transaction.
var conditions = map[string]string{
	"idle_session_timeout": "pg_catalog.current_setting('idle_session_timeout', true) IS NOT NULL",
	"transaction_timeout":  "pg_catalog.current_setting('transaction_timeout', true) IS NOT NULL",
	"tcp_user_timeout":     "pg_catalog.version() LIKE '%linux%'",
}

var (
	// tuneSQL applies the settings to one transaction. tuneWriteSQL does the same for a write, and adds a lock timeout.
	tuneSQL      = setSQL("true")
	tuneWriteSQL = tuneSQL + ", pg_catalog.set_config('lock_timeout', '" + writeWait + "', true)"
	// tuneBriefSQL replaces tuneWriteSQL in the lanes that must not wait for a lock.
	tuneBriefSQL = tuneSQL + briefWait
	// tuneSessionSQL applies the settings to a whole session. Use it only if no pooler shares the session.
	tuneSessionSQL = setSQL("false")
)

const (
	// writeWait limits a write's wait for a lock.
	writeWait = "5s"
	// briefWait is added to a SELECT. It limits the transaction's waits for locks.
	briefWait = ", pg_catalog.set_config('lock_timeout', '100ms', true)"
	// patientSQL restores the lock timeout of tuneWriteSQL.
	patientSQL = "SET LOCAL lock_timeout = '" + writeWait + "'"
)

// noIdleTimeoutSQL turns off the idle timeout, for a transaction that may pause between statements. Run tuneSQL first.
const noIdleTimeoutSQL = "SELECT set_config('idle_in_transaction_session_timeout', '0', true)"

// setSQL returns the statement that applies the settings. The parameter is passed to set_config as is_local. Function names are
// qualified, because search_path is not set yet.
func setSQL(local string) string {
	var calls []string
	for _, s := range settings {
		call := "pg_catalog.set_config('" + s.name + "', " + s.value + ", " + local + ")"
		if condition := conditions[s.name]; condition != "" {
			call = "CASE WHEN " + condition + " THEN " + call + " END"
		}
		calls = append(calls, call)
	}
	return "SELECT " + strings.Join(calls, ", ")
}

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
