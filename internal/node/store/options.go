package store

import (
	"cmp"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/compact"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/host/fair"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/node/budget"
	"github.com/keelson-io/keelson/internal/node/token"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/watch"
)

// Log is an open log, with the other database operations that a store needs.
type Log interface {
	drivers.Log
	drivers.Sizer
	drivers.Defragmenter
	// Run does the log's work in the background until ctx ends.
	Run(ctx context.Context) error
}

// Options configures a Store. Log, Group and Logger are required.
type Options struct {
	// Log is the log to serve. The store runs it, and the caller closes it.
	Log Log
	// Group must implement Replicated or Equals.
	Group  Group
	Logger *slog.Logger
	// Conditions gets the states that need an operator, and is exported as a metric. Default: a new list.
	Conditions *condition.List
	// Ready becomes the result of Store.Ready, and must be open. Optional.
	Ready chan struct{}
	// Dirs are the directories whose disks must have room for the store. Optional.
	Dirs []string
	// Diagnose returns the cause that an error of the database shows, or "", and the plan. Optional.
	Diagnose func(error) (cause string, _ remedy.Plan)
	// Restorer says how this kind of server is restored. It is optional without Files.
	Restorer health.Restorer
	// Database is the file with the log. The history gives way to free space on its disk. Optional.
	Database string
	// PendingLineage is what a restore of several members has left beside the log. Optional.
	PendingLineage lineage.Pending
	// Files examines the files of Log, if it has any.
	Files Files
	// Shared is what this store shares with others. Default: it shares nothing.
	Shared *Shared
	// Hosted is set for one of many stores that belong to different customers, and may run only for minutes at a time. Such a store
	// takes a limited part of the shared slots, keeps fewer events in memory, and compacts when it starts.
	Hosted bool
	// Dormant is set for a store that runs only for its backup, and gets no client. No lease ends, and nothing is compacted.
	Dormant bool
	// SnapshotDir returns the directory in which snapshots are made. It is called once, when the IDs are known. The argument
	// is a name that no other store or server has. Default: a directory of that name in the system's temporary directory.
	SnapshotDir func(own string) string

	Limits    Limits
	History   History
	Auth      Auth
	Reporting Reporting
	// ProgressInterval is the time between progress notifications of idle watches. Default: 10 minutes, as in etcd.
	ProgressInterval time.Duration
	// PatrolInterval is how often the whole log is read in search of damage. Default: never.
	PatrolInterval time.Duration
	// Past is set if the log holds a past state, whose values are costly to read. Leases then stand still, and compactions compute no hash.
	Past bool
	// Relaxed is sqllog.Options.Relaxed. The server must be the only member, and Limits.CannotGrow must be set.
	Relaxed *sqllog.Relaxed
	// Tracer makes the spans of requests. Default: no tracing.
	Tracer Tracer
	// GRPC has more options for the gRPC server, such as its credentials.
	GRPC []grpc.ServerOption
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine

	// Attachments are the features of the store.
	Attachments []Attachment
	// The next fields are the two decisions in which a feature can have a say. Each is optional, and is used only after the
	// attachments have been opened.

	// Relay may answer the clients in the store's place. A store needs one if any server of its group may copy another store.
	Relay Relay
	// Hold holds the scrubber back, as far as the quota and the disk allow.
	Hold Hold
}

// A Relay passes the calls of clients to another store, while this one is a copy of it.
type Relay interface {
	etcdv3.Relay
	// Serves returns why the calls cannot be passed on, or nil. The health checks fail meanwhile.
	Serves() error
	// Copies is raise.Raisable.Copies.
	Copies() bool
}

// Limits bounds what clients may ask.
type Limits struct {
	// Timeout is how long a request may take. Default: 7 s.
	Timeout time.Duration
	// MinLeaseTTL is the shortest TTL that a lease can get, in seconds. Default: 2.
	MinLeaseTTL int64
	// QuotaBytes is the size at which the NOSPACE alarm is raised. A value of 0 or less means no quota.
	QuotaBytes int64
	// The next fields are those of etcdv3.Options. They have no defaults.
	MaxTxnOps, MaxRequestBytes int
	MaxConcurrentStreams       uint32
	MaxLearners                int
	StrictReconfigCheck        bool
	// KeepaliveMinTime repeats the policy for pings in Options.GRPC, so that a cutover can compare it.
	KeepaliveMinTime time.Duration
	// CannotGrow is set if no member can be added.
	CannotGrow bool
}

// History says how long old versions of keys stay.
type History struct {
	// These fields configure the automatic compaction. See compact.Options.
	Mode                    compact.Mode
	Period                  time.Duration
	Revisions, MinRevisions int64
	// Retention is how long a superseded entry stays in the log, even if a compaction has freed it.
	Retention time.Duration
	// CertificateInPuts is sqllog.Options.CertificateInPuts.
	CertificateInPuts bool
}

// Auth configures logins. The first three fields are those of etcdv3.Options.
type Auth struct {
	// Tokens should take its time from Store.Now.
	Tokens         token.Provider
	BcryptCost     int
	ClientCertAuth bool
	// InitialRootPassword makes the start turn authentication on. A new user root gets this password. See firstroot.go. Default: none.
	InitialRootPassword string
	// PlanForUser returns the plan for a client whose certificate has no user, or nil if that may be intended. Optional.
	PlanForUser func(name string) remedy.Plan
}

// Reporting says what a store tells about itself.
type Reporting struct {
	// Counted collects the store's metrics, and the running store registers them in Registry. Default: new ones.
	Counted  *metrics.Metrics
	Registry prometheus.Registerer
	// Guest and Features are the fields of metrics.Sources.
	Guest    bool
	Features []metrics.Feature
	// NamePrefixes makes the metrics name prefixes for every reader.
	NamePrefixes bool
	// Version is the version of etcd that Status reports. Default: that of the API.
	Version string
	// SlowRequest and SlowApply are the durations above which a call and a request to the log are logged as slow.
	SlowRequest, SlowApply time.Duration
	// Backups is usage.Options.Backups. Default: there are none.
	Backups func() (scheduled, continuous *usagepb.BackupState)
	// View is usage.Options.View.
	View func(context.Context) []byte
	// RepairBackup is usage.Options.RepairBackup.
	RepairBackup func() remedy.Plan
}

// Shared has what the stores of one process can share. Every field is optional.
type Shared struct {
	// Cache holds recently used values.
	Cache *sqllog.Cache
	// Answers bounds the memory of large answers. The credentials in Options.GRPC must be wrapped by its method Credentials.
	Answers *budget.Budget
	// Share is this store's part of the processor, and of the memory for requests.
	Share *fair.Share
	// Hashing and Snapshots are semaphores. Their capacities limit how many passwords are hashed, and snapshots sent, at a time.
	Hashing, Snapshots chan struct{}
	// Workers is the size of each store's pool of goroutines for calls. gRPC cannot share a pool among servers, so a process with
	// many stores should set a negative value: each call then starts a goroutine. Default: as in package etcdv3.
	Workers int
}

// hostedRecentBytes is watch.Options.RecentBytes for a hosted store.
const hostedRecentBytes = 1 << 20

func (o *Options) hubOptions() watch.Options {
	hub := watch.Options{Logger: o.Logger}
	if o.Hosted {
		hub.RecentBytes = hostedRecentBytes
	}
	hub.EnsureDefaults()
	hub.RecentBytes, hub.StreamBytes = o.Machine.Size(hub.RecentBytes), o.Machine.Size(hub.StreamBytes)
	return hub
}

// defaultProgressInterval is etcd's.
const defaultProgressInterval = 10 * time.Minute

const defaultTimeout = 7 * time.Second

func (o *Options) ensureDefaults() {
	if o.Ready == nil {
		o.Ready = make(chan struct{})
	}
	o.Shared = cmp.Or(o.Shared, new(Shared))
	o.Limits.Timeout = cmp.Or(o.Limits.Timeout, defaultTimeout)
	o.Conditions = cmp.Or(o.Conditions, condition.NewList(o.Logger))
	o.ProgressInterval = cmp.Or(o.ProgressInterval, defaultProgressInterval)
	if o.SnapshotDir == nil {
		o.SnapshotDir = func(own string) string { return filepath.Join(os.TempDir(), own) }
	}
	r := &o.Reporting
	r.Version = cmp.Or(r.Version, version.Version)
	if r.Counted == nil {
		r.Counted = metrics.New(metrics.Options{SlowApply: r.SlowApply})
	}
	if r.Backups == nil {
		r.Backups = func() (_, _ *usagepb.BackupState) { return nil, nil }
	}
	if r.Registry == nil {
		r.Registry = prometheus.NewRegistry()
	}
}
