package postgres

import (
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/checksum"
)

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
	var sums checksum.Sums
	sums, r.checked = cols.sums()
	r.badMeta = cols.bad || kind < 0 || kind > 255 || r.checked && !sums.MetaOK(r.Position, r.Kind, r.closing, r.Meta)
	if len(cols.row) > 0 {
		r.Value = cols.bytes()
		r.badValue = r.checked && !sums.ValueOK(r.Position, r.Value)
	}
	return r
}

// sums reads the column "sums". The second result is false if the column is NULL.
func (c *columns) sums() (sums checksum.Sums, set bool) {
	set = len(c.row) > 0 && c.row[0] != nil
	return checksum.Sums(c.int8()), set
}

// sumsParam encodes the checksums of the entries that follow a position. closing belongs to the last entry, and may be nil.
func sumsParam(after int64, entries []drivers.Entry, closing []byte) param {
	sums := make([]int64, len(entries))
	for i := range entries {
		e, c := &entries[i], []byte(nil)
		if i == len(entries)-1 {
			c = closing
		}
		sums[i] = int64(checksum.Of(after+1+int64(i), e.Kind, c, e.Meta, e.Value))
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
