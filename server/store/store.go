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
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/server/token"
	"github.com/keelson-io/keelson/server/usage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/watch"
)

// Store is one etcd: a log, its index, and the services in front of them.
type Store struct {
	// These parts are set by Load, for the group, the attachments and the process. They must not change them.
	Group     Group
	Data      *sqllog.Store
	Lessor    *lessor.Lessor
	Compactor *compact.Compactor
	Guard     *Guard
	Settings  settings.Store
	Clock     Clock
	Tracer    Tracer // nil without tracing
	// Snapshots is set by Run, before it starts any attachment.
	Snapshots *snapshot.Maker
	// Prefixes has the metrics by prefix. It is set by Run, before it attaches the front.
	Prefixes *usage.Collector

	strictUntil atomic.Pointer[string] // what relaxed writes wait for, or nil

	opts     Options
	logger   *slog.Logger
	counted  *metrics.Metrics
	usage    *usage.Counters
	log      Log
	hub      *watch.Hub
	passes   token.Passes
	mistakes etcdv3.Mistakes
	root     *firstRoot // nil without Auth.InitialRootPassword

	compaction settings.Compaction // parsed from Settings

	relay    Relay          // of an attachment, or nil
	hold     Hold           // of an attachment, or nil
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
	diskBytes       atomic.Int64                 // the size of the disk of Storage.Database, or 0
	updated         chan struct{}                // wakes giveWay; capacity 1; nil if no history is kept on a disk
	ready           chan struct{}
	diverged        chan error // capacity 1
}

// dueChecksPerRetention is how often within --history-retention the compactor looks for expired history.
const dueChecksPerRetention = 16

// Load reads the log into memory, and opens the attachments. It writes nothing, and talks to no other server. So the caller can look
// at Store.Data, and decide whether and how the store may start. Call Start and then Run to serve. The caller must call Close.
func Load(ctx context.Context, o Options) (_ *Store, err error) {
	o.ensureDefaults()
	s := &Store{
		Settings: o.Settings, opts: o, logger: o.Logger, counted: o.Reporting.Counted, log: o.Log, Group: o.Group, Tracer: o.Tracer,
		hub: watch.NewHub(o.hubOptions()), ready: o.Ready, diverged: make(chan error, 1),
	}
	if s.compaction, err = o.Settings.AutoCompaction(); err != nil {
		return nil, err
	}
	s.usage = usage.NewCounters(o.Machine)
	s.Clock.machine = o.Machine
	s.Guard = NewGuard(guarded{s}, s.logger)
	for _, a := range o.Attachments {
		s.relay = cmp.Or(s.relay, a.Relay)
		s.hold = cmp.Or(s.hold, a.Hold)
	}
	if keepsHistory := o.Settings.HistoryRetention > 0 || s.hold != nil; keepsHistory && o.Storage.Database != "" {
		s.updated = make(chan struct{}, 1)
	}
	data, leases := s.engineOptions()
	s.Lessor = lessor.New(leases)
	if s.Data, err = sqllog.Open(ctx, data); err != nil {
		return nil, err
	}
	if o.Settings.Relaxed() && len(s.Data.Index().Members()) > 1 {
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
	if o.Auth.InitialRootPassword != "" {
		s.root = s.newFirstRoot()
	}
	s.Compactor = compact.New(s.compactOptions())
	s.Group.Bind(s)
	return s, nil
}

// Start starts the group. A member then takes part in Raft, but the store serves no client before Run.
func (s *Store) Start(ctx context.Context) error {
	if err := s.Group.Start(ctx); err != nil {
		return s.withDataDescription(err)
	}
	s.counted.OnSync(s.usage.Synced)
	return nil
}

// engineOptions connects the commit loop and the lessor to the group, the attachments and the other parts of the store.
func (s *Store) engineOptions() (sqllog.Options, lessor.Options) {
	o := &s.opts
	leases := lessor.Options{Logger: s.logger, Frozen: o.Past}
	data := sqllog.Options{
		Log: s.log, Logger: s.logger, Server: s.member.Load, Cache: o.Cache, Now: o.Machine.Now, Machine: o.Machine,
		MinLeaseTTL:        s.Settings.MinLeaseTTL(),
		Timeout:            s.Settings.RequestTimeout(),
		Retain:             s.Settings.HistoryRetention,
		CertificateInPuts:  s.Settings.HistoryCertificateNames,
		Relaxed:            s.Relaxed(),
		Corrupt:            s.Corrupt,
		Pressed:            s.underSpacePressure,
		NoCompactionHashes: o.Past,
		Lineage:            true,
		PendingLineage:     o.Storage.PendingLineage,
		BeforeRevision:     s.beforeRevision,
		Observers:          []sqllog.Observer{s.tellWatchers, s.count, s.usage.Observe, s.notifyBackgroundTasks},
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
	if s.hold != nil {
		data.Backup = (&boundedHold{store: s}).limit
	}
	for _, a := range o.Attachments {
		if a.Observe != nil {
			data.Observers = append(data.Observers, a.Observe)
		}
	}
	return data, leases
}

func (s *Store) compactOptions() compact.Options {
	o := compact.Options{
		Store: s.counted.Compactions(s.Data), Logger: s.logger, Mode: compact.Mode(s.Settings.AutoCompactionMode),
		Period: s.compaction.Period, Revisions: s.compaction.Revisions, MinRevisions: s.opts.MinRevisions,
		Due: s.Data.Due, DueEvery: s.Settings.HistoryRetention / dueChecksPerRetention,
	}
	if s.opts.SharesProcess() {
		o.RevisionAt = s.revisionAt
	} else if o.Mode == compact.Periodic {
		// Earlier runs count, or a server that is never up for a whole period would never compact. Downtime does not: clients had no
		// chance to catch up.
		o.RevisionAt = func(ctx context.Context, _ time.Time) (int64, error) {
			return s.Data.RevisionAged(ctx, s.compaction.Period)
		}
	}
	return o
}

// leadingTerm returns the term in which this member leads, or 0.
func (s *Store) leadingTerm() uint64 {
	if term, leading := s.raft.Leadership(); leading {
		return term
	}
	return 0
}

// Options returns the options of the store, with their defaults. The caller must not change them.
func (s *Store) Options() *Options { return &s.opts }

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
