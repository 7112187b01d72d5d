package sqlite

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
)

// state is where the log ends, and which rows it has.
type state struct {
	markedEnd
	head
}

type markedEnd struct {
	drivers.End
	mark Mark
}

func (s *state) bounds() drivers.Bounds { return drivers.Bounds{End: s.End, Scrubbed: s.scrubbed} }

// next returns the first position after the given one that must have a row, if the log reaches that far.
func (s *state) next(after int64) int64 {
	if s.ledger == nil {
		return max(after, s.scrubbed) + 1
	}
	return s.ledger.Next(after)
}

// allows reports whether a row at this position belongs to the log, if the log reaches that far.
func (s *state) allows(position int64) bool { return s.ledger == nil || s.ledger.Has(position) }

// has reports whether the log has a row at this position. "found" says whether the file has one, which counts only without a ledger.
func (s *state) has(position int64, found bool) bool {
	return position > 0 && position <= s.Position && (s.next(position-1) == position || s.ledger == nil && found)
}

// readState reads the state, and publishes it.
func (l *Log) readState(c *conn) error {
	s, err := readState(c)
	if err == nil {
		l.state.Store(s)
	}
	return err
}

func readState(c *conn) (*state, error) {
	var s state
	var err error
	if s.head, err = readHead(c, nil); err != nil {
		return nil, err
	}
	if s.markedEnd, err = readEnd(c, s.unchecked); err != nil {
		return nil, err
	}
	if err := checkScrubMark(s.scrubbed, s.Position); err != nil {
		return nil, err
	}
	if s.reached > s.Position {
		return nil, missing(s.Position+1, s.reached)
	}
	s.unchecked = min(s.unchecked, s.Position)
	return &s, nil
}

// checkScrubMark refuses a mark that no log with this end can have. The last row is never scrubbed.
func checkScrubMark(scrubbed, end int64) error {
	if scrubbed < 0 || scrubbed > 0 && scrubbed >= end {
		return fmt.Errorf("%w: it is scrubbed up to %d and ends at %d", drivers.ErrCorrupt, scrubbed, end)
	}
	return nil
}

// readEnd reads the last row. The second argument is that of rowOf.
func readEnd(c *conn, unchecked int64) (markedEnd, error) {
	columns, err := c.get(selectMeta+" ORDER BY position DESC LIMIT 1", 4)
	if errors.Is(err, io.EOF) {
		return markedEnd{}, nil
	}
	if err != nil {
		return markedEnd{}, err
	}
	row, ok := rowOf(columns, unchecked)
	last, err := decodeClosing(row.Closing)
	switch {
	case err != nil:
		return markedEnd{}, fmt.Errorf("position %d, the log's last: %w", row.Position, err)
	case !ok:
		return markedEnd{}, badRow(row.Position)
	}
	return markedEnd{End: drivers.End{Position: row.Position, Batch: last.id}, mark: last.mark}, nil
}

// LastMark returns the log's end and the Mark of its last batch. The Mark is zero if the batch has none. If an append has returned
// ErrUncertain, the result omits that append until a call of ReadIndex succeeds.
func (l *Log) LastMark() (drivers.End, Mark) {
	s := l.state.Load()
	return s.End, s.mark
}

// head is the content of the tables "head" and "ledger". It says what the table "log" must have.
type head struct {
	scrubbed int64
	// ledger is nil in an inspection of a log before schema 3. Any row up to the scrub mark may then be missing.
	ledger *integrity.Ledger
	// unchecked is the position up to which rows may lack checksums.
	unchecked int64
	// reached is a position that the log has reached. It shows that rows have vanished from the end of a closed log.
	reached int64
}

// readHead reads and checks the head. If the stored ledger equals "known", its pages are not read again.
func readHead(c *conn, known *integrity.Ledger) (head, error) {
	version, err := c.getInt("PRAGMA user_version")
	if err != nil {
		return head{}, err
	}
	sql, columns := "SELECT scrubbed, unchecked, reached, digest, sum FROM head WHERE id = 1", 5
	if version < checkedVersion {
		sql, columns = "SELECT scrubbed FROM head WHERE id = 1", 1
	}
	row, err := c.get(sql, columns)
	switch {
	case errors.Is(err, io.EOF):
		return head{}, fmt.Errorf("%w: the head row is missing", drivers.ErrCorrupt)
	case err != nil:
		return head{}, err
	case version < checkedVersion:
		return head{scrubbed: asInt(row[0]), unchecked: math.MaxInt64}, nil
	}
	h, digest := head{scrubbed: asInt(row[0]), unchecked: asInt(row[1]), reached: asInt(row[2]), ledger: known}, asInt(row[3])
	if asInt(row[4]) != h.sum(digest) {
		return head{}, fmt.Errorf("%w: the head row is not what was written", drivers.ErrCorrupt)
	}
	if known == nil || known.Mark() != h.scrubbed || int64(known.Digest()) != digest {
		if h.ledger, err = readLedger(c, h.scrubbed); err != nil {
			return head{}, err
		}
	}
	if int64(h.ledger.Digest()) != digest {
		return head{}, fmt.Errorf("%w: the list of its rows is incomplete or outdated", drivers.ErrCorrupt)
	}
	return h, nil
}

func (h *head) sum(digest int64) int64 {
	return int64(integrity.SumOfNumbers(h.scrubbed, h.unchecked, h.reached, digest))
}

func readLedger(c *conn, mark int64) (*integrity.Ledger, error) {
	var pages []integrity.LedgerPage
	err := c.each("SELECT page, runs FROM ledger ORDER BY page", 2, func(row []driver.Value) error {
		data, _ := row[1].([]byte)
		pages = append(pages, integrity.LedgerPage{Number: asInt(row[0]), Data: data})
		return nil
	})
	if err != nil {
		return nil, err
	}
	return integrity.DecodeLedger(mark, pages)
}

// write stores the head and the changed pages of its ledger, in the connection's open transaction.
func (h *head) write(c *conn, changed []integrity.LedgerPage) error {
	for _, p := range changed {
		var err error
		if p.Data == nil {
			err = c.exec("DELETE FROM ledger WHERE page = ?1", p.Number)
		} else {
			err = c.exec("INSERT OR REPLACE INTO ledger (page, runs) VALUES (?1, ?2)", p.Number, p.Data)
		}
		if err != nil {
			return err
		}
	}
	digest := int64(h.ledger.Digest())
	return c.exec("UPDATE head SET scrubbed = ?1, unchecked = ?2, reached = ?3, digest = ?4, sum = ?5 WHERE id = 1",
		h.scrubbed, h.unchecked, h.reached, digest, h.sum(digest))
}

// noteEnd records the log's end in the head. The caller must hold Log.token.
func (l *Log) noteEnd() error {
	now := *l.state.Load()
	now.reached = now.Position
	if err := l.transact(func(w *writer) error { return now.write(w.conn, nil) }); err != nil {
		return err
	}
	l.state.Store(&now)
	return nil
}

// The note of drivers.Relaxer is the schema version in the file's header. So it is in every copy, and older versions refuse the file.

// Reserved reports whether the database has the note.
func (l *Log) Reserved() bool { return l.reserved.Load() }

// Reserve makes the note, and saves the database.
func (l *Log) Reserve(ctx context.Context) error { return l.setVersion(ctx, reservedVersion) }

// Release removes the note, and saves the database.
func (l *Log) Release(ctx context.Context) error { return l.setVersion(ctx, schemaVersion) }

func (l *Log) setVersion(ctx context.Context, version int64) error {
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	err := l.transact(func(w *writer) error { return w.conn.exec(fmt.Sprintf("PRAGMA user_version=%d", version)) })
	if err != nil {
		return err
	}
	if err := l.saveLocked(never); err != nil {
		return err
	}
	l.reserved.Store(version == reservedVersion)
	return nil
}

// readVersion checks the schema, and notes whether the database is reserved.
func (l *Log) readVersion(c *conn) error {
	if err := checkSchema(c); err != nil {
		return err
	}
	version, err := c.getInt("PRAGMA user_version")
	l.reserved.Store(version == reservedVersion)
	return err
}
