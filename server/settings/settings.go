// Package settings has the flags that a store reads, with their defaults.
//
// config.Options embeds [Store], and the process passes it on whole. So a new field reaches the store, the handlers of etcd's API and
// the cluster without being copied. The tags are the keys of the configuration file, and package config defines the flags.
//
// The package is separate from config because that package checks the flags of all features, and a store must not link those.
package settings

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
)

// Store configures a store.
type Store struct {
	API
	Raft

	// Sync says when a write is answered: SyncStrict or SyncRelaxed. The next two options are for the latter.
	Sync                string        `json:"sync"`
	SyncInterval        time.Duration `json:"sync-interval"`
	SyncRelaxedPrefixes string        `json:"sync-relaxed-prefixes"`
	// AutoCompactionMode sets the unit of AutoCompactionRetention. CompactionPeriodic takes a duration or a number of hours.
	// CompactionRevision takes a number of revisions. A retention of "0" disables automatic compaction.
	AutoCompactionMode      string `json:"auto-compaction-mode"`
	AutoCompactionRetention string `json:"auto-compaction-retention"`
	// HistoryRetention is how long old values stay available to "keelson history" and "keelson rewind", even after a compaction.
	// The option exists only in Keelson.
	HistoryRetention time.Duration `json:"history-retention"`
	// HistoryCertificateNames makes puts record the name in the client's certificate while authentication is off, as deletes always do.
	// The option exists only in Keelson.
	HistoryCertificateNames bool `json:"history-certificate-names"`
	// PatrolInterval is how often the server reads the whole store in search of damage; 0 means never. The option exists only in Keelson.
	PatrolInterval time.Duration `json:"patrol-interval"`
	// MetricsNamePrefixes makes /metrics name prefixes of keys for every reader. The option exists only in Keelson.
	MetricsNamePrefixes bool `json:"metrics-name-prefixes"`
}

// API configures the handlers of etcd's API.
type API struct {
	// QuotaBackendBytes is the store size that raises the NOSPACE alarm. A negative value means no limit.
	QuotaBackendBytes int64 `json:"quota-backend-bytes"`
	// MaxTxnOps limits the number of operations in a transaction. MaxRequestBytes limits the size of a request.
	MaxTxnOps       uint `json:"max-txn-ops"`
	MaxRequestBytes uint `json:"max-request-bytes"`
	// MaxConcurrentStreams is the maximum number of concurrent streams on one connection.
	MaxConcurrentStreams uint32 `json:"max-concurrent-streams"`
	// GRPCKeepAliveMinTime is the shortest allowed interval between a client's pings. Faster clients are disconnected.
	GRPCKeepAliveMinTime time.Duration `json:"grpc-keepalive-min-time"`
	// GRPCKeepAliveInterval and GRPCKeepAliveTimeout control the server's pings to clients. 0 disables the pings.
	GRPCKeepAliveInterval time.Duration `json:"grpc-keepalive-interval"`
	GRPCKeepAliveTimeout  time.Duration `json:"grpc-keepalive-timeout"`
	// StrictReconfigCheck refuses membership changes that would leave the cluster without a quorum.
	StrictReconfigCheck bool `json:"strict-reconfig-check"`
	// MaxLearners is the maximum number of learners in a cluster.
	MaxLearners int `json:"max-learners"`
	// WatchProgressNotifyInterval is the interval of progress notifications, for idle watches that request them.
	WatchProgressNotifyInterval time.Duration `json:"watch-progress-notify-interval"`
	// The server logs a warning if a commit takes longer than WarningApplyDuration, or a request longer than WarningUnaryRequestDuration.
	WarningApplyDuration        time.Duration `json:"warning-apply-duration"`
	WarningUnaryRequestDuration time.Duration `json:"warning-unary-request-duration"`
	// BcryptCost is the cost of hashing a password. A value outside bcrypt's range means bcrypt's default, as in etcd.
	BcryptCost uint `json:"bcrypt-cost"`
}

// Raft configures a member's log.
type Raft struct {
	// HeartbeatInterval and ElectionTimeout configure Raft, in milliseconds.
	// ElectionTimeout matters even on a single server, because the method RequestTimeout uses it.
	HeartbeatInterval uint `json:"heartbeat-interval"`
	ElectionTimeout   uint `json:"election-timeout"`
	// PreVote makes a candidate check that it can win before it starts an election.
	PreVote bool `json:"pre-vote"`
	// SnapshotCount is how many entries Raft applies between two snapshots.
	SnapshotCount uint64 `json:"snapshot-count"`
	// SnapshotCatchUpEntries is how many old entries Raft keeps when it takes a snapshot, so that slow followers can catch up.
	SnapshotCatchUpEntries uint64 `json:"snapshot-catchup-entries"`
	// NoDirectIO makes a single server write its Raft log through the page cache.
	NoDirectIO bool `json:"no-direct-io"`
	// The leader compares the members' databases every CorruptCheckTime. With the feature gate CompactHashCheck, the leader also looks
	// for a new compaction every CompactHashCheckTime, and compares the databases if there was one.
	CompactHashCheckTime time.Duration `json:"compact-hash-check-time"`
	CorruptCheckTime     time.Duration `json:"corrupt-check-time"`
	// ForceNewCluster removes all other members from the stored cluster. It is unsafe.
	ForceNewCluster bool `json:"force-new-cluster"`
	// ForceNewClusterBump is added to the revision by ForceNewCluster. The store is then compacted at the new revision.
	ForceNewClusterBump uint64 `json:"force-new-cluster-bump-revision"`
}

// Default returns etcd's defaults.
func Default() Store {
	return Store{
		StrictReconfigCheck:         true,
		MaxLearners:                 1,
		HeartbeatInterval:           100,
		ElectionTimeout:             1000,
		PreVote:                     true,
		SnapshotCount:               10000,
		SnapshotCatchUpEntries:      5000,
		Sync:                        SyncStrict,
		PatrolInterval:              7 * 24 * time.Hour,
		MaxTxnOps:                   128,
		MaxRequestBytes:             1.5 * 1024 * 1024,
		MaxConcurrentStreams:        math.MaxUint32,
		GRPCKeepAliveMinTime:        5 * time.Second,
		GRPCKeepAliveInterval:       2 * time.Hour,
		GRPCKeepAliveTimeout:        20 * time.Second,
		AutoCompactionMode:          CompactionPeriodic,
		AutoCompactionRetention:     "0",
		CompactHashCheckTime:        time.Minute,
		WarningApplyDuration:        100 * time.Millisecond,
		WarningUnaryRequestDuration: 300 * time.Millisecond,
		BcryptCost:                  10,
	}
}

// DefaultProgressInterval applies if WatchProgressNotifyInterval is 0.
const DefaultProgressInterval = 10 * time.Minute

// GRPCOverhead is the number of bytes by which a message may exceed MaxRequestBytes.
const GRPCOverhead = 512 << 10

// RequestLimit returns MaxRequestBytes as an int. etcd takes any uint, so the result leaves room to add GRPCOverhead.
func (a *API) RequestLimit() int { return int(min(a.MaxRequestBytes, math.MaxInt-GRPCOverhead)) }

// TxnLimit returns MaxTxnOps as an int.
func (a *API) TxnLimit() int { return int(min(a.MaxTxnOps, math.MaxInt)) }

// Heartbeat returns HeartbeatInterval as a duration.
func (r *Raft) Heartbeat() time.Duration {
	return time.Duration(r.HeartbeatInterval) * time.Millisecond
}

// Election returns ElectionTimeout as a duration.
func (r *Raft) Election() time.Duration { return time.Duration(r.ElectionTimeout) * time.Millisecond }

// RequestTimeout returns how long a request may take: 5 s plus two election timeouts, as in etcd.
func (r *Raft) RequestTimeout() time.Duration { return 5*time.Second + 2*r.Election() }

// MinLeaseTTL returns the shortest lease TTL, as in etcd: 1.5 election timeouts, rounded up to whole seconds.
func (r *Raft) MinLeaseTTL() int64 {
	ticks := r.ElectionTimeout / r.HeartbeatInterval
	ms := (3 * ticks) / 2 * r.HeartbeatInterval
	return int64((ms + 999) / 1000)
}

// The values of Store.Sync. An empty one means SyncStrict.
const (
	SyncStrict  = "strict"
	SyncRelaxed = "relaxed"
)

// DefaultSyncInterval applies if Store.SyncInterval is 0. It is shorter than the time for which --restore-if-empty watches a backup.
const DefaultSyncInterval = 2 * time.Minute

// Relaxed reports whether --sync is relaxed.
func (s *Store) Relaxed() bool { return s.Sync == SyncRelaxed }

// RelaxedPrefixes returns the prefixes of --sync-relaxed-prefixes. It leaves out empty ones, which would cover every key.
func (s *Store) RelaxedPrefixes() (prefixes []string) {
	for prefix := range strings.SplitSeq(s.SyncRelaxedPrefixes, ",") {
		if prefix = strings.TrimSpace(prefix); prefix != "" {
			prefixes = append(prefixes, prefix)
		}
	}
	return prefixes
}

// The values of Store.AutoCompactionMode.
const (
	CompactionPeriodic = "periodic"
	CompactionRevision = "revision"
)

// Compaction is how much history automatic compaction retains. The zero value retains everything.
type Compaction struct {
	// Period is the retention in mode periodic.
	Period time.Duration
	// Revisions is the retention in mode revision.
	Revisions int64
}

// AutoCompaction parses AutoCompactionRetention as a period or as a number of revisions, depending on AutoCompactionMode.
func (s *Store) AutoCompaction() (Compaction, error) {
	n, err := strconv.ParseInt(s.AutoCompactionRetention, 10, 64)
	whole := err == nil && n >= 0
	switch s.AutoCompactionMode {
	case CompactionRevision:
		if !whole {
			return Compaction{}, fmt.Errorf("error parsing CompactionRetention: %q is not a number of revisions", s.AutoCompactionRetention)
		}
		return Compaction{Revisions: n}, nil
	case CompactionPeriodic:
		if whole && n <= math.MaxInt64/int64(time.Hour) {
			return Compaction{Period: time.Duration(n) * time.Hour}, nil
		}
		period, err := human.ParseDuration(s.AutoCompactionRetention)
		if err != nil {
			return Compaction{}, fmt.Errorf("error parsing CompactionRetention: %w", err)
		}
		if period < 0 {
			return Compaction{}, fmt.Errorf("error parsing CompactionRetention: %s is negative", period)
		}
		return Compaction{Period: period}, nil
	case "":
		return Compaction{}, errors.New("undefined auto-compaction-mode")
	}
	return Compaction{}, fmt.Errorf("unknown auto-compaction-mode %q", s.AutoCompactionMode)
}
