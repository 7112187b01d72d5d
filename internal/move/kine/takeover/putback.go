package takeover

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file tells an operator that a copy of kine's table in Postgres has restored nothing, and that dropping the table has reset nothing.

const (
	// lockTime is how long a seal waits for the takeover lock.
	lockTime = 5 * time.Second
	// sealRetry is the pause after a seal that has failed.
	sealRetry = 10 * time.Second
)

// checkTable returns an error unless kine's table and the store belong together. It notes a table that has no valid note.
func (s *tableAndStore) checkTable(ctx context.Context) error {
	store, owned := "the schema "+s.store.name(), s.status.Phase == kinetable.Owned
	switch {
	case !s.hasStore && s.status.Dropped:
		return fmt.Errorf("%w, and kine's rows were dropped. Restore the store from a backup. To begin with an empty store, run: %s", s.errNoStore(), s.onTable("release", "--yes"))
	case !s.hasStore && owned:
		return fmt.Errorf("%w, and kine's table has only the old data up to revision %d. Restore the store from a backup. To use the old data, run: %s", s.errNoStore(), s.status.Revision, s.onTable("release", "--yes"))
	case !s.hasStore:
		return nil
	case s.status.Revision > s.status.BlockedAt:
		return s.errReplaced()
	}
	origin, err := s.table.Origin(ctx, s.status, s.store.name())
	switch {
	case err != nil:
		s.warnUnnoted(err)
	case origin == kinetable.Removed:
		first := ""
		if s.status.NoSchema {
			first = "First create the schema " + s.status.Schema + " again. "
		}
		return fmt.Errorf("kine's table was dropped, but that resets nothing: the data is in %s. %sTo keep that data, run: %s. To begin with an empty store, run: %s", store, first, s.onTable("accept"), s.onTable("release", "--yes"))
	case origin == kinetable.Replaced && owned:
		return fmt.Errorf("an older copy of kine's table was put back, but that restores nothing: the data is in %s. To keep that data, run: %s. To use the copy's data, run: %s", store, s.onTable("accept"), s.onTable("release", "--yes"))
	case origin == kinetable.Unnoted && owned && s.status.Exists && !s.DryRun:
		s.warnUnnoted(s.table.NoteTable(ctx, s.store.name()))
	}
	return nil
}

func (s *tableAndStore) errReplaced() error {
	return fmt.Errorf("kine's table was written or replaced, and Keelson has its own data in the schema %s. To keep that data, drop the table or view kine, and run: %s. To use kine's data, run: %s", s.store.name(), s.onTable("accept"), s.onTable("release", "--yes"))
}

// onTable returns a command of keelson kine for this database. It has a placeholder for a password, which must stay out of the log.
func (s *tableAndStore) onTable(words ...string) string {
	line := slices.Concat([]string{"keelson", "kine"}, words, []string{"--endpoint", cmp.Or(datastore.PublicURL(s.Postgres.URL), "URL")})
	if config, err := s.Postgres.ConnConfig(); err == nil && config.Password != "" {
		return "PGPASSWORD=PASSWORD " + condition.Command(line...)
	}
	return condition.Command(line...)
}

const unnotedText = "Keelson cannot mark kine's table as taken over, so a restored copy of the table may go unnoticed, and kine may be able to serve its old rows"

func (o Options) warnUnnoted(err error) {
	if err != nil {
		o.Logger.Warn(unnotedText, "error", err)
	}
}

// Accept lets the store go on with its present data, whatever has happened to kine's file or table. A server may be running.
func Accept(ctx context.Context, o Options) error {
	o.IfThere = true
	return o.withLock(ctx, func(s *tableAndStore) error {
		switch {
		case !s.hasStore:
			return s.errNoStore()
		case s.File != "":
			return s.acceptFile(ctx)
		case s.status.Revision > s.status.BlockedAt:
			return s.errReplaced()
		case s.DryRun:
			return nil
		}
		if err := s.ownTable(ctx); err != nil {
			return err
		}
		if err := s.table.NoteTable(ctx, s.store.name()); err != nil {
			return err
		}
		s.warnUnnoted(s.seal(ctx))
		return nil
	})
}

// Watch seals the table in Postgres if Run could not. A failure stops no server: Watch reports it, and tries again until stop is called.
func Watch(ctx context.Context, o Options, conditions *condition.List) (stop func()) {
	o.IfThere = true
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	seal := func() (done bool) {
		locking, cancel := context.WithTimeout(ctx, lockTime)
		defer cancel()
		err := o.withLock(locking, func(s *tableAndStore) error { return s.seal(locking) })
		if err == nil {
			conditions.Clear(condition.KineUnnoted)
			return true
		}
		conditions.Set(condition.Condition{Name: condition.KineUnnoted, Text: unnotedText + ": " + err.Error(), Plan: sealPlan(err)})
		return false
	}
	var retrying sync.WaitGroup
	if sealed := seal(); !sealed {
		retrying.Go(func() {
			for !sealed && wait.Sleep(ctx, sealRetry) {
				sealed = seal()
			}
		})
	}
	return func() {
		cancel()
		retrying.Wait()
	}
}

// sealPlan is for a seal in Postgres that has failed with err.
func sealPlan(err error) remedy.Plan {
	step := remedy.StopOther("the dump or transaction that keeps the table kine locked").Noting("The server tries again by itself")
	switch {
	case kinetable.IsUnavailable(err):
		step = remedy.StartOther(remedy.Database)
	case kinetable.IsDenied(err):
		step = remedy.Correct("the privileges of the server's role in Postgres").
			Noting("The role must own the tables kine and keelson_note_v1, and must be allowed to create a view in their schema")
	}
	return remedy.Do(step)
}
