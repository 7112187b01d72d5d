package postgres

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/checksum"
	"github.com/keelson-io/keelson/drivers/internal/ledger"
)

// head is the head row without the fence.
type head struct {
	version   int64
	mark      int64 // the scrub mark
	digest    int64 // the digest of the ledger
	unchecked int64 // rows up to this position may lack checksums
	reached   int64 // the log ends at or after this position
	seal      int64 // the checksum of the other fields
}

// sealed returns h with the seal that its other fields need.
func (h head) sealed() head {
	h.seal = int64(checksum.Numbers(h.version, h.mark, h.digest, h.unchecked, h.reached))
	return h
}

// param encodes h as an array, in the order of stateColumns.
func (h head) param() param {
	return int8ArrayParam([]int64{h.version, h.mark, h.digest, h.unchecked, h.reached, h.seal})
}

func (c *columns) head() head {
	return head{c.int8(), c.int8(), c.int8(), c.int8(), c.int8(), c.int8()}
}

// exempt reports whether the row at a position may lack checksums.
func (h head) exempt(position int64) bool { return position <= h.unchecked }

// intact reports whether a row is what was written, apart from its value.
func (h head) intact(r *row) bool { return !r.badMeta && (r.checked || h.exempt(r.Position)) }

const (
	// headSQL reads the head row and the last row, using primary keys.
	headSQL = `SELECT ` + stateColumns + `, h.fence, l.* FROM ` + headTable + `
LEFT JOIN LATERAL (SELECT ` + rowColumns + ` FROM {schema}.log ORDER BY position DESC LIMIT 1) l ON true WHERE h.id = 1`

	// ledgerSQL reads the ledger if the scrub mark is above $1, unless the mark is $2 and the digest is $3.
	ledgerSQL = `SELECT number, data FROM {schema}.ledger
WHERE EXISTS (SELECT FROM ` + headTable + ` WHERE h.id = 1 AND scrubbed > $1 AND (scrubbed, digest) <> ($2, $3)) ORDER BY number`

	// beginReadSQL and endReadSQL enclose statements that must see one state of the log.
	beginReadSQL = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
	endReadSQL   = "END"
)

// view describes one state of the log: its end, and which rows it must have.
type view struct {
	head
	fence int64
	last  row // the last row, without its value; its position is 0 in an empty log
	// ledger is valid for the positions that the view was read for.
	ledger *ledger.Ledger
}

// decode decodes the row of headSQL.
func (v *view) decode(values [][]byte) error {
	cols := columns{row: values}
	v.head, v.fence = cols.head(), cols.int8()
	if len(cols.row) > 0 && cols.row[0] != nil {
		v.last = decodeRow(cols.row)
	}
	return cols.err("head")
}

func (v *view) bounds() drivers.Bounds {
	return drivers.Bounds{End: drivers.End{Position: v.last.Position, Batch: v.last.batch}, Scrubbed: v.mark}
}

// verify returns an error if the head row or the end of the log is damaged.
func (l *Log) verify(v *view) error {
	switch end := v.last.Position; {
	case v.version > schemaVersion && v.head == v.sealed():
		return newerSchema(int(v.version))
	case v.version != schemaVersion || v.head != v.sealed():
		return l.corrupt("head", "the row is missing, or is not what was written")
	case end < v.reached:
		return l.corrupt("log", "the rows from position %d to at least %d have vanished", end+1, v.reached)
	case end != 0 && !v.intact(&v.last):
		return l.badRow(end)
	case end != 0 && v.last.batch == drivers.BatchID{}:
		return l.corrupt("log", "the last row, at position %d, does not end a batch", end)
	}
	return nil
}

// viewQuery reads rows and a view from one snapshot, in one round trip. A scrub between two snapshots would look like damage.
type viewQuery struct {
	// The view's ledger is valid for the positions above this one. If it is everywhere, the ledger is whole.
	above int64
	// known is a whole ledger from an earlier query, or nil. The database sends its ledger only if that is another one. The query
	// then replaces this field.
	known *ledger.Ledger
	// rows receives the rows of the statements.
	statements []statement
	rows       func(i int, row [][]byte) error
}

// These are values of viewQuery.above.
const (
	everywhere = -1
	nowhere    = 1<<63 - 1
)

// readView runs q. If c is in a transaction, that must see one state of the head row and the ledger.
func (l *Log) readView(ctx context.Context, c *pgconn.PgConn, q *viewQuery) (*view, error) {
	statements := append(slices.Clone(q.statements), statement{sql: l.sql.head})
	if q.above != nowhere {
		mark, digest := int64(-1), int64(0)
		if q.known != nil {
			mark, digest = q.known.Mark(), int64(q.known.Digest())
		}
		statements = append(statements, statement{l.sql.ledger, []param{int8Param(q.above), int8Param(mark), int8Param(digest)}})
	}
	first := 0
	if !inTransaction(c) {
		first, statements = 1, slices.Concat([]statement{{sql: beginReadSQL}}, statements, []statement{{sql: endReadSQL}})
	}
	v := new(view)
	var pages []ledger.Page
	_, err := pipeline(ctx, c, statements, func(i int, row [][]byte) error {
		switch i -= first; {
		case i < len(q.statements):
			return q.rows(i, row)
		case i == len(q.statements):
			return v.decode(row)
		}
		cols := columns{row: row}
		pages = append(pages, ledger.Page{Number: cols.int8(), Data: cols.bytes()})
		return cols.err("ledger")
	})
	if err == nil {
		err = l.verify(v)
	}
	switch {
	case err != nil:
		return nil, err
	case v.mark <= q.above:
		v.ledger = new(ledger.Builder).Ledger(v.mark)
	case q.known != nil && q.known.Mark() == v.mark && int64(q.known.Digest()) == v.digest:
		v.ledger = q.known
	default:
		if v.ledger, err = ledger.Decode(v.mark, pages); err != nil || int64(v.ledger.Digest()) != v.digest {
			return nil, l.corrupt("ledger", "the list of the log's rows is not what was written")
		}
		q.known = v.ledger
		l.ledger.Store(v.ledger)
	}
	return v, nil
}

// Integrity implements drivers.Checksummed.
func (l *Log) Integrity() drivers.Integrity {
	return drivers.Integrity{Unchecked: l.head.Load().unchecked, Healed: l.healed.Load()}
}
