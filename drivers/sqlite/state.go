package sqlite

import (
	"errors"
	"fmt"
	"io"

	"github.com/keelson-io/keelson/drivers"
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
