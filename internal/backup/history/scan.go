package history

import (
	"context"
	"errors"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Change is a change in the log of a state.
type Change struct {
	sqllog.Change              // Written is 0 if the time is unknown
	before        mvcc.Version // for WithPrevious: the key's previous version, if the log has it
}

// scanner finds the changes in the log of a state.
type scanner struct {
	*source.State
	log  drivers.Log
	fold int             // see sqllog.Wanted.Fold
	ends *mvcc.LeaseEnds // read on demand
}

// Changes passes the wanted changes of a state to fn in parts, oldest first and without their values.
func Changes(ctx context.Context, state *source.State, want func(*mvcc.Event) bool, fn func([]Change) error) error {
	log, err := state.Log(ctx)
	if err != nil {
		return err
	}
	return (&scanner{State: state, log: log}).changes(ctx, false, want, fn)
}

// scanWindow is the number of entries whose changes are in memory at a time.
const scanWindow = 1 << 15

// changes passes the wanted changes to fn in parts, without their values. It reads the log backward if newest is set.
func (l *scanner) changes(ctx context.Context, newest bool, want func(*mvcc.Event) bool, fn func([]Change) error) error {
	bounds, err := l.log.ReadIndex(ctx)
	if err != nil {
		return err
	}
	end := bounds.End.Position
	for done := int64(0); done < end; done += scanWindow {
		after, upTo := done, min(done+scanWindow, end)
		if newest {
			after, upTo = end-upTo, end-after
		}
		changes, err := l.window(ctx, after, upTo, want)
		if err != nil {
			return err
		}
		if newest {
			slices.Reverse(changes)
		}
		if err := fn(changes); err != nil {
			return err
		}
	}
	return nil
}

// window returns the wanted changes at the positions in (after, upTo]. Only the last entry of a batch has the time, so window reads on
// to the end of the last batch.
func (l *scanner) window(ctx context.Context, after, upTo int64, want func(*mvcc.Event) bool) (changes []Change, err error) {
	timed := 0 // changes[:timed] have their time, or have none
	var found []sqllog.Change
	err = l.log.Scan(ctx, drivers.ScanOptions{After: after, Times: true}, func(entries []drivers.Entry) error {
		for i := range entries {
			e := &entries[i]
			if e.Position <= upTo {
				r, err := mvcc.Decode(e)
				if err != nil {
					return err
				}
				found = sqllog.AppendChanges(found[:0], &r, l.fold, want)
				for _, c := range found {
					changes = append(changes, Change{Change: c})
				}
			}
			for timed < len(changes) && changes[timed].Main <= l.TimedAfter {
				timed++
			}
			for ; e.Written != 0 && timed < len(changes); timed++ {
				changes[timed].Written = e.Written
			}
			if e.Position >= upTo && timed == len(changes) {
				return errEnough
			}
		}
		return nil
	})
	if errors.Is(err, errEnough) {
		err = nil
	}
	return changes, err
}

// explain sets the cause of a deletion that does not record it. A snapshot has no ends of leases.
func (l *scanner) explain(ctx context.Context, c *sqllog.Change) error {
	if !c.Tombstone() || c.Cause.Reason != mvcc.ReasonUnknown || !l.Timed {
		return nil
	}
	if l.ends == nil {
		l.ends = new(mvcc.LeaseEnds)
		if err := l.log.Scan(ctx, drivers.ScanOptions{Times: true}, l.ends.Add); err != nil {
			return err
		}
	}
	c.Cause = l.ends.Of(c.Main)
	return nil
}
