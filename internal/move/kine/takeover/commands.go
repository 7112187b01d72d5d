package takeover

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/mirror"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
)

// This file has the commands accept, release and drop for kine's SQLite file.

// acceptFile makes the store win over whatever is in the place of the file.
func (s *tableAndStore) acceptFile(ctx context.Context) error {
	d, err := s.decideFully(ctx)
	switch {
	case errors.Is(err, drivers.ErrLocked):
		// A running server has compared the file with its store. It would have stopped, or reported a condition.
		if d = statefile.Decide(s.facts); s.facts.Stamp == s.record.Stamp && d.Action.Serves() {
			return nil
		}
	case err != nil, d.Action == statefile.CatchUp, d.Action == statefile.Raise, d.Action == statefile.Rewrite:
		return err
	}
	if err := s.checkKineStopped(ctx); err != nil {
		return err
	}
	if s.DryRun {
		s.Logger.Warn(s.File + " would be set aside, and written again from the store")
		return nil
	}
	return s.replaceFile(ctx)
}

// releaseFile gives the file to kine.
func (s *tableAndStore) releaseFile(ctx context.Context) (r Released, err error) {
	kind := s.facts.File
	r = Released{WasBlocked: s.status.Phase != kinetable.Free || s.status.Sealed, Revision: s.status.Revision}
	switch {
	case kind == statefile.Damaged:
		return r, s.damage
	case kind == statefile.Dropped:
		return r, s.errDropped()
	case !s.status.Exists && !r.WasBlocked && !s.hasStore:
		return r, errNoTable
	case kind == statefile.Retired && s.hasStore:
		r.Lacks = lacksAll
	case kind == statefile.Kept && s.status.Sealed:
		r.Revision = s.marks.Revision
		r.Lacks = "The table lacks the writes after the time of its last update, so restart every client that watches."
	}
	var edited bool
	if kind == statefile.Kept {
		err := mirror.Verify(ctx, s.File)
		if edited = errors.Is(err, kinetable.ErrChecksum); edited {
			s.Logger.Warn("the file's rows are used as they are, although " + err.Error())
		} else if err != nil {
			return r, err
		}
	}
	if r.Store, err = s.setStoreAside(ctx); err != nil || s.DryRun || kind == statefile.Missing {
		return r, err
	}
	if kind != statefile.Kept {
		return r, s.table.Unblock(ctx)
	}
	if r.Revision, err = s.openForKine(ctx); err != nil || !edited {
		return r, err
	}
	return r, s.table.Disown(ctx)
}

// openForKine opens a kept file as it is, and returns its last revision.
func (s *tableAndStore) openForKine(ctx context.Context) (top int64, _ error) {
	err := s.table.Update(ctx, s.marks, func(u *kinetable.Update) error {
		err := u.Open()
		top = u.Top
		return err
	})
	return top, err
}

// checkServed returns an error unless a start would serve the store.
func (s *tableAndStore) checkServed(ctx context.Context) (statefile.Decision, error) {
	d, err := s.decideFully(ctx)
	switch {
	case errors.Is(err, drivers.ErrLocked):
		return d, fmt.Errorf("stop Keelson first: %w", err)
	case err != nil:
		return d, err
	case d.Action.Serves():
		return d, s.checkKineStopped(ctx)
	case d.Action == statefile.Refuse:
		return d, s.refusal(d.Why)
	}
	return d, fmt.Errorf("%s %s, so the store may lack its rows. Start and stop Keelson first. To keep the store as it is, run: %s", s.File, d.Why, s.command("accept"))
}

// dropFile empties the file, and turns the copy off.
func (s *tableAndStore) dropFile(ctx context.Context) error {
	switch {
	case !s.hasStore && (s.facts.File == statefile.Kines || s.facts.File == statefile.Blocked || s.facts.File == statefile.Empty):
		return errNotTakenOver
	case !s.hasStore:
		return s.errNoStore()
	}
	d, err := s.checkServed(ctx)
	if err != nil {
		return err
	}
	revision, err := s.checkDroppable(ctx, max(s.status.BlockedAt, s.marks.Revision))
	if err != nil || s.DryRun {
		return err
	}
	if d.Action == statefile.Replace || s.facts.File == statefile.Missing {
		if err := s.replaceFile(ctx); err != nil {
			return err
		}
	}
	return s.turnOff(ctx, kinetable.OffByCommand, revision)
}

// turnOff removes all rows from the file, and then their bytes. revision is that of the store.
func (s *tableAndStore) turnOff(ctx context.Context, why kinetable.Off, revision int64) error {
	err := s.update(ctx, func(u *kinetable.Update) error {
		u.Revision = max(u.Revision, revision)
		return u.TurnOff(why)
	})
	if err != nil {
		return err
	}
	return s.table.Drop(ctx)
}

// ExplainStart adds to the error of a server's start what kine's file offers now.
func ExplainStart(ctx context.Context, o Options, failure error) error {
	o.IfThere, o.DryRun = true, true
	isDamage := errors.Is(failure, drivers.ErrCorrupt) || errors.Is(failure, drivers.ErrForeign)
	_ = o.withLock(ctx, func(s *tableAndStore) error { // without the advice, the error is still true
		switch {
		case isDamage && s.facts.File == statefile.Kept:
			failure = fmt.Errorf("%w. You can also move %s away: the next start then restores the store from %s", failure, s.dataDir(), s.File)
		case s.facts.File == statefile.Retired && s.record.Phase == statefile.Made:
			failure = fmt.Errorf("%w. kine's table stays blocked. To go back to kine, run: %s", failure, s.command("release"))
		}
		return nil
	})
	return failure
}
