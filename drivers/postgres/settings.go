package postgres

import "strings"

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
