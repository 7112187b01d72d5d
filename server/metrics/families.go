package metrics

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/watch"
)

// Sources provides the values that are read at scrape time. All fields are required unless noted otherwise.
type Sources struct {
	Index func() *mvcc.Index
	Hub   func() watch.Stats
	// Pending returns the number of unsent events on watch streams.
	Pending func() int
	// Journaled returns the bytes written to any write-ahead log other than the Raft log. The metric is the sum for both logs.
	// Keelson's server has only the Raft log, so it reports 0 here. The field is nil if the data are not on a local disk.
	Journaled func() uint64
	// Reading returns the number of open database reads. The field is nil if the number is unknown.
	Reading  func() int
	Features []Feature
	// Size returns the allocated and the used bytes of the database.
	Size func(context.Context) (total, inUse int64, err error)
	// Kept counts the entries that are retained only for --history-retention.
	Kept func() sqllog.Kept
	// HasLeader, IsLeader and IsLearner report this member's view of the cluster.
	HasLeader, IsLeader, IsLearner func() bool
	Consensus                      func() Consensus
	// Members returns the IDs of all members, including this one. Connected reports whether there is a connection to a member.
	Members   func() []uint64
	Connected func(id uint64) bool
	// Member is this member's ID. Quota is the store size that raises NOSPACE; 0 means no limit.
	Member uint64
	Quota  int64
	// ServerVersion and ClusterVersion are etcd's versions, such as "3.7.4" and "3.7".
	ServerVersion, ClusterVersion string
	// Answers is the budget for large answers. It is nil if there is none.
	Answers *budget.Budget
	// Damage returns the figures on damaged entries. Optional.
	Damage func() damage.Stats
	// Guest omits the Go and process metrics, for a server embedded in another program.
	Guest bool
}

// Consensus is a member's Raft state. Without Raft, the indexes are log positions.
type Consensus struct {
	// Committed and Applied are the last committed index and the last index applied on this member.
	Committed, Applied uint64
	// LeaderChanges, LateHeartbeats and SlowReads are totals since the server started.
	LeaderChanges, LateHeartbeats, SlowReads uint64
	// Installing is set while this member replaces its data by a copy from another member.
	Installing bool
}

// Register adds the metrics to r. It includes the Go and process metrics, unless s.Guest is set.
func (m *Metrics) Register(r prometheus.Registerer, s Sources) error {
	set := new(set)
	m.server(set, s)
	m.storage(set, s)
	m.leases(set)
	m.network(set, s)
	m.promoted.addTo(set)
	m.applies.addTo(set)
	m.disk.addTo(set, s)
	m.sends.addTo(set)
	addAnswers(set, s.Answers)
	addDamage(set, s.Damage)
	addSize(set, s.Index)
	addFeatures(set, s.Features)
	m.isLeader = s.IsLeader
	m.rpcs(set)
	all := []prometheus.Collector{set}
	if !s.Guest {
		all = append(all, collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	}
	for _, c := range m.calls {
		if c.handling != nil {
			all = append(all, c.handling)
		}
	}
	for _, c := range all {
		if err := r.Register(c); err != nil {
			return fmt.Errorf("register metrics: %w", err)
		}
	}
	return nil
}

func (m *Metrics) server(f *set, s Sources) {
	f.gauge("etcd_server_has_leader", "Whether or not a leader exists. 1 is existence, 0 is not.", boolValue(s.HasLeader))
	f.gauge("etcd_server_is_leader", "Whether or not this member is a leader. 1 if is, 0 otherwise.", boolValue(s.IsLeader))
	f.gauge("etcd_server_is_learner", "Whether or not this member is a learner. 1 if is, 0 otherwise.", boolValue(s.IsLearner))
	f.counter("etcd_server_leader_changes_seen_total", "The number of leader changes seen since the start, the first leader included.", func() float64 { return float64(s.Consensus().LeaderChanges) })
	f.label("etcd_server_version", "Which version is running. 1 for 'server_version' label with current version.", "server_version", s.ServerVersion)
	f.label("etcd_cluster_version", "Which version is running. 1 for 'cluster_version' label with current cluster version", "cluster_version", s.ClusterVersion)
	f.label("etcd_server_go_version", "Which Go version server is running with. 1 for 'server_go_version' label with current version.", "server_go_version", runtime.Version())
	f.label("etcd_server_id", "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.", "server_id", hex(s.Member))

	// A scrape reads in this order, so it never shows more applied entries than committed ones.
	f.gauge("etcd_server_proposals_applied_total", "The index of the last applied Raft entry. Without Raft, the log's last position.", func() float64 { return float64(s.Consensus().Applied) })
	f.gauge("etcd_server_proposals_committed_total", "The index of the last committed Raft entry. Without Raft, the log's last position.", func() float64 { return float64(s.Consensus().Committed) })
	f.gauge("etcd_server_proposals_pending", "The current number of pending writes from this member's clients.", func() float64 { return m.calls.pending(writes()...) })
	f.counter("etcd_server_proposals_failed_total", "The total number of failed writes from this member's clients.", func() float64 { return float64(m.calls.failures(writes())) })
	f.counter("etcd_server_read_indexes_failed_total", "The total number of failed read indexes seen.", func() float64 { return float64(m.calls.failures(reads())) })
	f.counter("etcd_server_slow_read_indexes_total", "The total number of read index requests that had to be repeated.", func() float64 { return float64(s.Consensus().SlowReads) })
	f.counter("etcd_server_slow_apply_total", "The total number of appends to the log that took longer than --warning-apply-duration to commit. In a cluster only the leader counts them.", count(&m.slow))
	f.counter("etcd_server_heartbeat_send_failures_total", "The total number of leader heartbeats that were sent more than an interval late. A slow disk is a likely cause.", func() float64 { return float64(s.Consensus().LateHeartbeats) })
	f.gauge("etcd_server_snapshot_apply_in_progress_total", "1 if the server is applying the incoming snapshot. 0 if none.", func() float64 { return oneIf(s.Consensus().Installing) })
	f.gauge("etcd_server_quota_backend_bytes", "Current backend storage quota size in bytes.", func() float64 { return float64(s.Quota) })
	f.add("etcd_debugging_server_alarms", "Alarms for every member in cluster. 1 for 'server_id' label with current ID. 2 for 'alarm_type' label with type of this alarm", []string{"server_id", "alarm_type"}, func(e emitter) {
		for _, a := range s.Index().Alarms() {
			e.value(prometheus.GaugeValue, 1, hex(a.Member), pb.AlarmType(a.Type).String())
		}
	})
	f.gauge("os_fd_limit", "The file descriptor limit.", fileLimit)
	f.gauge("os_fd_used", "The number of used file descriptors.", filesUsed)
}

func (m *Metrics) storage(f *set, s Sources) {
	f.histogram("etcd_disk_wal_fsync_duration_seconds", "The latency distribution of fsyncs of the Raft log. Without Raft, it measures durable appends to the log. One fsync covers all waiting requests.", m.syncs)
	f.histogram("etcd_disk_backend_commit_duration_seconds", "The latency distribution of background saves of the database. Without Raft, it measures durable appends to the log.", m.commits)
	f.histogram("etcd_disk_backend_defrag_duration_seconds", "The latency distribution of backend defragmentation.", m.calls[pb.Maintenance_Defragment_FullMethodName].duration)
	f.histogram("etcd_disk_backend_snapshot_duration_seconds", "The latency distribution of backend snapshots.", m.calls[pb.Maintenance_Snapshot_FullMethodName].duration)
	f.gauge("etcd_disk_defrag_inflight", "Whether or not defrag is active on the member. 1 means active, 0 means not.", func() float64 {
		return min(1, m.calls.pending(pb.Maintenance_Defragment_FullMethodName))
	})
	f.histogram("etcd_mvcc_hash_duration_seconds", "The latency distribution of storage hash operation.", m.calls[pb.Maintenance_Hash_FullMethodName].duration)
	f.histogram("etcd_mvcc_hash_rev_duration_seconds", "The latency distribution of storage hash by revision operation.", m.calls[pb.Maintenance_HashKV_FullMethodName].duration)
	size := func(pick func(total, inUse int64) int64) func() float64 {
		return func() float64 {
			total, inUse, err := s.Size(context.Background())
			if err != nil {
				return 0 // ignore the error; the health checks report storage failures
			}
			return float64(pick(total, inUse))
		}
	}
	f.gauge("etcd_mvcc_db_total_size_in_bytes", "Total size of the underlying database physically allocated in bytes.", size(func(total, _ int64) int64 { return total }))
	f.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Total size of the underlying database logically in use in bytes.", size(func(_, inUse int64) int64 { return inUse }))
	f.gauge("keelson_history_kept_entries", "The number of entries in the store's log of changes that --history-retention keeps after a compaction. This member will remove them later.", func() float64 { return float64(s.Kept().Entries) })
	f.gauge("keelson_history_kept_bytes", "The size in bytes of the old keys, values and other entries that --history-retention keeps after a compaction, for 'keelson history' and 'keelson rewind'.", func() float64 { return float64(s.Kept().Bytes) })
	f.gauge("keelson_history_kept_other_entries", "The number of entries in keelson_history_kept_entries that do not change a key, such as entries that record a lease, a lease renewal or a compaction.", func() float64 { return float64(s.Kept().Others) })
	f.counter("etcd_mvcc_put_total", "Total number of puts seen by this member.", count(&m.puts))
	f.counter("etcd_mvcc_delete_total", "Total number of deleted keys seen by this member.", count(&m.deletes))
	f.counter("etcd_mvcc_txn_total", "Total number of txns from this member's clients.", m.succeeded(pb.KV_Txn_FullMethodName))
	f.counter("etcd_mvcc_range_total", "Total number of ranges from this member's clients. Ranges in transactions do not count.", m.succeeded(pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName))
	f.gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "The total size of put kv pairs seen by this member.", func() float64 { return float64(m.putBytes.Load()) })
	f.gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", func() float64 { return float64(s.Index().Keys()) })
	f.gauge("etcd_debugging_mvcc_current_revision", "The current revision of store.", func() float64 { return float64(s.Index().Rev) })
	f.gauge("etcd_debugging_auth_revision", "The current revision of auth store.", func() float64 { return float64(s.Index().AuthRev) })
	f.gauge("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction in store.", func() float64 { return float64(s.Index().Compact) })
	f.counter("etcd_debugging_mvcc_db_compaction_keys_total", "Total number of entries that compactions have removed from the log.", count(&m.scrubbed))
	f.gauge("etcd_debugging_mvcc_db_compaction_last", "The unix time of the last db compaction. Resets to 0 on start.", func() float64 { return float64(m.lastScrub.Load()) })
	f.histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "Bucketed histogram of the duration of one step of a db compaction.", m.slices)
	f.histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "Bucketed histogram of db compaction total duration.", m.scrubs)
	f.histogram("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "Bucketed histogram of how long commits wait for one step of an index compaction.", m.pruned)
	f.histogram("keelson_batches_in_flight", "A histogram of the number of write batches in flight, sampled as each batch is sent and including that batch. The number exceeds 1 only if the latency to the other members or to Postgres is high.", m.inFlight)
	f.gauge("etcd_debugging_mvcc_pending_events_total", "Total number of pending events to be sent.", func() float64 { return float64(s.Pending()) })
	f.gauge("etcd_debugging_mvcc_watch_stream_total", "Total number of watch streams.", func() float64 { return float64(s.Hub().Streams) })
	f.gauge("etcd_debugging_mvcc_watcher_total", "Total number of watchers.", func() float64 { return float64(s.Hub().Watchers) })
	f.gauge("etcd_debugging_mvcc_slow_watcher_total", "Total number of unsynced slow watchers.", func() float64 { return float64(s.Hub().Lagging) })
	f.counter("etcd_debugging_mvcc_events_total", "Total number of events sent by this member, including events that clients have not read yet.", func() float64 { return float64(s.Hub().Events) })
}

// succeeded returns a function that counts the successful calls of the given methods.
func (m *Metrics) succeeded(methods ...string) func() float64 {
	return func() (n float64) {
		for _, name := range methods {
			n += float64(m.calls[name].handled[codes.OK].Load())
		}
		return n
	}
}

func (m *Metrics) leases(f *set) {
	f.counter("etcd_debugging_lease_granted_total", "The total number of granted leases.", count(&m.granted))
	f.counter("etcd_debugging_lease_revoked_total", "The total number of revoked leases.", count(&m.revoked))
	f.counter("etcd_debugging_lease_renewed_total", "The number of lease renewals by this member's clients.", count(&m.renewed))
	f.counter("etcd_debugging_server_lease_expired_total", "The total number of leases that this member has expired. In a cluster only the leader expires leases.", count(&m.expired))
	f.histogram("etcd_debugging_lease_ttl_total", "Bucketed histogram of lease TTLs.", m.ttls)
}

func (m *Metrics) rpcs(f *set) {
	f.counter("etcd_network_client_grpc_received_bytes_total", "The total number of bytes received from grpc clients.", count(&m.received))
	f.counter("etcd_network_client_grpc_sent_bytes_total", "The total number of bytes sent to grpc clients.", count(&m.sent))
	f.add("etcd_server_client_requests_total", "The total number of client requests per client version.", []string{"type", "client_api_version"}, func(e emitter) {
		for version, n := range *m.clients.known.Load() {
			if u := n.unary.Load(); u > 0 {
				e.value(prometheus.CounterValue, float64(u), "unary", version)
			}
			if s := n.stream.Load(); s > 0 {
				e.value(prometheus.CounterValue, float64(s), "stream", version)
			}
		}
	})
	f.add("etcd_server_request_duration_seconds", "Response latency distribution in seconds for each type.", []string{"type", "success"}, func(e emitter) {
		for name, kind := range requestTypes() {
			e.histogram(m.calls[name].answered, kind, "true")
			e.histogram(m.calls[name].refused, kind, "false")
		}
		for name, kind := range authTypes() {
			e.observed(m.calls[name].answered, kind, "true")
			e.observed(m.calls[name].refused, kind, "false")
		}
	})
	f.add("etcd_server_range_duration_seconds", "The latency distributions of ranges, except those in transactions.", []string{"success"}, func(e emitter) {
		e.histogram(m.calls[pb.KV_Range_FullMethodName].ranges.succeeded, "true")
		e.histogram(m.calls[pb.KV_Range_FullMethodName].ranges.failed, "false")
	})
	labels := []string{"grpc_service", "grpc_method", "grpc_type"}
	each := func(read func(*method) uint64) func(emitter) {
		return func(e emitter) {
			for _, c := range m.calls {
				e.value(prometheus.CounterValue, float64(read(c)), c.service, c.name, c.kind)
			}
		}
	}
	f.add("grpc_server_started_total", "Total number of RPCs started on the server.", labels, each(func(c *method) uint64 { return c.started.Load() }))
	f.add("grpc_server_msg_received_total", "Total number of RPC stream messages received on the server.", labels, each(func(c *method) uint64 {
		if c.kind == "unary" {
			return c.started.Load()
		}
		return c.received.Load()
	}))
	f.add("grpc_server_msg_sent_total", "Total number of gRPC stream messages sent by the server.", labels, each(func(c *method) uint64 {
		if c.kind == "unary" {
			return c.handled[codes.OK].Load()
		}
		return c.sent.Load()
	}))
	f.add("grpc_server_handled_total", "Total number of RPCs completed on the server, regardless of success or failure.", append(labels, "grpc_code"), func(e emitter) {
		for _, c := range m.calls {
			for code := range c.handled {
				e.value(prometheus.CounterValue, float64(c.handled[code].Load()), c.service, c.name, c.kind, codes.Code(code).String())
			}
		}
	})
}

func fileLimit() float64 {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return 0
	}
	return float64(limit.Cur)
}

func filesUsed() float64 {
	d, err := os.Open("/proc/self/fd")
	if err != nil {
		return 0
	}
	defer d.Close()
	names, err := d.Readdirnames(-1)
	if err != nil {
		return 0
	}
	return float64(len(names) - 1) // do not count the descriptor that this function has opened
}

// addAnswers adds the metrics of the budget for answers. They are all 0 if b is nil.
func addAnswers(f *set, b *budget.Budget) {
	f.gauge("keelson_answer_budget_bytes", "The memory budget for large responses (--answer-budget-bytes). 0 if there is no limit.", func() float64 { return float64(b.Stats().Bytes) })
	f.gauge("keelson_answer_budget_used_bytes", "The part of the memory budget that large responses use while they are built and sent.", func() float64 { return float64(b.Stats().Used) })
	f.gauge("keelson_answer_budget_waiting_requests", "The number of requests that are waiting because the memory budget for large responses is used up.", func() float64 { return float64(b.Stats().Waiting) })
	f.counter("keelson_answer_budget_waits_total", "The total number of requests that had to wait because the memory budget for large responses was used up.", func() float64 { return float64(b.Stats().Waits) })
	f.counter("keelson_answer_budget_cutoffs_total", "The total number of clients that were disconnected because they did not read a large response.", func() float64 { return float64(b.Stats().CutOffs) })
}

// addDamage adds the metrics of damaged entries and of the patrol. They are all 0 if stats is nil.
func addDamage(f *set, stats func() damage.Stats) {
	if stats == nil {
		stats = func() damage.Stats { return damage.Stats{} }
	}
	f.gauge("keelson_damaged_entries", "The number of entries in the store's log of changes that this server knows to be damaged. The server's log messages identify them.", func() float64 { return float64(stats().Damaged) })
	f.counter("keelson_damaged_entries_found_total", "The total number of damaged entries that this server has found and could not repair immediately.", func() float64 { return float64(stats().Found) })
	f.counter("keelson_damaged_entries_healed_total", "The total number of damaged entries that this server has replaced with intact copies from other members or a backup.", func() float64 { return float64(stats().Healed) })
	f.gauge("keelson_unchecked_position", "The log position up to which entries may lack checksums, because an older Keelson wrote them. 0 once all entries have checksums.", func() float64 { return float64(stats().Unchecked) })
	f.gauge("keelson_patrol_interval_seconds", "The time between two rounds of the patrol, the background scan that checks the stored data for corruption (--patrol-interval). 0 if the patrol is off.", func() float64 { return stats().Interval.Seconds() })
	f.gauge("keelson_patrol_last_round_timestamp_seconds", "The Unix time at which the patrol, the background scan for corruption, last finished reading the whole log. 0 until the first round after a start has finished.", func() float64 { return float64(stats().LastRound) })
}

// addSize adds the metrics of a cluster whose members manage themselves. They are absent while the log has no wanted size.
func addSize(f *set, index func() *mvcc.Index) {
	gauge := func(name, help string, value func(*mvcc.Index) int) {
		f.add(name, help, nil, func(e emitter) {
			if ix := index(); ix.WantedSize().Members > 0 {
				e.value(prometheus.GaugeValue, float64(value(ix)))
			}
		})
	}
	gauge("keelson_cluster_wanted_members", "The number of voting members that the cluster should have, as set by 'keelson member resize'. In a cluster created by 'keelson init', Keelson adjusts the number when machines join or are removed.", func(ix *mvcc.Index) int {
		return ix.WantedSize().Members
	})
	gauge("keelson_cluster_voters", "The number of voting members, whether they are up or down.", func(ix *mvcc.Index) (n int) {
		for _, m := range ix.Members() {
			if !m.IsLearner {
				n++
			}
		}
		return n
	})
}

// disk holds the metrics of the Raft log and of database copies.
type disk struct {
	bytes  atomic.Uint64 // written to the Raft log
	writes *histogram
	marks  *histogram
	copies *histogram
}

func newDisk() disk {
	return disk{
		writes: newSeconds(time.Millisecond, 14), marks: newSeconds(time.Millisecond, 14), copies: newSeconds(100*time.Millisecond, 10),
	}
}

// Written records a write to the Raft log. took excludes the sync.
func (m *Metrics) Written(bytes int, took time.Duration) {
	m.disk.bytes.Add(uint64(bytes))
	m.disk.writes.observe(int64(took))
}

// Marked records the time to write a snapshot marker to the Raft log.
func (m *Metrics) Marked(took time.Duration) { m.disk.marks.observe(int64(took)) }

// Copied records the time to fetch another member's database and store it on disk.
func (m *Metrics) Copied(took time.Duration) { m.disk.copies.observe(int64(took)) }

func (d *disk) addTo(f *set, s Sources) {
	if s.Journaled != nil {
		f.gauge("etcd_disk_wal_write_bytes_total", "Total number of bytes written to the Raft log.", func() float64 {
			return float64(s.Journaled() + d.bytes.Load())
		})
	}
	f.add("etcd_disk_wal_write_duration_seconds", "The latency distribution of writes to the Raft log.", nil, func(e emitter) {
		e.observed(d.writes)
	})
	f.histogram("etcd_debugging_snap_save_total_duration_seconds", "The time to record in the Raft log which entries the database has saved.", d.marks)
	f.histogram("etcd_snap_db_save_total_duration_seconds", "The time to fetch a copy of another member's database and write it to disk.", d.copies)
	if s.Reading != nil {
		f.gauge("etcd_mvcc_db_open_read_transactions", "The number of currently open read transactions", func() float64 { return float64(s.Reading()) })
	}
}

// Feature is an etcd feature gate that has an effect in Keelson.
type Feature struct {
	Name, Stage string
	Enabled     bool
}

func addFeatures(f *set, features []Feature) {
	f.add("etcd_server_feature_enabled", "Whether a feature of this server is enabled. 1 is enabled, 0 is not.", []string{"name", "stage"}, func(e emitter) {
		for _, feature := range features {
			e.value(prometheus.GaugeValue, oneIf(feature.Enabled), feature.Name, feature.Stage)
		}
	})
}
