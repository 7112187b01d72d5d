package store

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/etcdv3"
)

// This file finds out why a store cannot use a database that others administer.

// obstacleTimeout limits the search for the cause.
const obstacleTimeout = 500 * time.Millisecond

// obstacleFinder is a log in such a database.
type obstacleFinder interface {
	Obstacle(context.Context) (responds bool, _ error)
	Interceptor(context.Context) error
}

// diagnosis is what the last check has found out about the database.
type diagnosis struct {
	responds bool
	// cause is "" if it is unknown.
	cause string
	plan  remedy.Plan
}

func (s *Store) databaseRuns() bool {
	d := s.diagnosis.Load()
	return d != nil && d.responds
}

// checkDatabase asks the database only if the store has trouble. It leaves a lost connection to no_leader.
func (s *Store) checkDatabase(ctx context.Context) []condition.Condition {
	log, ok := s.log.(obstacleFinder)
	if !ok || s.opts.Storage.Diagnose == nil || s.HasLeader() && s.failure() == nil {
		s.diagnosis.Store(nil)
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, obstacleTimeout)
	defer cancel()
	responds, err := log.Obstacle(ctx)
	d := &diagnosis{responds: responds}
	d.cause, d.plan = s.opts.Storage.Diagnose(err)
	if s.diagnosis.Store(d); !responds || d.cause == "" {
		return nil
	}
	return planned(condition.StorageFailing, d.cause+", so writes fail", d.plan)
}

// checkInterceptor looks for a trigger or a rule, but only if the database holds something else than the store has written.
func (s *Store) checkInterceptor(ctx context.Context) []condition.Condition {
	log, ok := s.log.(obstacleFinder)
	err := s.failure()
	astray := errors.Is(err, drivers.ErrConflict) || errors.Is(err, drivers.ErrCorrupt) || errors.Is(err, drivers.ErrDiverged) ||
		s.opts.Conditions.Holds(condition.DamagedValue)
	if !ok || s.opts.Storage.Diagnose == nil || !astray {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, obstacleTimeout)
	defer cancel()
	if fault := log.Interceptor(ctx); fault != nil {
		cause, plan := s.opts.Storage.Diagnose(fault)
		return planned(condition.StorageFailing, cause, plan.Noting("do this before any repair or restore"))
	}
	return nil
}

// databaseFails returns the condition for an operation that has failed with err, although checkDatabase has reported nothing.
func (s *Store) databaseFails(err error) []condition.Condition {
	cause, plan := s.opts.Storage.Diagnose(err)
	switch d := s.diagnosis.Load(); {
	case d != nil && !d.responds && !s.HasLeader():
		cause, plan = d.cause, remedy.Do(remedy.Follow(condition.NoLeader))
	case d != nil && d.cause != "":
		cause, plan = d.cause, d.plan
	}
	return planned(condition.StorageFailing, "the database fails: "+cmp.Or(cause, etcdv3.Explain(err)), plan)
}

// whyNoDatabase implements usage.Options.WhyNoLeader. It returns no plan if the last check has found out nothing.
func (s *Store) whyNoDatabase() (cause string, _ remedy.Plan) {
	d := s.diagnosis.Load()
	switch {
	case d == nil, !d.responds && d.cause == "":
		return "", nil
	case !d.responds:
		return "the server has no connection to its database, so writes fail: " + d.cause, d.plan
	}
	const unreadable = "the database runs, but the server cannot read the store's tables, so writes fail"
	for _, name := range []condition.Name{condition.DamagedValue, condition.StorageFailing} {
		if s.opts.Conditions.Holds(name) {
			return unreadable, remedy.Do(remedy.Follow(name))
		}
	}
	return unreadable, d.plan
}
