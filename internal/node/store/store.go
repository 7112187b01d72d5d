package store

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/compact"
	"github.com/keelson-io/keelson/internal/lineage/raise"
	"github.com/keelson-io/keelson/internal/node/token"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/usage"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/watch"
)

// Store is one etcd: a log, its index, and the services in front of them.
type Store struct {
	// These parts are set by Open, for the group, the attachments and the process. They must not change them.
	Group     Group
	Data      *sqllog.Store
	Lessor    *lessor.Lessor
	Compactor *compact.Compactor
	Guard     *raise.Guard
	Limits    Limits
	Clock     Clock
	Tracer    Tracer // nil without tracing
	// Snapshots is set by Run, before it starts any attachment.
	Snapshots *snapshot.Maker
	// Prefixes has the metrics by prefix. It is set by Run, before it attaches the front.
	Prefixes *usage.Collector

	strictUntil atomic.Pointer[string] // what Options.Relaxed waits for, or nil

	opts     Options
	logger   *slog.Logger
	counted  *metrics.Metrics
	usage    *usage.Counters
	log      Log
	hub      *watch.Hub
	passes   token.Passes
	mistakes etcdv3.Mistakes
	root     *firstRoot // nil without Auth.InitialRootPassword

	attached []Attachment   // those that have been opened
	overview *usage.Service // set before the store is ready

	hadStandbyRecord bool // in the last index that the hub got; only the commit loop uses it

	// One of these is the group. The other is nil.
	raft   Replicated
	equals Equals
	// diagnosis is nil unless the store has trouble with a shared database.
	diagnosis atomic.Pointer[diagnosis]

	cluster, member atomic.Uint64                // the IDs, once they are known
	disk            atomic.Pointer[usagepb.Disk] // see checkRoom
	diskBytes       atomic.Int64                 // the size of the disk of Options.Database, or 0
	updated         chan struct{}                // wakes giveWay; capacity 1; nil if no history is kept on a disk
	ready           chan struct{}
	diverged        chan error // capacity 1
}

// dueChecksPerRetention is how often within History.Retention the compactor looks for expired history.
const dueChecksPerRetention = 16

// Open reads the log into memory, and starts the group. Call Run to serve.
func Open(ctx context.Context, o Options) (*Store, error) {
	o.ensureDefaults()
	s := &Store{
		Limits: o.Limits, opts: o, logger: o.Logger, counted: o.Reporting.Counted, log: o.Log, Group: o.Group, Tracer: o.Tracer,
		hub: watch.NewHub(o.hubOptions()), ready: o.Ready, diverged: make(chan error, 1), updated: o.updateSignal(),
	}
	s.usage = usage.NewCounters(o.Machine)
	s.Clock.machine = o.Machine
	s.Guard = raise.NewGuard(guarded{s}, s.logger)
	leases := lessor.Options{Logger: s.logger, Frozen: o.Past}
	data := sqllog.Options{
		Log: s.log, Logger: s.logger, Server: s.member.Load, MinLeaseTTL: o.Limits.MinLeaseTTL, Timeout: o.Limits.Timeout,
		Cache: o.Shared.Cache, Corrupt: s.Corrupt, Retain: o.History.Retention, Pressed: s.underSpacePressure, NoCompactionHashes: o.Past,
		CertificateInPuts: o.History.CertificateInPuts,
		Now:               o.Machine.Now,
		Machine:           o.Machine,
		Relaxed:           o.Relaxed,
		BeforeRevision:    s.beforeRevision,
		Observers:         []sqllog.Observer{s.tellWatchers, s.count, s.usage.Observe, s.notifyBackgroundTasks},
	}
	switch g := o.Group.(type) {
	case Replicated:
		s.raft = g
		leases.Stalled = g.Halted
		leases.Leadership = g.Leadership
		data.Term = s.leadingTerm
		data.Observers = slices.Insert(data.Observers, 0, g.Observe)
	case Equals:
		s.equals = g
		leases.Keeper = g.InCharge
		data.Peers = g.Peers()
		data.Lost = g.Lost
		data.BeforeRevision = func(ctx context.Context) error { return cmp.Or(g.BeforeRevision(ctx), s.beforeRevision(ctx)) }
		if db := g.Database(); db != nil {
			leases.Polled = db.Polled
		}
	default:
		panic(fmt.Sprintf("store: a group of type %T is neither Replicated nor Equals", g))
	}
	if o.Hold != nil {
		data.Backup = (&boundedHold{store: s}).limit
	}
	if o.Auth.InitialRootPassword != "" {
		s.root = s.newFirstRoot()
	}
	for _, a := range o.Attachments {
		if a.Observe != nil {
			data.Observers = append(data.Observers, a.Observe)
		}
	}
	data.Lineage, data.PendingLineage = true, o.PendingLineage
	s.Lessor = lessor.New(leases)
	var err error
	if s.Data, err = sqllog.Open(ctx, data); err != nil {
		return nil, err
	}
	if o.Relaxed != nil && len(s.Data.Index().Members()) > 1 {
		s.Close()
		return nil, errRelaxedMember
	}
	if err := s.openAttachments(); err != nil {
		s.Close()
		return nil, err
	}
	s.hub.Attach(s.Data)
	s.hadStandbyRecord = s.Data.Index().Standby().Phase != 0
	s.Lessor.Attach(s.Data)
	if s.root != nil {
		s.root.attach()
	}
	h := o.History
	compaction := compact.Options{
		Store: s.counted.Compactions(s.Data), Logger: s.logger, Mode: h.Mode,
		Period: h.Period, Revisions: h.Revisions, MinRevisions: h.MinRevisions,
		Due: s.Data.Due, DueEvery: h.Retention / dueChecksPerRetention,
	}
	if o.Hosted {
		compaction.RevisionAt = s.revisionAt
	} else if h.Mode == compact.Periodic {
		// Earlier runs count, or a server that is never up for a whole period would never compact. Downtime does not: clients had no
		// chance to catch up.
		compaction.RevisionAt = func(ctx context.Context, _ time.Time) (int64, error) { return s.Data.RevisionAged(ctx, h.Period) }
	}
	s.Compactor = compact.New(compaction)
	if err := s.Group.Start(ctx, s); err != nil {
		s.Close()
		return nil, s.withDataDescription(err)
	}
	s.counted.OnSync(s.usage.Synced)
	return s, nil
}

// leadingTerm returns the term in which this member leads, or 0.
func (s *Store) leadingTerm() uint64 {
	if term, leading := s.raft.Leadership(); leading {
		return term
	}
	return 0
}

// Options returns the options of the store, with their defaults.
func (s *Store) Options() Options { return s.opts }

// ClusterID returns the ID of the store. The result is 0 until Run has found it.
func (s *Store) ClusterID() uint64 { return s.cluster.Load() }

// MemberID returns the ID of this server. The result is 0 until Run has found it.
func (s *Store) MemberID() uint64 { return s.member.Load() }

// Ready returns a channel that is closed when the other servers know this server's client URLs. etcd becomes ready at the same point.
// The store already accepts requests before it is ready.
func (s *Store) Ready() <-chan struct{} { return s.ready }

// Diverged returns a channel that gets one error if the log has lost or replaced entries that this server has served. The store keeps
// running, and refuses all requests. On Postgres the error comes after the loss is recorded in the database.
func (s *Store) Diverged() <-chan error { return s.diverged }

// Close closes the attachments, and returns the store's part of the shared cache. Run must have returned.
func (s *Store) Close() {
	s.closeAttachments()
	s.usage.Close()
	s.Data.Close()
}
