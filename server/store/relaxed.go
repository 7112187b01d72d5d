package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/sqllog"
)

// This file connects --sync=relaxed to the other parts of a store. See sqllog/RELAXED.md.

// maxStall is how long a sync may take before the health checks fail. A restart would not end a stall, and would lose writes.
const maxStall = 5 * time.Minute

var errRelaxedMember = errors.New("--sync=relaxed is only for a single server, but this data directory belongs to a cluster with other members")

// begin calls sqllog.Store.Begin, and waits while the disk is full or slow. No client may read before that has raised the revision.
func (s *Store) begin(ctx context.Context) error {
	waiting := s.opts.Conditions.NewPart()
	defer waiting.Report()
	for {
		err := s.Data.Begin(ctx)
		switch {
		case err == nil:
			return nil
		case errors.Is(errors.Join(err, s.diskFailure()), drivers.ErrNoSpace):
			waiting.Report(planned(condition.DiskFull, "the disk is full, so the server cannot start", freeSpace(s.fullestPlace()))...)
		case errors.Is(err, sqllog.ErrTimeout):
			waiting.Report(StalledStart())
		case !errors.Is(err, drivers.ErrNotLeader):
			return err
		}
		if !wait.Sleep(ctx, time.Second) {
			return ctx.Err()
		}
	}
}

// Relaxed returns the settings of relaxed writes, or nil if all writes are strict.
func (s *Store) Relaxed() *sqllog.Relaxed {
	if !s.Settings.Relaxed() {
		return nil
	}
	return &sqllog.Relaxed{Interval: cmp.Or(s.Settings.SyncInterval, settings.DefaultSyncInterval), Prefixes: s.Settings.RelaxedPrefixes()}
}

// relaxAgain is the longest pause between two steps of a relaxer.
const relaxAgain = 10 * time.Second

// relax begins with relaxed writes, if they are wanted. If it cannot, the server starts as a strict one, and the result tries again.
func (s *Store) relax(ctx context.Context) Task {
	if !s.Settings.Relaxed() {
		return func(context.Context) error { return nil }
	}
	r := &relaxer{store: s}
	r.step(ctx)
	return func(ctx context.Context) error {
		for pause := time.Second; !r.relaxed && wait.Sleep(ctx, pause); pause = min(2*pause, relaxAgain) {
			r.step(ctx)
		}
		return nil
	}
}

// relaxer turns relaxed writes on as soon as the database can be written.
type relaxer struct {
	store   *Store
	relaxed bool
	failing logging.Reminder
}

func (r *relaxer) step(ctx context.Context) {
	s := r.store
	err := s.Data.Relax(ctx)
	if err == nil {
		r.relaxed = true
		s.strictUntil.Store(nil)
		o := s.Relaxed()
		s.logger.Info("heartbeats and events are acknowledged before they are on the disk", "sync", "relaxed", "interval", o.Interval, "more_prefixes", o.Prefixes)
		return
	}
	until := "the database can be written"
	s.strictUntil.Store(&until)
	if ctx.Err() == nil && r.failing.Due(err.Error()) {
		s.logger.Warn("all writes are strict until "+until, "error", err)
	}
}

// outlastsStall reports whether a sync of relaxed writes hangs, and the server should not be restarted for that yet.
func (s *Store) outlastsStall() bool {
	return s.Data.Durability().Syncing > 0 && s.diskFailure() == nil
}

// stallFailure returns an error if a sync of relaxed writes has taken too long.
func (s *Store) stallFailure() error {
	if s.Data.Durability().Syncing > maxStall {
		return fmt.Errorf("%w: the disk has hung for more than %v", sqllog.ErrTimeout, maxStall)
	}
	return nil
}

// mayRelax reports whether this server is strict, and could take --sync=relaxed.
func (s *Store) mayRelax() bool {
	return !s.Settings.Relaxed() && s.raft != nil && !s.opts.SharesProcess() && len(s.Group.Members()) == 1 && s.Data.Index().WantedSize().Members == 0
}

func (s *Store) syncMode() *usagepb.SyncMode {
	m := &usagepb.SyncMode{MayRelax: s.mayRelax()}
	if until := s.strictUntil.Load(); until != nil {
		m.StrictUntil = *until
	} else if r := s.Relaxed(); r != nil {
		m.IntervalMs = r.Interval.Milliseconds()
		m.UnsyncedMs = s.Data.Durability().Age.Milliseconds()
	}
	return m
}

func (s *Store) registerRelaxedMetrics(r prometheus.Registerer) error {
	if !s.Settings.Relaxed() {
		return nil
	}
	return errors.Join(
		r.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "keelson_unsynced_seconds", Help: "The age of the oldest write that is not on the disk yet (--sync=relaxed).",
		}, func() float64 { return s.Data.Durability().Age.Seconds() })),
		r.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "keelson_unsynced_bytes", Help: "The memory used by the writes that are not on the disk yet (--sync=relaxed).",
		}, func() float64 { return float64(s.Data.Durability().Bytes) })))
}
