package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/verify"
)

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
