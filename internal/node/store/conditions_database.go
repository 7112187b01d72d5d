package store

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file finds out why a store cannot use a database that others administer.

// lockTimeout limits the search for the holder of a lock.
const lockTimeout = 500 * time.Millisecond

// lockFinder is a log whose tables other programs can lock.
type lockFinder interface {
	LockHolder(context.Context) (pid, who string, _ error)
}

// checkLocks asks the database only if the store has trouble. It also sets Store.databaseRuns.
func (s *Store) checkLocks(ctx context.Context) []condition.Condition {
	log, ok := s.log.(lockFinder)
	if !ok || s.HasLeader() && s.failure() == nil {
		s.databaseRuns.Store(false)
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, lockTimeout)
	defer cancel()
	pid, who, err := log.LockHolder(ctx)
	if s.databaseRuns.Store(err == nil); pid == "" {
		return nil
	}
	end := remedy.Execute("SELECT pg_terminate_backend(" + pid + ")").Noting("that rolls back the session's transaction")
	return planned(condition.StorageFailing, "the database session "+pid+" ("+who+") has locked a table of the store, so writes fail",
		remedy.Do(end).OrIf("its work must finish, and the writes can wait", remedy.Wait("that session has ended its transaction")))
}

// whyNoDatabase implements usage.Options.WhyNoLeader. It returns no plan unless the database has responded to the last check.
func (s *Store) whyNoDatabase() (cause string, _ remedy.Plan) {
	if !s.databaseRuns.Load() {
		return "", nil
	}
	const unreadable = "the database runs, but the server cannot read the store's tables, so writes fail"
	for _, name := range []condition.Name{condition.DamagedValue, condition.StorageFailing} {
		if s.opts.Conditions.Holds(name) {
			return unreadable, remedy.Do(remedy.Follow(name))
		}
	}
	return unreadable, remedy.Do(remedy.RepairPlace(remedy.Database).Noting("the server's log has the details"))
}
