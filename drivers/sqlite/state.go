package sqlite

import (
	"errors"
	"fmt"
	"io"

	"github.com/keelson-io/keelson/drivers"
)

// state is where the log ends and how far it is scrubbed.
type state struct {
	markedEnd
	scrubbed int64
}

type markedEnd struct {
	drivers.End
	mark Mark
}

func (s *state) bounds() drivers.Bounds { return drivers.Bounds{End: s.End, Scrubbed: s.scrubbed} }

// readState reads where the log ends and how far it is scrubbed.
func (l *Log) readState(c *conn) error {
	var s state
	var err error
	if s.scrubbed, err = c.getInt("SELECT scrubbed FROM head WHERE id = 1"); errors.Is(err, io.EOF) {
		return fmt.Errorf("%w: the head row is missing", drivers.ErrCorrupt)
	} else if err != nil {
		return err
	}
	if s.markedEnd, err = readEnd(c); err != nil {
		return err
	}
	if s.scrubbed > 0 && s.scrubbed >= s.Position {
		return fmt.Errorf("%w: it is scrubbed up to %d and ends at %d", drivers.ErrCorrupt, s.scrubbed, s.Position)
	}
	l.state.Store(&s)
	return nil
}

func readEnd(c *conn) (markedEnd, error) {
	row, err := c.get("SELECT position, batch FROM log ORDER BY position DESC LIMIT 1", 2)
	if errors.Is(err, io.EOF) {
		return markedEnd{}, nil
	}
	if err != nil {
		return markedEnd{}, err
	}
	position, _ := row[0].(int64)
	last, err := decodeClosing(row[1])
	if err != nil {
		return markedEnd{}, fmt.Errorf("position %d, the log's last: %w", position, err)
	}
	return markedEnd{End: drivers.End{Position: position, Batch: last.id}, mark: last.mark}, nil
}

// LastMark returns the log's end and the Mark of its last batch. The Mark is zero if the batch has none. If an append has returned
// ErrUncertain, the result omits that append until a call of ReadIndex succeeds.
func (l *Log) LastMark() (drivers.End, Mark) {
	s := l.state.Load()
	return s.End, s.mark
}
