package postgres

import (
	"fmt"
	"strings"
)

// statements holds the SQL of appends, reads and scrubs, with the schema's name filled in. For other SQL, Log.q fills it in on each use.
type statements struct {
	// sums is set if the statements use the columns that Log.extend adds.
	sums bool

	lock, insert, head, ledger, slice, metas, check, fence, scrub, scrubOn, values string
}

// A dialect fills in the placeholders that depend on the tables' columns.
type dialect struct {
	sums bool
	*strings.Replacer
}

var (
	// withSums works in both schemas. It calls the head row's first column "id", whatever its name is (see shutOutSQL).
	withSums = dialect{true, strings.NewReplacer(
		"{head}", "{schema}.head h (id)",
		"{state}", stateColumns,
		"{sums}", "sums",
		"{, sums}", ", sums",
		"{, e.sums}", ", e.sums",
		"{set head}", setHeadSQL("$8"),
		"{store pages}", storePagesSQL,
	)}
	// withoutSums is for tables that were not extended. Like the SQL of older servers, it fails in schema 2.
	withoutSums = dialect{false, strings.NewReplacer(
		"{head}", "{schema}.head h",
		"{state}", "version::bigint, scrubbed, 0::bigint, 0::bigint, 0::bigint, 0::bigint",
		"{sums}", "NULL::bigint",
		"{, sums}", "",
		"{, e.sums}", "",
		"{set head}", "scrubbed = ($8)[2]",
		"{store pages}", "",
	)}
)

// stateColumns lists the columns of the type head.
const stateColumns = "version::bigint, scrubbed, digest, unchecked, reached, seal"

// setHeadSQL returns the assignments that store a parameter made by head.param.
func setHeadSQL(param string) string {
	return fmt.Sprintf("version = (%[1]s)[1], scrubbed = (%[1]s)[2], digest = (%[1]s)[3], unchecked = (%[1]s)[4], reached = (%[1]s)[5], seal = (%[1]s)[6]", param)
}

func (l *Log) newStatements(d dialect) *statements {
	q := func(sql string) string { return l.q(d.Replace(sql)) }
	return &statements{
		sums: d.sums,
		// The statements "lock", "check" and "values" look up rows by primary key.
		lock:   q("SELECT fence, {state} FROM {head} WHERE h.id = 1 FOR UPDATE"),
		insert: q(insertSQL),
		head:   q(headSQL),
		ledger: q(ledgerSQL),
		slice:  q(sliceSQL),
		metas:  q(metasSQL),
		check:  q("SELECT " + rowColumns + " FROM {schema}.log WHERE position = $1"),
		fence:  q("UPDATE {schema}.head SET fence = fence + 1 WHERE true RETURNING fence"),
		// The statement scrubOn checks the timeline; scrub does not.
		scrub:   strings.ReplaceAll(q(scrubSQL), "{timeline}", "''"),
		scrubOn: strings.ReplaceAll(q(scrubSQL), "{timeline}", timelineSQL),
		values:  q("SELECT position, value, {sums} FROM {schema}.log WHERE position = ANY($1)"),
	}
}

// useSums makes the log write and check checksums. The tables must have the columns.
func (l *Log) useSums() { l.sql.Store(l.newStatements(withSums)) }

// outgrown reports whether err means that the log has gone to schema 2 while these statements were in use. Log.sql is then up to date,
// and the caller should try again.
func (l *Log) outgrown(used *statements, err error) bool {
	if code(err) != codeUndefinedColumn || used.sums {
		return false
	}
	l.useSums()
	return true
}
