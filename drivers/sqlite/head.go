package sqlite

import (
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/checksum"
	"github.com/keelson-io/keelson/drivers/internal/ledger"
)

// head is the content of the tables "head" and "ledger". It says what the table "log" must have.
type head struct {
	scrubbed int64
	// ledger is nil in an inspection of a log before schema 3. Any row up to the scrub mark may then be missing.
	ledger *ledger.Ledger
	// unchecked is the position up to which rows may lack checksums.
	unchecked int64
	// reached is a position that the log has reached. It shows that rows have vanished from the end of a closed log.
	reached int64
}

// readHead reads and checks the head. If the stored ledger equals "known", its pages are not read again.
func readHead(c *conn, known *ledger.Ledger) (head, error) {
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
	return int64(checksum.Numbers(h.scrubbed, h.unchecked, h.reached, digest))
}

func readLedger(c *conn, mark int64) (*ledger.Ledger, error) {
	var pages []ledger.Page
	err := c.each("SELECT page, runs FROM ledger ORDER BY page", 2, func(row []driver.Value) error {
		data, _ := row[1].([]byte)
		pages = append(pages, ledger.Page{Number: asInt(row[0]), Data: data})
		return nil
	})
	if err != nil {
		return nil, err
	}
	return ledger.Decode(mark, pages)
}

// write stores the head and the changed pages of its ledger, in the connection's open transaction.
func (h *head) write(c *conn, changed []ledger.Page) error {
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
