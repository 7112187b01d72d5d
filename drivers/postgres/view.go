package postgres

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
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
	h.seal = int64(integrity.SumOfNumbers(h.version, h.mark, h.digest, h.unchecked, h.reached))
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
	ledger *integrity.Ledger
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
	known *integrity.Ledger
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
	var pages []integrity.LedgerPage
	_, err := pipeline(ctx, c, statements, func(i int, row [][]byte) error {
		switch i -= first; {
		case i < len(q.statements):
			return q.rows(i, row)
		case i == len(q.statements):
			return v.decode(row)
		}
		cols := columns{row: row}
		pages = append(pages, integrity.LedgerPage{Number: cols.int8(), Data: cols.bytes()})
		return cols.err("ledger")
	})
	if err == nil {
		err = l.verify(v)
	}
	switch {
	case err != nil:
		return nil, err
	case v.mark <= q.above:
		v.ledger = new(integrity.LedgerBuilder).Ledger(v.mark)
	case q.known != nil && q.known.Mark() == v.mark && int64(q.known.Digest()) == v.digest:
		v.ledger = q.known
	default:
		if v.ledger, err = integrity.DecodeLedger(v.mark, pages); err != nil || int64(v.ledger.Digest()) != v.digest {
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

// rowColumns lists the columns that decodeRow reads. The column "value" may follow them.
const rowColumns = "position, kind, batch, written, server, meta, sums"

// row is a row of the table "log". Only a head can tell whether it is intact, because old rows may lack checksums.
type row struct {
	drivers.Entry
	// closes is set in a batch's last row, which has the batch's ID, time and server.
	closes  bool
	batch   drivers.BatchID
	written time.Time
	server  uint64
	// closing holds those three columns as Postgres sends them. The checksum of the meta covers it.
	closing []byte

	checked           bool // the row has checksums
	badMeta, badValue bool // a column is impossible, or fails its checksum
}

// closingOf returns row.closing for a batch's last row.
func closingOf(b *drivers.Batch) []byte {
	return slices.Concat(uuidParam(b.ID).value, timeParam(b.Time).value, int8Param(int64(b.Server)).value)
}

// decodeRow decodes rowColumns, and the value if it follows.
func decodeRow(values [][]byte) row {
	cols := columns{row: values}
	r := row{Entry: drivers.Entry{Position: cols.int8()}}
	kind := cols.int2()
	r.Kind = uint8(kind)
	r.closing = slices.Concat(cols.row[:min(3, len(cols.row))]...)
	r.batch, r.closes = cols.uuid()
	r.written, r.server, r.Meta = cols.time(), uint64(cols.int8()), cols.bytes()
	var sums integrity.Sums
	sums, r.checked = cols.sums()
	r.badMeta = cols.bad || kind < 0 || kind > 255 || r.checked && !sums.MetaOK(r.Position, r.Kind, r.closing, r.Meta)
	if len(cols.row) > 0 {
		r.Value = cols.bytes()
		r.badValue = r.checked && !sums.ValueOK(r.Position, r.Value)
	}
	return r
}

// sums reads the column "sums". The second result is false if the column is NULL.
func (c *columns) sums() (sums integrity.Sums, set bool) {
	set = len(c.row) > 0 && c.row[0] != nil
	return integrity.Sums(c.int8()), set
}

// sumsParam encodes the checksums of the entries that follow a position. closing belongs to the last entry, and may be nil.
func sumsParam(after int64, entries []drivers.Entry, closing []byte) param {
	sums := make([]int64, len(entries))
	for i := range entries {
		e, c := &entries[i], []byte(nil)
		if i == len(entries)-1 {
			c = closing
		}
		sums[i] = int64(integrity.SumsOf(after+1+int64(i), e.Kind, c, e.Meta, e.Value))
	}
	return int8ArrayParam(sums)
}

// corrupt returns ErrCorrupt for damage in one of the log's tables.
func (l *Log) corrupt(table, format string, args ...any) error {
	return fmt.Errorf("%w: table %s.%s: %s. Restore a snapshot, or a backup of the database", drivers.ErrCorrupt, l.opts.Name, table, fmt.Sprintf(format, args...))
}

func (l *Log) badRow(position int64) error {
	return l.corrupt("log", "the row at position %d is not what was written", position)
}

func (l *Log) missingRow(position int64) error {
	return l.corrupt("log", "the row at position %d has vanished", position)
}

func (l *Log) damagedValues(positions []int64) error {
	return &drivers.DamagedValues{
		Positions: positions,
		Advice:    fmt.Sprintf("The damage is in the table %s.log. keelson status has the remedy, and keelson repair can take the value from a backup", l.opts.Name),
	}
}

// collector groups the rows that follow a position into batches.
type collector struct {
	last    int64            // the last row's position
	batches []*drivers.Batch // the complete batches
	open    []drivers.Entry  // the entries of the incomplete last batch
}

// add adds rows that are above the scrub mark. It stops at the first damaged or missing row, and returns the error for it.
func (c *collector) add(l *Log, h head, rows []row) error {
	for i := range rows {
		switch r := &rows[i]; {
		case r.Position != c.last+1:
			return l.missingRow(c.last + 1)
		case !h.intact(r):
			return l.badRow(r.Position)
		case r.badValue:
			return l.damagedValues([]int64{r.Position})
		default:
			c.last, c.open = r.Position, append(c.open, r.Entry)
			if r.closes {
				c.batches = append(c.batches, &drivers.Batch{ID: r.batch, Time: r.written, Server: r.server, Entries: c.open})
				c.open = nil
			}
		}
	}
	return nil
}

// valuesAtOnce is how many values one statement fetches.
const valuesAtOnce = 5000

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %w: %d positions but room for %d", errRefused, len(positions), len(dst))
	}
	if len(positions) == 0 {
		return l.usable(ctx)
	}
	order := slices.Compact(slices.Sorted(slices.Values(positions)))
	values := make([]value, len(order))
	for from := 0; from < len(order); from += valuesAtOnce {
		to := min(from+valuesAtOnce, len(order))
		q := valuesQuery{log: l, positions: order[from:to], values: values[from:to]}
		if err := l.read(ctx, q.run); err != nil {
			return fmt.Errorf("values: %w", classify(err))
		}
	}
	var damaged []int64
	for i, p := range order {
		if values[i].damaged {
			values[i].bytes, damaged = nil, append(damaged, p)
		}
	}
	for i, p := range positions {
		at, _ := slices.BinarySearch(order, p)
		v := &values[at]
		if dst[i] = v.bytes; v.taken {
			dst[i] = slices.Clone(v.bytes) // a repeated position gets its own copy
		}
		v.taken = true
	}
	if len(damaged) > 0 {
		return fmt.Errorf("values: %w", l.damagedValues(damaged))
	}
	return nil
}

// value is what the database has for one position.
type value struct {
	bytes                   []byte
	found, checked, damaged bool
	taken                   bool // the caller has received the bytes
}

// valuesQuery reads the values at ascending positions.
type valuesQuery struct {
	log       *Log
	positions []int64
	values    []value
}

// run takes one round trip if all values are there and intact, and a ledger was read before. Otherwise it reads them again, with a view
// that tells a scrub from damage.
func (q valuesQuery) run(ctx context.Context, c *pgconn.PgConn) error {
	l := q.log
	known := view{head: *l.head.Load(), ledger: l.ledger.Load()}
	if known.ledger != nil {
		clear(q.values)
		ok, err := attempt(ctx, c, func() error { return query(ctx, c, q.statement(), q.add) })
		if err != nil || ok && q.allIntact(&known) {
			return err
		}
	}
	var v *view
	err := inSnapshot(ctx, c, func() (err error) {
		clear(q.values)
		if err := q.readAround(ctx, c); err != nil {
			return err
		}
		v, err = l.readView(ctx, c, &viewQuery{above: everywhere, known: known.ledger})
		return err
	})
	if err != nil {
		return err
	}
	for i, p := range q.positions {
		got := &q.values[i]
		if p > v.last.Position || !v.ledger.Has(p) {
			return drivers.ErrScrubbed
		}
		got.damaged = !got.intact(v.head, p)
	}
	return nil
}

func (q valuesQuery) statement() statement {
	return statement{q.log.sql.values, []param{int8ArrayParam(q.positions)}}
}

func (v *value) intact(h head, position int64) bool {
	return v.found && !v.damaged && (v.checked || h.exempt(position))
}

func (q valuesQuery) allIntact(v *view) bool {
	for i, p := range q.positions {
		if !q.values[i].intact(v.head, p) || !v.ledger.Has(p) {
			return false
		}
	}
	return true
}

// add decodes a row of statements.values.
func (q valuesQuery) add(row [][]byte) error {
	cols := columns{row: row}
	p, bytes := cols.int8(), cols.bytes()
	sums, checked := cols.sums()
	if i, wanted := slices.BinarySearch(q.positions, p); wanted {
		q.values[i] = value{bytes: bytes, found: true, checked: checked, damaged: checked && !sums.ValueOK(p, bytes)}
	}
	return cols.err("values")
}
