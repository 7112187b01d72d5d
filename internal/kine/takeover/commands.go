package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/statefile"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/verify"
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
		err := verifyKept(ctx, s.File)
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

// Drop removes kine's rows for good, if the store is sound. The table stays blocked. In SQLite, Release refuses from then on.
func Drop(ctx context.Context, o Options) error {
	o.IfThere = true
	return o.withLock(ctx, func(s *tableAndStore) error {
		switch {
		case s.File != "":
			return s.dropFile(ctx)
		case s.status.Phase != kinetable.Owned:
			return errNotTakenOver
		case !s.hasStore:
			return s.errNoStore()
		}
		if err := s.checkTable(ctx); err != nil {
			return err
		}
		if _, err := s.checkDroppable(ctx, s.status.BlockedAt); err != nil || s.DryRun {
			return err
		}
		return s.dropRows(ctx)
	})
}

var errNotTakenOver = errors.New("this database still belongs to kine: Keelson has not taken over its data")

// checkDroppable returns an error unless the store can replace a table with this revision. It returns the store's revision.
func (s *tableAndStore) checkDroppable(ctx context.Context, table int64) (int64, error) {
	if err := s.checkMount(); err != nil {
		return 0, fmt.Errorf("kine's rows may be the only lasting copy: %w", err)
	}
	log, err := s.openStore(ctx)
	if errors.Is(err, drivers.ErrLocked) {
		return 0, fmt.Errorf("stop Keelson first: %w", err)
	}
	if err != nil {
		return 0, err
	}
	revision, err := s.checkSound(ctx, log)
	if err == nil && revision < table {
		err = fmt.Errorf("the store %s is older than kine's table: it is at revision %d, and the table at %d", s.store.name(), revision, table)
	}
	return revision, errors.Join(err, log.Close())
}

func (s *tableAndStore) dropRows(ctx context.Context) error {
	err := s.table.Drop(ctx)
	s.warnUnnoted(s.table.NoteTable(ctx, s.store.name())) // a drop that fails may have written the table too
	return err
}

// openStore opens the store for reading, with its Raft log.
func (s *tableAndStore) openStore(ctx context.Context) (datastore.Log, error) {
	if in, ok := s.store.(schema); ok {
		in.opts.ReadOnly = true
		return postgres.Open(ctx, in.opts)
	}
	return datastore.Open(ctx, config.Options{DataDir: s.store.name()}, slog.New(slog.DiscardHandler), true)
}

// checkSound examines the store as "keelson check" does, and returns its revision.
func (s *tableAndStore) checkSound(ctx context.Context, log datastore.Log) (int64, error) {
	var first verify.Finding
	sum, err := verify.Walk(ctx, log, verify.Options{Report: func(f verify.Finding) { first = cmp.Or(first, f) }})
	switch {
	case err != nil:
		return 0, fmt.Errorf("the store %s is damaged, or cannot be read: %w", s.store.name(), err)
	case sum.Findings > 0:
		return sum.Revision, fmt.Errorf("the store %s is damaged: %v (keelson check lists all faults)", s.store.name(), first)
	case log.LostRaftLog():
		return 0, fmt.Errorf("the store %s is damaged: its Raft log is missing", s.store.name())
	}
	return sum.Revision, nil
}

// errDropped refuses Release after Drop in SQLite.
func (s *tableAndStore) errDropped() error {
	if s.hasStore && s.marks.Off == kinetable.OffByVariable {
		return fmt.Errorf("only the store has the keys at present. Start keelson kine without %s=off, and stop it. kine can then start on the file", FileVariable)
	}
	return fmt.Errorf("its rows were dropped, so kine would begin with an empty store. To go back to kine, make a new table: keelson migrate --from %s --to kine+sqlite:NEW.db --yes --renumber", condition.Command("dir:"+s.store.name()))
}

// releaseTable is Release in Postgres. It takes one transaction, so a crash leaves the data with either Keelson or kine.
func (s *tableAndStore) releaseTable(ctx context.Context) (r Released, err error) {
	r = Released{WasBlocked: s.status.Phase != kinetable.Free || s.status.Sealed, Revision: s.status.Revision}
	refused := s.checkTable(ctx) != nil
	served := s.hasStore || s.status.Phase == kinetable.Owned
	switch {
	case !s.status.Exists && !r.WasBlocked && !refused:
		return r, errNoTable
	case !served && s.DryRun:
		return r, nil
	case !served:
		return r, s.table.Unblock(ctx)
	case s.status.Exists && !s.status.Sealed: // a running kine cannot follow a raise
		if err := s.table.Unused(ctx); err != nil {
			return r, err
		}
	}

	h := kinetable.Handover{Revision: s.status.Revision}
	var reached int64 // if it stays unknown, the clock stands in for it
	var data *sqllog.Store
	unread := s.errNoStore()
	if s.hasStore {
		h.Store = s.store.name()
		log, err := s.openStore(ctx)
		if unread = err; err == nil {
			defer log.Close()
			if reached, unread = s.checkSound(ctx, log); unread == nil {
				data, unread = sqllog.Open(ctx, sqllog.Options{Log: log, Logger: s.Logger})
			}
		}
	}
	switch {
	case unread != nil:
		r.Lacks = fmt.Sprintf("The table lacks all writes since the takeover, because %v.", unread)
	case refused:
		r.Lacks = "The table was dropped or replaced, so it does not get the store's keys."
	default:
		h.Freeze = postgres.FreezeSQL(h.Store, data.Index().End.Position)
		if data.Index().AuthEnabled() {
			r.Lacks = "The store has authentication on, but kine has no users, and shows all keys to every client."
		}
		if reached != s.status.Revision {
			h.Keys = func(add func(*kinetable.KeptKey) error) error {
				return liveKeys(ctx, keptSource{Index: data.Index, Values: data.PastValues}, add)
			}
		}
	}
	// The table keeps its revision and its history only if the store is known to have taken no writes.
	if h.Keys != nil || unread != nil || refused {
		if h.Revision, err = s.raisedAbove(max(reached, s.status.Revision)); err != nil {
			return r, err
		}
	}
	r.Revision, r.Store = h.Revision, h.Store
	switch {
	case s.DryRun:
		return r, nil
	case r.Lacks != "" && !s.AcceptLoss:
		return r, fmt.Errorf("nothing was changed. %s Add --yes to accept that", r.Lacks)
	case s.hasStore:
		if h.Aside, err = s.store.(schema).asideName(ctx); err != nil {
			return r, err
		}
	}
	r.Store = h.Aside
	return r, s.table.HandOver(ctx, s.status, h)
}
