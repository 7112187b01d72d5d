package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

// errExpired means that a Load in a Database has had to end its snapshot, which it may keep only for a bounded time.
var errExpired = errors.New("the snapshot has ended")

// readAsOf is like slice.read, for a Load whose snapshot has ended. The parameter "then" is the view of that snapshot.
//
// Rows never change. So the slice is the one that the snapshot had, if the log still has the snapshot's last batch, and both ledgers list
// the same positions in the slice.
func (s *slice) readAsOf(ctx context.Context, c *pgconn.PgConn, l *Log, then *view) error {
	return inSnapshot(ctx, c, func() error {
		if err := s.read(ctx, c, l); err != nil {
			return err
		}
		now := s.view
		overtaken := fmt.Errorf("%w: the log was compacted while it was read for more than %v: try again", drivers.ErrScrubbed, l.opts.snapshotTime)
		if !now.ledger.Has(then.last.Position) {
			return overtaken
		}
		for at := s.opts.After; at < min(s.next, max(now.mark, then.mark)); at = then.ledger.Next(at) {
			if min(then.ledger.Next(at), s.next+1) != min(now.ledger.Next(at), s.next+1) {
				return overtaken
			}
		}
		var last row
		err := query(ctx, c, l.checkStatement(then.bounds().End), func(values [][]byte) error {
			last = decodeRow(values)
			return nil
		})
		if err == nil && last.batch != then.last.batch {
			return drivers.ErrDiverged
		}
		return err
	})
}
