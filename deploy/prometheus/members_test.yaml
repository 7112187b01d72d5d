# Tests of the alerts about members and waiting servers. make test-alerts runs them.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
- name: a cluster shrinks to one member, and the other servers go on running
  interval: 1m
  input_series:
  - {series: 'up{job="keelson", instance="a", pod="a"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="a", pod="a"}', values: '0x70'}
  - {series: 'keelson_cluster_voters{job="keelson", instance="a", pod="a"}', values: '3x5 1x65'}
  - {series: 'keelson_cluster_wanted_members{job="keelson", instance="a", pod="a"}', values: '3x3 1x67'}
  - {series: 'up{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'up{job="keelson", instance="c", pod="c"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="c", pod="c"}', values: '1x70'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 50m
    exp_samples: []
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 65m
    exp_samples:
    - {labels: '{alertname="KeelsonServerIsSpare"}', value: 2}
- name: a server cannot join
  interval: 1m
  input_series:
  - {series: 'up{job="keelson", instance="a", pod="a"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="a", pod="a"}', values: '0x70'}
  - {series: 'keelson_cluster_voters{job="keelson", instance="a", pod="a"}', values: '2x70'}
  - {series: 'keelson_cluster_wanted_members{job="keelson", instance="a", pod="a"}', values: '3x70'}
  - {series: 'up{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="b", pod="b"}', values: '0x70'}
  - {series: 'keelson_cluster_voters{job="keelson", instance="b", pod="b"}', values: '2x70'}
  - {series: 'keelson_cluster_wanted_members{job="keelson", instance="b", pod="b"}', values: '3x70'}
  - {series: 'up{job="keelson", instance="c", pod="c"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="c", pod="c"}', values: '1x70'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="KeelsonServerWaits"}', value: 1}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 65m
    exp_samples:
    - {labels: '{alertname="KeelsonServerWaits"}', value: 1}
    - {labels: '{alertname="KeelsonClusterSizeDiffers"}', value: 1}
- name: two of three volumes are lost
  interval: 1m
  input_series:
  - {series: 'up{job="keelson", instance="a", pod="a"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="a", pod="a"}', values: '0x70'}
  - {series: 'keelson_cluster_voters{job="keelson", instance="a", pod="a"}', values: '3x70'}
  - {series: 'keelson_cluster_wanted_members{job="keelson", instance="a", pod="a"}', values: '3x70'}
  - {series: 'up{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'up{job="keelson", instance="c", pod="c"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="c", pod="c"}', values: '1x70'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 5m
    exp_samples:
    - {labels: '{alertname="etcdInsufficientMembers"}', value: 1}
- name: all servers wait
  interval: 1m
  input_series:
  - {series: 'up{job="keelson", instance="a", pod="a"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="a", pod="a"}', values: '1x70'}
  - {series: 'up{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="b", pod="b"}', values: '1x70'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="etcdInsufficientMembers"}', value: 1}
    - {labels: '{alertname="KeelsonServerWaits"}', value: 2}
- name: two of three members run, and two spare servers are down
  interval: 1m
  input_series:
  - {series: 'up{job="keelson", instance="a", pod="a"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="a", pod="a"}', values: '0x70'}
  - {series: 'keelson_cluster_voters{job="keelson", instance="a", pod="a"}', values: '3x70'}
  - {series: 'keelson_cluster_wanted_members{job="keelson", instance="a", pod="a"}', values: '3x70'}
  - {series: 'up{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'keelson_waiting{job="keelson", instance="b", pod="b"}', values: '0x70'}
  - {series: 'keelson_cluster_voters{job="keelson", instance="b", pod="b"}', values: '3x70'}
  - {series: 'keelson_cluster_wanted_members{job="keelson", instance="b", pod="b"}', values: '3x70'}
  - {series: 'up{job="keelson", instance="c", pod="c"}', values: '0x70'}
  - {series: 'up{job="keelson", instance="d", pod="d"}', values: '0x70'}
  - {series: 'up{job="keelson", instance="e", pod="e"}', values: '0x70'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 5m
    exp_samples: []
- name: without --peers, one cluster has lost one of three members, and another has lost two
  interval: 1m
  input_series:
  - {series: 'up{job="keelson", instance="a", pod="a"}', values: '1x70'}
  - {series: 'up{job="keelson", instance="b", pod="b"}', values: '1x70'}
  - {series: 'up{job="keelson", instance="c", pod="c"}', values: '0x70'}
  - {series: 'up{job="etcd", instance="a", pod="a"}', values: '1x70'}
  - {series: 'up{job="etcd", instance="b", pod="b"}', values: '0x70'}
  - {series: 'up{job="etcd", instance="c", pod="c"}', values: '0x70'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 5m
    exp_samples:
    - {labels: '{alertname="etcdInsufficientMembers"}', value: 1}
- name: two pairs have lost a member each; one survivor goes on alone, and the other must wait
  interval: 1m
  input_series:
  - {series: 'up{job="keelson-alone", instance="a", pod="a"}', values: '1x20'}
  - {series: 'up{job="keelson-alone", instance="b", pod="b"}', values: '0x20'}
  - {series: 'keelson_cluster_voters{job="keelson-alone", instance="a", pod="a"}', values: '2x20'}
  - {series: 'keelson_condition{job="keelson-alone", instance="a", pod="a", name="one_disk"}', values: '1x20'}
  - {series: 'up{job="keelson-waits", instance="a", pod="a"}', values: '1x20'}
  - {series: 'up{job="keelson-waits", instance="b", pod="b"}', values: '0x20'}
  - {series: 'keelson_cluster_voters{job="keelson-waits", instance="a", pod="a"}', values: '2x20'}
  - {series: 'keelson_condition{job="keelson-waits", instance="a", pod="a", name="one_disk"}', values: '0x20'}
  - {series: 'keelson_condition{job="keelson-waits", instance="a", pod="a", name="awaits_partner"}', values: '1x20'}
  promql_expr_test:
  - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname!="etcdMembersDown"})
    eval_time: 15m
    exp_samples:
    - {labels: '{alertname="KeelsonConditionWarning", job="keelson-alone"}', value: 1}
    - {labels: '{alertname="KeelsonCondition", job="keelson-waits"}', value: 1}
    - {labels: '{alertname="etcdInsufficientMembers", job="keelson-waits"}', value: 1}
- name: a witness that fails is a warning, and an unused one has no alert
  interval: 1m
  input_series:
  - {series: 'keelson_condition{job="keelson", instance="a", pod="a", name="witness_failing"}', values: '1x20'}
  - {series: 'keelson_condition{job="keelson", instance="a", pod="a", name="no_failover"}', values: '1x20'}
  - {series: 'keelson_condition{job="etcd", instance="a", pod="a", name="witness_unused"}', values: '1x20'}
  promql_expr_test:
  - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
    eval_time: 15m
    exp_samples:
    - {labels: '{alertname="KeelsonConditionWarning", name="witness_failing"}', value: 1}
    - {labels: '{alertname="KeelsonConditionWarning", name="no_failover"}', value: 1}
