package store

import (
	"cmp"
	"context"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/server/token"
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

// Options configures a Store. The fields before Conditions are required.
type Options struct {
	// Settings are the flags.
	Settings settings.Store
	// Log is the log to serve. The store runs it, and the caller closes it.
	Log Log
	// Group must implement Replicated or Equals.
	Group  Group
	Logger *slog.Logger
	// Conditions gets the states that need an operator, and is exported as a metric. Default: a new list.
	Conditions *condition.List
	// Attachments are the features of the store.
	Attachments []Attachment
	// Ready becomes the result of Store.Ready, and must be open. Optional.
	Ready chan struct{}

	Storage   Storage
	Auth      Auth
	Reporting Reporting
	// Shared and Cache are what this store shares with the others in its process. Default: it shares nothing.
	Shared etcdv3.Shared
	Cache  *sqllog.Cache
	// MinRevisions is the number of revisions that an automatic compaction keeps in any case.
	MinRevisions int64
	// CannotGrow is set if no member can be added. It must be set with --sync=relaxed.
	CannotGrow bool
	// Dormant is set for a store that gets no client. No lease ends, and nothing is compacted.
	Dormant bool
	// Past is set if the log holds a past state, whose values are costly to read. Leases then stand still, and compactions compute no hash.
	Past bool
	// Tracer makes the spans of requests. Default: no tracing.
	Tracer Tracer
	// GRPC has more options for the gRPC server, such as its credentials. They must be wrapped by Shared.Answers.
	GRPC []grpc.ServerOption
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine
}

// Storage describes what lies under the log, for the checks of its health. Every field is optional.
type Storage struct {
	// Dirs are the directories whose disks must have room for the store.
	Dirs []string
	// Database is the file with the log. The history gives way to free space on its disk.
	Database string
	// Files examines the files of the log, if it has any. Restorer is then required.
	Files Files
	// Restorer says how this kind of server is restored.
	Restorer health.Restorer
	// Diagnose returns the cause that an error of the database shows, or "", and the plan.
	Diagnose func(error) (cause string, _ remedy.Plan)
	// PendingLineage is what a restore of several members has left beside the log.
	PendingLineage lineage.Pending
	// SnapshotDir returns the directory in which snapshots are made. It is called once, when the IDs are known. The argument
	// is a name that no other store or server has. Default: a directory of that name in the system's temporary directory.
	SnapshotDir func(own string) string
}

// Auth configures logins. Every field is optional.
type Auth struct {
	// Tokens should take its time from Store.Now.
	Tokens token.Provider
	// ClientCertAuth says that client certificates are verified, and so can name a user.
	ClientCertAuth bool
	// InitialRootPassword makes the start turn authentication on. A new user root gets this password. See auth.go.
	InitialRootPassword string
	// PlanForUser returns the plan for a client whose certificate has no user, or nil if that may be intended.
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
	// Version is the version of etcd that Status reports. Default: that of the API.
	Version string
}

// Tracer makes the spans of requests. It gives the context of a sampled request a spans.Recorder.
type Tracer interface {
	// ServerOptions returns the interceptors for the calls of clients. They run before all others.
	ServerOptions() []grpc.ServerOption
	// Continue starts the span of a request that another member has forwarded. The caller must call end with the request's error.
	Continue(ctx context.Context, from spans.Remote, method string) (_ context.Context, end func(error))
}

// SharesProcess reports whether the store is one of many in its process. Those belong to different customers, and may run only for
// minutes at a time. So such a store keeps fewer events in memory, and compacts when it starts.
func (o *Options) SharesProcess() bool { return o.Shared.Share != nil }

// sharedRecentBytes is watch.Options.RecentBytes for a store that shares its process.
const sharedRecentBytes = 1 << 20

func (o *Options) hubOptions() watch.Options {
	hub := watch.Options{Logger: o.Logger}
	if o.SharesProcess() {
		hub.RecentBytes = sharedRecentBytes
	}
	hub.EnsureDefaults()
	hub.RecentBytes, hub.StreamBytes = o.Machine.Size(hub.RecentBytes), o.Machine.Size(hub.StreamBytes)
	return hub
}

func (o *Options) ensureDefaults() {
	if o.Ready == nil {
		o.Ready = make(chan struct{})
	}
	o.Conditions = cmp.Or(o.Conditions, condition.NewList(o.Logger))
	o.Settings.WatchProgressNotifyInterval = cmp.Or(o.Settings.WatchProgressNotifyInterval, settings.DefaultProgressInterval)
	if o.Storage.SnapshotDir == nil {
		o.Storage.SnapshotDir = func(own string) string { return filepath.Join(os.TempDir(), own) }
	}
	r := &o.Reporting
	r.Version = cmp.Or(r.Version, version.Version)
	if r.Counted == nil {
		r.Counted = metrics.New(metrics.Options{SlowApply: o.Settings.WarningApplyDuration})
	}
	if r.Registry == nil {
		r.Registry = prometheus.NewRegistry()
	}
}
