# Tests of the alerts for continuous backup. make test-alerts runs them.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
- name: a healthy cluster whose leader changes
  interval: 1m
  input_series:
  - {series: 'keelson_backup_continuous_shipping{job="keelson", instance="a"}', values: '1x20 0x40'}
  - {series: 'keelson_backup_continuous_shipping{job="keelson", instance="b"}', values: '0x22 1x38'}
  - {series: 'keelson_backup_continuous_unsafe_seconds{job="keelson", instance="a"}', values: '4x20 stale'}
  - {series: 'keelson_backup_continuous_unsafe_seconds{job="keelson", instance="b"}', values: '_x23 120 4x37'}
  - {series: 'keelson_backup_continuous_failures_total{job="keelson", instance="a"}', values: '0x20 2x40'}
  - {series: 'keelson_backup_continuous_gaps_total{job="keelson", instance="a"}', values: '0x61'}
  - {series: 'keelson_backup_continuous_rival{job="keelson", instance="a"}', values: '0x61'}
  promql_expr_test:
  - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
    eval_time: 1h
    exp_samples: []
- name: the bucket is away from minute 10, and a gap follows in minute 50
  interval: 1m
  input_series:
  - {series: 'keelson_backup_continuous_shipping{job="keelson", instance="a"}', values: '1x60'}
  - {series: 'keelson_backup_continuous_unsafe_seconds{job="keelson", instance="a"}', values: '4x9 0+60x50'}
  - {series: 'keelson_backup_continuous_failures_total{job="keelson", instance="a"}', values: '0x9 0+2x50'}
  - {series: 'keelson_backup_continuous_gaps_total{job="keelson", instance="a"}', values: '0x49 1x10'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 22m
    exp_samples:
    - {labels: '{alertname="KeelsonBackupBehind"}', value: 1}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 55m
    exp_samples:
    - {labels: '{alertname="KeelsonBackupBehind"}', value: 1}
    - {labels: '{alertname="KeelsonBackupUploadsFail"}', value: 1}
    - {labels: '{alertname="KeelsonBackupGap"}', value: 1}
- name: one store has a rival, and the leader of another lacks the flag
  interval: 1m
  input_series:
  - {series: 'keelson_backup_continuous_rival{job="keelson", instance="a"}', values: '0 1x20'}
  - {series: 'keelson_backup_continuous_shipping{job="keelson", instance="a"}', values: '1x20'}
  - {series: 'keelson_backup_continuous_shipping{job="etcd", instance="b"}', values: '0x20'}
  promql_expr_test:
  - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
    eval_time: 15m
    exp_samples:
    - {labels: '{alertname="KeelsonBackupRival", job="keelson"}', value: 1}
    - {labels: '{alertname="KeelsonBackupStopped", job="etcd"}', value: 1}
- name: a server has buried writes until minute 10, and a host holds a store
  interval: 1m
  input_series:
  - {series: 'keelson_condition{job="keelson", instance="a", name="buried_writes"}', values: '0 1x9 0x10'}
  - {series: 'keelson_condition{job="keelson", instance="a", name="backup_rival"}', values: '0x20'}
  - {series: 'keelson_condition{job="keelson", instance="h", name="writes_lost", store="red"}', values: '_x12 1x8'}
  alert_rule_test:
  - eval_time: 5m
    alertname: KeelsonCondition
    exp_alerts:
    - exp_labels: {severity: critical, job: keelson, instance: a, name: buried_writes}
      exp_annotations:
        summary: A server reports a critical condition.
        description: 'a has the condition buried_writes. keelson status shows the remedy. See docs/every-day/status.md#conditions.'
  - eval_time: 15m
    alertname: KeelsonCondition
    exp_alerts:
    - exp_labels: {severity: critical, job: keelson, instance: h, name: writes_lost, store: red}
      exp_annotations:
        summary: A server reports a critical condition.
        description: 'h has the condition writes_lost in the store red. keelson status shows the remedy. See docs/every-day/status.md#conditions.'
- name: a warning alerts after ten minutes, and advice never does
  interval: 1m
  input_series:
  - {series: 'keelson_condition{job="keelson", instance="a", name="disk_low"}', values: '1x20'}
  - {series: 'keelson_condition{job="keelson", instance="a", name="member_away"}', values: '0x9 1x10'}
  - {series: 'keelson_condition{job="keelson", instance="a", name="no_backup"}', values: '1x20'}
  alert_rule_test:
  - {eval_time: 15m, alertname: KeelsonCondition, exp_alerts: []}
  - eval_time: 15m
    alertname: KeelsonConditionWarning
    exp_alerts:
    - exp_labels: {severity: warning, job: keelson, instance: a, name: disk_low}
      exp_annotations:
        summary: A server reports a condition that needs attention.
        description: 'a has the condition disk_low. keelson status shows the remedy. See docs/every-day/status.md#conditions.'
- name: a promise alerts while it is broken or not known
  interval: 1m
  input_series:
  - {series: 'keelson_promise{job="keelson", instance="a", name="restore", state="broken"}', values: '1x8 0x11'}
  - {series: 'keelson_promise{job="keelson", instance="a", name="restore", state="not_known"}', values: '0x8 1x11'}
  - {series: 'keelson_promise{job="keelson", instance="a", name="failover", state="not_set_up"}', values: '1x20'}
  - {series: 'keelson_promise{job="keelson", instance="a", name="failover", state="broken"}', values: '0x20'}
  alert_rule_test:
  - {eval_time: 10m, alertname: KeelsonPromiseNotKept, exp_alerts: []}
  - eval_time: 17m
    alertname: KeelsonPromiseNotKept
    exp_alerts:
    - exp_labels: {severity: warning, job: keelson, instance: a, name: restore}
      exp_annotations:
        summary: One of the promises that keelson status checks (serves, restart, failover, restore) is broken, or cannot be verified.
        description: 'a cannot keep the promise restore. keelson status says why.'
