package takeover

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file tells an operator that a copy of kine's table in Postgres has restored nothing (T5).

const (
	// lockTime is how long a seal waits for the takeover lock.
	lockTime = 5 * time.Second
	// sealRetry is the pause after a seal that has failed.
	sealRetry = 10 * time.Second
)

// refuseCopy returns an error if kine's table is a copy that was put back beside the store.
func (s *tableAndStore) refuseCopy(ctx context.Context) error {
	origin, err := s.table.Origin(ctx, s.store.name())
	switch {
	case err != nil:
		s.warnUnnoted(err)
	case origin == kinetable.Replaced:
		store := "the schema " + s.store.name()
		return condition.Condition{
			Name: condition.KinePutBack,
			Text: "an older copy of kine's table was put back, but that restores nothing: the data is in " + store,
			Plan: remedy.Do(remedy.Run("keep its current data", "keelson", "kine", "accept", "--endpoint", cmp.Or(datastore.PublicURL(s.Postgres.URL), "URL")).
				Noting("Only a backup of " + store + " can take the data back in time")),
		}
	case origin == kinetable.Unnoted && !s.DryRun:
		s.warnUnnoted(s.table.NoteTable(ctx, s.store.name()))
	}
	return nil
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
	if !seal() {
		retrying.Go(func() {
			for wait.Sleep(ctx, sealRetry) && !seal() {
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
