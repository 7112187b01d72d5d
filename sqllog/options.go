package sqllog

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/memlimit"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options configures a Store.
type Options struct {
	// Log is the log to serve. Required.
	Log drivers.Log
	// Logger receives messages for operators. Default: slog.Default.
	Logger *slog.Logger
	// Server returns the member ID that is written into batches. Default: 0.
	Server func() uint64
	// MinLeaseTTL is the shortest TTL that a lease can get, in seconds. Default 2.
	MinLeaseTTL int64
	// Term returns the term in which this server is the leader. Lease expiries and checkpoints from other terms have no effect. Default 0.
	Term func() uint64
	// Cache holds recently used values. Several stores may share one. Default: a cache of CacheBytes for this store alone.
	Cache *Cache
	// CacheBytes bounds the memory for cached values, if Cache is nil. Default: 16 MiB, or less under a low memory limit.
	CacheBytes int
	// MaxBatchRequests and MaxBatchBytes limit a batch. A batch may exceed MaxBatchBytes by one request. Defaults 1,024 and 4 MiB.
	MaxBatchRequests int
	MaxBatchBytes    int
	// MaxWaiting limits the queue of the commit loop. Store.Do blocks while the queue is full. Default 4,096.
	MaxWaiting int
	// Timeout is how long the oldest batch may take. After that time, all unanswered requests fail
	// with ErrTimeout. Default 7 s.
	Timeout time.Duration
	// Observers are told of the store's changes, in this order. Optional.
	Observers []Observer
	// Corrupt reports whether the alarms in an index forbid this server to change data. Default: any CORRUPT alarm does.
	Corrupt func(*mvcc.Index) bool
	// BeforeRevision is called by Do before each request that may change a key. It may block, and may itself call Do for other requests.
	// Its error refuses the request. Optional.
	BeforeRevision func(context.Context) error
	// Retain is how long a superseded entry stays in the log, even if a compaction has freed the entry. See retain.go. Default: 0.
	Retain time.Duration
	// CertificateInPuts makes puts record the name from WithCertificate, as deletes always do. Keelson versions without authentication
	// refuse such a log.
	CertificateInPuts bool
	// Backup returns a log position. Entries that were superseded above it stay in the log, so that a backup can still read them. If firm
	// is set, they stay even while Pressed returns true. Backup must not block. Optional.
	Backup func() (position int64, firm bool)
	// Pressed reports whether the log is so large that retained entries must be deleted early. The callback needed() returns
	// the total number of entries that are in the index or retained, and their size in bytes, as in Kept.Bytes. That callback
	// is slow, and must not be used after Pressed returns. Optional.
	Pressed func(ctx context.Context, needed func() (entries, bytes int64)) bool
	// Peers are the other servers on a shared log. If Peers is nil, this server scrubs (deletes superseded entries) without waiting for
	// other servers.
	Peers Peers
	// NoCompactionHashes keeps compactions from reading every value for a hash. HashKV then computes its hashes on request.
	NoCompactionHashes bool
	// Lineage keeps the record by which copies of the store are compared. It adds a few entries to the log. See mvcc.Index.Lineage.
	Lineage bool
	// PendingLineage is what a restore of several members has left beside the log. Optional.
	PendingLineage lineage.Pending
	// Relaxed lets some writes be answered before they are durable, from Store.Relax to Store.End. See RELAXED.md. Optional.
	Relaxed *Relaxed
	// Now is the clock for batch times. Default time.Now.
	Now func() time.Time
	// Machine can shrink the cache, the buffers and the steps of the work. Only tests set it.
	Machine machine.Machine
	// Lost gets the raised alarms before new entries of other servers are served. An error says that another server has found the log
	// to have lost entries, and must wrap drivers.ErrDiverged. The store then diverges too. Lost must not block. Optional.
	Lost func([]mvcc.Alarm) error

	// bufferBytes limits the batches that are ahead of the disk.
	bufferBytes int
	// loadAtOnce is the minimum number of entries that Store.load reads before it drops superseded entries from the index.
	loadAtOnce int
	// maxQueueBytes limits the memory of the scrub queue.
	maxQueueBytes int
	// A compaction skips hashing if the log's keys and values exceed maxHashedBytes. This keeps compactions fast on a slow disk.
	maxHashedBytes int64
}

// EnsureDefaults sets the unset options to their defaults.
func (o *Options) EnsureDefaults() {
	o.MinLeaseTTL = cmp.Or(o.MinLeaseTTL, 2)
	o.CacheBytes = cmp.Or(o.CacheBytes, o.Machine.Size(memlimit.Scaled(16<<20)))
	o.MaxBatchRequests = cmp.Or(o.MaxBatchRequests, 1024)
	o.MaxBatchBytes = cmp.Or(o.MaxBatchBytes, o.Machine.Size(4<<20))
	o.MaxWaiting = cmp.Or(o.MaxWaiting, 4096)
	o.Timeout = cmp.Or(o.Timeout, 7*time.Second)
	o.bufferBytes = cmp.Or(o.bufferBytes, o.Machine.Size(defaultBufferBytes))
	// A simulated store has only hundreds of entries. So the next two shrink twice, or it would never reach them.
	o.loadAtOnce = cmp.Or(o.loadAtOnce, o.Machine.Size(o.Machine.Size(1<<18)))
	o.maxQueueBytes = cmp.Or(o.maxQueueBytes, o.Machine.Size(o.Machine.Size(defaultQueueBytes)))
	o.maxHashedBytes = cmp.Or(o.maxHashedBytes, 256<<20)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	if o.Server == nil {
		o.Server = func() uint64 { return 0 }
	}
	if o.Term == nil {
		o.Term = func() uint64 { return 0 }
	}
	if o.Now == nil {
		o.Now = time.Now
	}
}

// Peers describes the servers that share the store's log.
type Peers interface {
	// Keeper reports whether this server is the one that scrubs (deletes superseded entries from the shared log).
	Keeper() bool
	// Reached waits until every live server has applied the log up to a position. Entries superseded up to there can then be scrubbed.
	Reached(ctx context.Context, position int64) error
}
