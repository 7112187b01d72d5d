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
      summary: There is no majority of members.
      description: '{{ $labels.job }} has {{ $value }} members left: nothing can be written. See docs/emergencies/no-leader.md. Servers on one Postgres need no majority: leave this rule out for them.'
  - alert: etcdNoLeader
    expr: |
      etcd_server_has_leader{job=~".*etcd.*|.*keelson.*"} == 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A member has no leader.
      description: '{{ $labels.instance }} has no leader: there is no majority, or it is cut off from the other members or from Postgres.'
  - alert: etcdHighNumberOfLeaderChanges
    expr: |
      increase((max without (instance) (etcd_server_leader_changes_seen_total{job=~".*etcd.*|.*keelson.*"}))[15m:1m]) >= 4
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The leader changes often.
      description: '{{ $value }} changes of the leader of {{ $labels.job }} in 15 minutes: a slow disk or network, or too short an --election-timeout.'
  - alert: etcdMemberCommunicationSlow
    expr: |
      histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 0.15
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Members reach each other slowly.
      description: '99 % of round trips from {{ $labels.instance }} to {{ $labels.To }} take up to {{ $value }} s.'
  - alert: etcdHighFsyncDurations
    expr: |
      histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 0.5
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Syncs take long.
      description: '99 % of syncs of the log of {{ $labels.instance }} take up to {{ $value }} s. Each write waits for one.'
  - alert: etcdHighFsyncDurations
    expr: |
      histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 1
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: Syncs take long.
      description: '99 % of syncs of the log of {{ $labels.instance }} take up to {{ $value }} s. Each write waits for one.'
  - alert: etcdHighCommitDurations
    expr: |
      histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*etcd.*|.*keelson.*"}[5m])) > 0.25
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Commits take long.
      description: '99 % of commits of {{ $labels.instance }} take up to {{ $value }} s.'
  - alert: etcdHighNumberOfFailedProposals
    expr: |
      rate(etcd_server_proposals_failed_total{job=~".*etcd.*|.*keelson.*"}[15m]) > 5
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: Writes fail.
      description: '{{ $value }} writes a second at {{ $labels.instance }} fail, for want of a leader or of time.'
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
      description: '{{ $value }} % of {{ $labels.grpc_method }} at {{ $labels.instance }} fail.'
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
      description: '{{ $value }} % of {{ $labels.grpc_method }} at {{ $labels.instance }} fail.'
  - alert: etcdDatabaseQuotaLowSpace
    expr: |
      100 * etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*|.*keelson.*"} / etcd_server_quota_backend_bytes{job=~".*etcd.*|.*keelson.*"} > 95
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: The store is nearly full.
      description: 'The store of {{ $labels.instance }} has {{ $value }} % of its quota. When it is reached writes are refused. keelson top shows who fills it, and keelson reclaim frees old versions.'
  - alert: etcdExcessiveDatabaseGrowth
    expr: |
      predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*|.*keelson.*"}[4h], 4*60*60) > etcd_server_quota_backend_bytes{job=~".*etcd.*|.*keelson.*"}
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The store grows fast.
      description: 'The store of {{ $labels.instance }} reaches its quota within four hours if it goes on growing as in the last four.'
  - alert: etcdDatabaseHighFragmentationRatio
    expr: |
      etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"} / etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*|.*keelson.*"} < 0.5
        and etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*|.*keelson.*"} > 104857600
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Half of the store is free.
      description: '{{ $value | humanizePercentage }} of the store of {{ $labels.instance }} are in use: keelson reclaim compacts it and gives the rest back, while it serves.'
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
      description: 'The store of {{ $labels.instance }} grows in spite of compactions. keelson top shows who fills it, and keelson quota set stops them.'
  - alert: KeelsonDataDamaged
    expr: |
      keelson_damaged_entries{job=~".*etcd.*|.*keelson.*"} > 0
    labels:
      severity: critical
    annotations:
      summary: Stored data are damaged.
      description: '{{ $labels.instance }} has {{ $value }} damaged entries. Requests that need them fail, and so may backups. Its log names the keys: see docs/emergencies/damaged.md.'
  - alert: KeelsonDataHealed
    expr: |
      increase(keelson_damaged_entries_healed_total{job=~".*etcd.*|.*keelson.*"}[1d]) > 0
    labels:
      severity: warning
    annotations:
      summary: A disk has changed stored data.
      description: '{{ $labels.instance }} has replaced damaged entries with sound copies. Nothing is lost, but examine its disk.'
  - alert: KeelsonPatrolOverdue
    expr: |
      time() - (keelson_patrol_last_round_timestamp_seconds{job=~".*etcd.*|.*keelson.*"} > 0 or process_start_time_seconds{job=~".*etcd.*|.*keelson.*"})
        > 2 * (keelson_patrol_interval_seconds{job=~".*etcd.*|.*keelson.*"} > 0)
    for: 6h
    labels:
      severity: warning
    annotations:
      summary: The patrol does not finish.
      description: '{{ $labels.instance }} has not read its whole store for {{ $value | humanizeDuration }}. Damage may go unnoticed.'
  - alert: KeelsonCondition
    expr: |
      keelson_condition{job=~".*etcd.*|.*keelson.*", name!~"disk_low|slow_disk|nearly_full|full_soon|at_quota|no_compaction|old_bytes|member_away|one_disk|no_failover|no_replacement|witness_failing|backup_failing|certificate_expiring|certificate_unusable|client_expiring|eviction_unfinished|url_unusable|restart_unsafe|check_hangs|standby_behind|old_source|kine_unnoted|retained|free_space|witness_unused|no_backup|rotation_unfinished|standby"} > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A server needs the decision of an operator.
      description: '{{ $labels.instance }} has the condition {{ $labels.name }}{{ with $labels.store }} in the store {{ . }}{{ end }}. keelson status has the remedy: see docs/reference/conditions.md.'
  - alert: KeelsonConditionWarning
    expr: |
      keelson_condition{job=~".*etcd.*|.*keelson.*", name=~"disk_low|slow_disk|nearly_full|full_soon|at_quota|no_compaction|old_bytes|member_away|one_disk|no_failover|no_replacement|witness_failing|backup_failing|certificate_expiring|certificate_unusable|client_expiring|eviction_unfinished|url_unusable|restart_unsafe|check_hangs|standby_behind|old_source|kine_unnoted"} > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A server will get into trouble unless somebody acts.
      description: '{{ $labels.instance }} has the condition {{ $labels.name }}{{ with $labels.store }} in the store {{ . }}{{ end }}. keelson status has the remedy: see docs/reference/conditions.md.'
  - alert: KeelsonPromiseNotKept
    expr: |
      max without (state) (keelson_promise{job=~".*etcd.*|.*keelson.*", state=~"broken|not_known"}) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: A promise of keelson status is broken, or has no evidence.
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
      description: '{{ $labels.instance }} has waited for 15 minutes to found a cluster, to join one or to restore. Its /readyz and its log say why, and what to do.'
  - alert: KeelsonServerIsSpare
    expr: |
      keelson_waiting{job=~".*etcd.*|.*keelson.*"} == 1
        and ignoring (instance, pod) count without (instance, pod) (keelson_cluster_wanted_members) >= max without (instance, pod) (keelson_cluster_wanted_members)
    for: 1h
    labels:
      severity: info
    annotations:
      summary: A server runs, but is not wanted as a member.
      description: '{{ $labels.job }} has its wanted size without {{ $labels.instance }}. Stop that server, or list it in --peers and run keelson member resize. With Helm, set the size in the values.'
  - alert: KeelsonClusterSizeDiffers
    expr: |
      max without (instance, pod) (keelson_cluster_voters{job=~".*etcd.*|.*keelson.*"} != keelson_cluster_wanted_members)
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: The cluster does not reach its wanted size.
      description: '{{ $labels.job }} has {{ $value }} voters, which is not its wanted size. Start the servers that are down, and check that --peers lists enough. The log of the leader says what is in the way. keelson member resize sets another size.'
  # Continuous backup. Only a server with --backup-continuous has these metrics, and one server of a store uploads.
  - alert: KeelsonBackupBehind
    expr: |
      max without (instance, pod) (keelson_backup_continuous_unsafe_seconds{job=~".*etcd.*|.*keelson.*"}) > 300
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: Writes do not reach the backup.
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
      description: '{{ $labels.instance }} has dropped writes that were not yet uploaded. Their moments cannot be restored: keelson backup list shows which.'
  - alert: KeelsonBackupRival
    expr: |
      keelson_backup_continuous_rival{job=~".*etcd.*|.*keelson.*"} > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: Two servers write backups of one store.
      description: 'Another server writes to the backup of {{ $labels.instance }}, with other data. Stop the wrong one, or give it another destination: see docs/every-day/backups.md.'
  - alert: KeelsonBackupUploadsFail
    expr: |
      increase(keelson_backup_continuous_failures_total{job=~".*etcd.*|.*keelson.*"}[15m]) > 0
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: Requests to the backup's destination keep failing.
      description: 'The backup of {{ $labels.instance }} has had failures for half an hour. Its log says why.'
