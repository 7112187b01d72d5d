package sqllog

import (
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
)

// Turns on a shared log
//
// An append takes one round trip, a turn two, and a conflict with its turn three or four. So turns pay while about half of the batches
// would meet a conflict. Store.contended estimates that: a turn that finds entries of others raises it, and any other turn lowers it.

// maxContended is the most turns that a server takes after the others have stopped writing.
const maxContended = 16

// noteConflict makes the next attempt lock a shared log.
func (s *Store) noteConflict() {
	if s.shared != nil {
		s.contended = max(s.contended, 1)
	}
}

// takeTurn locks a shared log after a recent append conflict, so that only this server can append. It then brings the index to the end
// of the log. If no lock is needed, takeTurn does nothing and returns nil.
func (s *Store) takeTurn(ctx context.Context) (drivers.Turn, error) {
	if s.shared == nil || s.contended == 0 {
		return nil, nil
	}
	s.awaitsTurn.Store(true)
	defer s.awaitsTurn.Store(false)
	end := s.index.Load().End
	t, err := s.hold(ctx)
	if errors.Is(err, drivers.ErrUnresolved) {
		if err = s.catchUp(ctx); err == nil {
			t, err = s.hold(ctx)
		}
	}
	if err != nil {
		return nil, err
	}
	if now := s.index.Load().End; now != end && behind(t.Bounds().End, now) {
		// The turn may have expired, and the bounds be older than what a reader has seen since. Only new bounds can prove a loss.
		t.Release()
		return s.takeTurn(ctx)
	}
	if err := s.applyToEnd(ctx, t.Bounds().End); err != nil {
		t.Release()
		return nil, err
	}
	if s.index.Load().End == end {
		s.contended--
	} else {
		s.contended = min(s.contended+1, maxContended)
	}
	return t, nil
}

// hold waits for the lock. Meanwhile it applies the entries that readers and watchers ask for, because the turns of the other servers
// take a round trip each.
func (s *Store) hold(ctx context.Context) (drivers.Turn, error) {
	var turn drivers.Turn
	held := make(chan error, 1)
	go func() {
		held <- contain.Call(ctx, func() (err error) {
			turn, err = s.shared.Hold(ctx)
			return err
		})
	}()
	for {
		select {
		case err := <-held:
			return turn, err
		case e := <-s.edits:
			if e.fn == nil {
				e.done <- s.runEdit(ctx, e)
			} else {
				s.park(e)
			}
		}
	}
}

// turnPatience is how long Store.Follow leaves new entries to a turn.
const turnPatience = 50 * time.Millisecond

// movesAnyway reports whether the index leaves an end without the help of Store.Follow. A turn reads all new entries, and a second
// query for them would only slow it down.
func (s *Store) movesAnyway(ctx context.Context, end drivers.End) bool {
	if s.awaitsTurn.Load() {
		ctx, cancel := context.WithTimeout(ctx, turnPatience)
		defer cancel()
		_ = s.Await(ctx, end.Position+1)
	}
	return s.index.Load().End != end
}
