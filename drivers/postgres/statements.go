package postgres

import (
	"fmt"
	"strings"
)

// statements holds the SQL of appends, reads and scrubs, with the schema's name filled in. For other SQL, Log.q fills it in on each use.
type statements struct {
	lock, insert, head, ledger, slice, metas, check, fence, scrub, scrubOn, values string
}

// headTable names the table "head" as h, and its first column as "id", whatever the name of that column is (see shutOutSQL).
const headTable = "{schema}.head h (id)"

// stateColumns lists the columns of the type head.
const stateColumns = "version::bigint, scrubbed, digest, unchecked, reached, seal"

// setHeadSQL returns the assignments that store a parameter made by head.param.
func setHeadSQL(param string) string {
	return fmt.Sprintf("version = (%[1]s)[1], scrubbed = (%[1]s)[2], digest = (%[1]s)[3], unchecked = (%[1]s)[4], reached = (%[1]s)[5], seal = (%[1]s)[6]", param)
}

func (l *Log) newStatements() *statements {
	q := l.q
	return &statements{
		// The statements "lock", "check" and "values" look up rows by primary key.
		lock:   q("SELECT fence, " + stateColumns + " FROM " + headTable + " WHERE h.id = 1 FOR UPDATE"),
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
		values:  q("SELECT position, value, sums FROM {schema}.log WHERE position = ANY($1)"),
	}
}
