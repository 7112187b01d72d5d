package backups

import (
	"context"
	"sync/atomic"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

// A Schedule makes the scheduled snapshots of a store. Its methods are first called in this order.
type Schedule interface {
	// Open is store.Attachment.Open.
	Open(*store.Store) error
	// NewRunner returns the Runner, with its Keep and its Place.
	NewRunner() audit.Schedule
	// State describes the snapshots for the service Usage.
	State() *usagepb.BackupState
}

// scheduled runs a Schedule with its audit.
type scheduled struct {
	opts       Options
	continuous *continuous  // nil if the store has none
	store      *store.Store // set by open

	// offer sets these fields.
	runner  atomic.Pointer[backup.Runner]
	auditor *audit.Auditor
}

func attachScheduled(to *store.Options, o Options, c *continuous) *scheduled {
	s := &scheduled{opts: o, continuous: c}
	to.Attach(store.Attachment{Open: s.open, Offer: s.offer, Run: s.run, Span: store.WithFront})
	return s
}

func (s *scheduled) open(opened *store.Store) error {
	s.store = opened
	return s.opts.Schedule.Open(opened)
}

func (s *scheduled) offer() store.Offer {
	schedule := s.opts.Schedule.NewRunner()
	schedule.Cluster = s.store.ClusterID()
	if s.continuous != nil {
		schedule.Continuous = s.continuous.Shipper
	}
	s.auditor = audit.Scheduled(auditOptions(s.store, s.opts.Audit), schedule)
	s.runner.Store(schedule.Runner)
	return store.Offer{Metrics: schedule.Runner, Proofs: restoreProof("the snapshots", s.auditor.Prove)}
}

func (s *scheduled) run(ctx context.Context) error {
	defer s.auditor.Start(ctx)()
	return s.runner.Load().Run(ctx)
}

func (s *scheduled) state() *usagepb.BackupState {
	if s.runner.Load() == nil {
		return nil
	}
	state := s.opts.Schedule.State()
	state.InCharge = s.store.Group.InCharge()
	return state
}
