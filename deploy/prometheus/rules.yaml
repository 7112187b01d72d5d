# Alerts for Prometheus: etcd's (etcd-mixin), as far as Keelson has their metrics, with the mixin's thresholds, and Keelson's own.
# See docs/every-day/monitoring.md. The job of the servers is to have "etcd" or "keelson" in its name.
groups:
- name: keelson
  rules:
  - alert: etcdMembersDown
    expr: |
      max without (endpoint) (
        sum without (instance) (up{job=~".*etcd.*|.*keelson.*"} == bool 0)
      or
        count without (To) (sum without (instance) (rate(etcd_network_peer_sent_failures_total{job=~".*etcd.*|.*keelson.*"}[2m])) > 0.01)
      ) > 0
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: Members are down.
      description: '{{ $value }} members of {{ $labels.job }} are down.'
  # A server that waits is up, but is no member. With --peers the members say how many voters there are, so spare servers do not count.
  # A member of a pair that goes on alone needs no majority. It reports one_disk, and still counts its partner as a voter.
  - alert: etcdInsufficientMembers
    expr: |
      sum without (instance, pod) (up{job=~".*etcd.*|.*keelson.*"} - keelson_waiting or up{job=~".*etcd.*|.*keelson.*"})
        < ((min without (instance, pod) (keelson_cluster_voters) or count without (instance, pod) (up)) + 1) / 2
        unless max without (instance, pod, name) (keelson_condition{job=~".*etcd.*|.*keelson.*", name="one_disk"}) > 0
    for: 3m
    labels:
      severity: critical
    annotations:
      summary: The cluster has lost quorum.
      description: '{{ $labels.job }} has only {{ $value }} members left, so writes fail. See docs/emergencies/no-leader.md. Servers that share a Postgres database need no quorum, so leave this rule out for them.'
  - alert: etcdNoLeader
    expr: |
      etcd_server_has_leader{job=~".*etcd.*|.*keelson.*"} == 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A member has no leader.
      description: '{{ $labels.instance }} has no leader. The cluster has lost quorum, or this member is cut off from the other members or from Postgres.'
  - alert: etcdHighNumberOfLeaderChanges
    expr: |
      increase((max without (instance) (etcd_server_leader_changes_seen_total{job=~".*etcd.*|.*keelson.*"}))[15m:1m]) >= 4
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The leader changes often.
      description: '{{ $labels.job }} had {{ $value }} leader changes in 15 minutes. Likely causes are a slow disk, a slow network, or an --election-timeout that is too short.'
  - alert: etcdMemberCommunicationSlow
    expr: |
      histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 0.15
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The latency between members is high.
      description: 'The 99th percentile round-trip time from {{ $labels.instance }} to {{ $labels.To }} is {{ $value }} s.'
  - alert: etcdHighFsyncDurations
    expr: |
      histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 0.5
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The fsync latency is high.
      description: 'The 99th percentile fsync latency of {{ $labels.instance }} is {{ $value }} s. Every write waits for an fsync.'
  - alert: etcdHighFsyncDurations
    expr: |
      histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 1
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: The fsync latency is high.
      description: 'The 99th percentile fsync latency of {{ $labels.instance }} is {{ $value }} s. Every write waits for an fsync.'
  - alert: etcdHighCommitDurations
    expr: |
      histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 0.25
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The commit latency is high.
      description: 'The 99th percentile commit latency of {{ $labels.instance }} is {{ $value }} s.'
  - alert: etcdHighNumberOfFailedProposals
    expr: |
      rate(etcd_server_proposals_failed_total{job=~".*etcd.*|.*keelson.*"}[15m]) > 5
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Writes fail.
      description: '{{ $value }} writes per second fail on {{ $labels.instance }}, because there is no leader or they time out.'
  - alert: etcdHighNumberOfFailedGRPCRequests
    expr: |
      100 * sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~".*etcd.*|.*keelson.*", grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
        / sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~".*etcd.*|.*keelson.*"}[5m]))
        > 1
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Requests fail.
      description: '{{ $value }}% of {{ $labels.grpc_method }} requests fail on {{ $labels.instance }}.'
  - alert: etcdHighNumberOfFailedGRPCRequests
    expr: |
      100 * sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~".*etcd.*|.*keelson.*", grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
        / sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~".*etcd.*|.*keelson.*"}[5m]))
        > 5
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: Requests fail.
      description: '{{ $value }}% of {{ $labels.grpc_method }} requests fail on {{ $labels.instance }}.'
  - alert: etcdDatabaseQuotaLowSpace
    expr: |
      100 * etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*|.*keelson.*"} / etcd_server_quota_backend_bytes{job=~".*etcd.*|.*keelson.*"} > 95
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: The store is nearly full.
      description: 'The store of {{ $labels.instance }} uses {{ $value }}% of its quota. At the quota, writes are rejected. keelson top shows which clients fill the store, and keelson reclaim frees old versions.'
  - alert: etcdExcessiveDatabaseGrowth
    expr: |
      predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*|.*keelson.*"}[4h], 4*60*60) > etcd_server_quota_backend_bytes{job=~".*etcd.*|.*keelson.*"}
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The store grows fast.
      description: 'The store of {{ $labels.instance }} will reach its quota within four hours if it keeps growing as it did in the last four hours.'
  - alert: etcdDatabaseHighFragmentationRatio
    expr: |
      etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"} / etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*|.*keelson.*"} < 0.5
        and etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"} > 104857600
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: More than half of the database is free space.
      description: 'Only {{ $value | humanizePercentage }} of the database of {{ $labels.instance }} is in use. keelson reclaim compacts and defragments it while the server keeps serving.'
  # The size rises and falls with each compaction, so this rule compares an hour's peak with an earlier peak, and its low with an earlier low.
  # Fast growth: the peak is higher than ten minutes ago, and 36 such steps reach the quota.
  # Slow growth: the peak and the low are both higher than an hour ago, and 6 such steps reach it. A single import never raises both at once.
  - alert: KeelsonFullWithinSixHours
    expr: |
      37 * max_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"}[1h])
        - 36 * max_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"}[1h] offset 10m)
        > (etcd_server_quota_backend_bytes{job=~".*etcd.*|.*keelson.*"} > 0)
      or
      7 * max_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"}[1h])
        - 6 * max_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"}[1h] offset 1h)
        > (etcd_server_quota_backend_bytes{job=~".*etcd.*|.*keelson.*"} > 0)
      and
      max_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"}[1h])
        + 6 * min_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"}[1h])
        - 6 * min_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"}[1h] offset 1h)
        > (etcd_server_quota_backend_bytes{job=~".*etcd.*|.*keelson.*"} > 0)
    for: 20m
    labels:
      severity: warning
    annotations:
      summary: The store will be full within six hours.
      description: 'The store of {{ $labels.instance }} keeps growing despite compactions. keelson top shows which clients fill it, and keelson quota set can limit their prefixes.'
  - alert: KeelsonDataDamaged
    expr: |
      keelson_damaged_entries{job=~".*etcd.*|.*keelson.*"} > 0
    labels:
      severity: critical
    annotations:
      summary: Stored data is corrupt.
      description: '{{ $labels.instance }} has {{ $value }} damaged entries. Requests that need them fail, and backups may fail too. The log of the server names the keys. See docs/emergencies/damaged.md.'
  - alert: KeelsonDataHealed
    expr: |
      increase(keelson_damaged_entries_healed_total{job=~".*etcd.*|.*keelson.*"}[1d]) > 0
    labels:
      severity: warning
    annotations:
      summary: Corrupt data was found and repaired.
      description: '{{ $labels.instance }} has replaced damaged entries with intact copies. Nothing is lost, but check its disk.'
  - alert: KeelsonPatrolOverdue
    expr: |
      time() - (keelson_patrol_last_round_timestamp_seconds{job=~".*etcd.*|.*keelson.*"} > 0 or process_start_time_seconds{job=~".*etcd.*|.*keelson.*"})
        > 2 * (keelson_patrol_interval_seconds{job=~".*etcd.*|.*keelson.*"} > 0)
    for: 6h
    labels:
      severity: warning
    annotations:
      summary: The background scan for corruption (the patrol) does not finish.
      description: '{{ $labels.instance }} has not finished a scan of its whole store for {{ $value | humanizeDuration }}. Corruption may go unnoticed.'
  - alert: KeelsonCondition
    expr: |
      keelson_condition{job=~".*etcd.*|.*keelson.*", name!~"disk_low|slow_disk|database_unsafe|nearly_full|full_soon|at_quota|no_compaction|old_bytes|data_replaced|certificate_unusable|url_unusable|member_away|one_disk|no_failover|no_replacement|witness_failing|backup_unmounted|backup_failing|certificate_expiring|client_expiring|clients_refused|eviction_unfinished|restart_unsafe|check_hangs|standby_behind|old_source|kine_unnoted|retained|free_space|witness_unused|no_backup|backup_same_disk|rotation_unfinished|standby"} > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A server reports a critical condition.
      description: '{{ $labels.instance }} has the condition {{ $labels.name }}{{ with $labels.store }} in the store {{ . }}{{ end }}. keelson status shows the remedy. See docs/every-day/status.md#conditions.'
  - alert: KeelsonConditionWarning
    expr: |
      keelson_condition{job=~".*etcd.*|.*keelson.*", name=~"disk_low|slow_disk|database_unsafe|nearly_full|full_soon|at_quota|no_compaction|old_bytes|data_replaced|certificate_unusable|url_unusable|member_away|one_disk|no_failover|no_replacement|witness_failing|backup_unmounted|backup_failing|certificate_expiring|client_expiring|clients_refused|eviction_unfinished|restart_unsafe|check_hangs|standby_behind|old_source|kine_unnoted"} > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A server reports a condition that needs attention.
      description: '{{ $labels.instance }} has the condition {{ $labels.name }}{{ with $labels.store }} in the store {{ . }}{{ end }}. keelson status shows the remedy. See docs/every-day/status.md#conditions.'
  - alert: KeelsonPromiseNotKept
    expr: |
      max without (state) (keelson_promise{job=~".*etcd.*|.*keelson.*", state=~"broken|not_known"}) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: One of the promises that keelson status checks (serves, restart, failover, restore) is broken, or cannot be verified.
      description: '{{ $labels.instance }} cannot keep the promise {{ $labels.name }}{{ with $labels.store }} in the store {{ . }}{{ end }}. keelson status says why.'
  # Only a server with --peers or --restore-if-empty waits. It is a spare if as many other servers run as the cluster wants.
  - alert: KeelsonServerWaits
    expr: |
      keelson_waiting{job=~".*etcd.*|.*keelson.*"} == 1
        unless ignoring (instance, pod) count without (instance, pod) (keelson_cluster_wanted_members) >= max without (instance, pod) (keelson_cluster_wanted_members)
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: A server waits, and serves no clients.
      description: '{{ $labels.instance }} has waited for 15 minutes to bootstrap a cluster, to join one or to restore a backup. Its /readyz and its log say why, and what to do.'
  - alert: KeelsonServerIsSpare
    expr: |
      keelson_waiting{job=~".*etcd.*|.*keelson.*"} == 1
        and ignoring (instance, pod) count without (instance, pod) (keelson_cluster_wanted_members) >= max without (instance, pod) (keelson_cluster_wanted_members)
    for: 1h
    labels:
      severity: info
    annotations:
      summary: A server is running as a spare, and is not a member.
      description: '{{ $labels.job }} has its wanted size without {{ $labels.instance }}. Stop that server, or list it in --peers and run keelson member resize. With Helm, set the size in the values. After keelson init, a spare gets a vote when another machine joins (keelson member invite), and keelson member evict removes it.'
  - alert: KeelsonClusterSizeDiffers
    expr: |
      max without (instance, pod) (keelson_cluster_voters{job=~".*etcd.*|.*keelson.*"} != keelson_cluster_wanted_members)
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: The cluster does not reach its wanted size.
      description: '{{ $labels.job }} has {{ $value }} voters, which is not its wanted size. Start the servers that are down. The log of the leader says what is in the way. With --peers, check that it lists enough servers, or change the size with keelson member resize. After keelson init, remove lost machines with keelson member evict.'
  # Continuous backup. Only a server with --backup-continuous has these metrics, and one server of a store uploads.
  - alert: KeelsonBackupBehind
    expr: |
      max without (instance, pod) (keelson_backup_continuous_unsafe_seconds{job=~".*etcd.*|.*keelson.*"}) > 300
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: The continuous backup lags.
      description: 'The writes to {{ $labels.job }} of the last {{ $value | humanizeDuration }} are not in the backup. The log of the leader says why: see docs/every-day/backups.md.'
  - alert: KeelsonBackupStopped
    expr: |
      max without (instance, pod) (keelson_backup_continuous_shipping{job=~".*etcd.*|.*keelson.*"}) == 0
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: No server uploads to the backup.
      description: 'No server of {{ $labels.job }} uploads its log. Check that every server has --backup-continuous, and that there is a leader.'
  - alert: KeelsonBackupGap
    expr: |
      increase(keelson_backup_continuous_gaps_total{job=~".*etcd.*|.*keelson.*"}[1d]) > 0
    labels:
      severity: warning
    annotations:
      summary: The backup has a gap.
      description: '{{ $labels.instance }} discarded history before it was uploaded, so some points in time cannot be restored. keelson backup list shows which.'
  - alert: KeelsonBackupRival
    expr: |
      keelson_backup_continuous_rival{job=~".*etcd.*|.*keelson.*"} > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: Two servers write diverged backups of the same store.
      description: 'Another server writes different data to the backup of {{ $labels.instance }}. Stop the server that has the wrong data, or give it another destination: see docs/every-day/backups.md.'
  - alert: KeelsonBackupUploadsFail
    expr: |
      increase(keelson_backup_continuous_failures_total{job=~".*etcd.*|.*keelson.*"}[15m]) > 0
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: Requests to the backup's destination keep failing.
      description: 'The backup of {{ $labels.instance }} has had failures for half an hour. Its log says why.'
