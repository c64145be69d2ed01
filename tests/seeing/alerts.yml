# For `promtool test rules`.
rule_files: [../../overlay-dp/dist/prometheus/overlay-dp.rules.yml]
tests:
  - name: a healthy manager
    interval: 1m
    input_series:
      - {series: 'overlay_dp_cluster_quorum{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_cluster_managers{job="a", instance="host1"}', values: 3x30}
      - {series: 'overlay_dp_cluster_managers_may_fail{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_vtep_up{job="a", instance="host1", peer="host9"}', values: 1x30}
      - {series: 'overlay_dp_verify_differences{job="a", instance="host1"}', values: 0x30}
      - {series: 'overlay_dp_conntrack_connections{job="a", instance="host1"}', values: 89x30}
      - {series: 'overlay_dp_conntrack_capacity{job="a", instance="host1"}', values: 100x30}
      - {series: 'overlay_dp_network_endpoints{job="a", instance="host1", network="net"}', values: 89x30}
      - {series: 'overlay_dp_endpoints_capacity{job="a", instance="host1"}', values: 100x30}
      - {series: 'overlay_dp_map_backlog{job="a", instance="host1"}', values: 0x30}
      - {series: 'overlay_dp_manager{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_cluster_backup_age_seconds{job="a", instance="host1"}', values: 43000x30}
      - {series: 'overlay_dp_certificate_end_timestamp_seconds{job="a", instance="host1"}', values: 5184000x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  - name: every fault, which must last
    interval: 1m
    input_series:
      - {series: 'overlay_dp_cluster_quorum{job="a", instance="host1"}', values: 0x30}
      - {series: 'overlay_dp_cluster_managers{job="a", instance="host1"}', values: 3x30}
      - {series: 'overlay_dp_cluster_managers_may_fail{job="a", instance="host1"}', values: 0x30}
      - {series: 'overlay_dp_vtep_up{job="a", instance="host1", peer="host9"}', values: 0x30}
      - {series: 'overlay_dp_verify_differences{job="a", instance="host1"}', values: 2x30}
      - {series: 'overlay_dp_conntrack_connections{job="a", instance="host1"}', values: 91x30}
      - {series: 'overlay_dp_conntrack_capacity{job="a", instance="host1"}', values: 100x30}
      - {series: 'overlay_dp_network_endpoints{job="a", instance="host1", network="net"}', values: 91x30}
      - {series: 'overlay_dp_endpoints_capacity{job="a", instance="host1"}', values: 100x30}
      - {series: 'overlay_dp_map_backlog{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_manager{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_cluster_backup_age_seconds{job="a", instance="host1"}', values: 91000x30}
      - {series: 'overlay_dp_certificate_end_timestamp_seconds{job="a", instance="host1"}', values: 864000x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="OverlayDpNoQuorum"}', value: 1}
          - {labels: '{alertname="OverlayDpNoManagerToSpare"}', value: 1}
          - {labels: '{alertname="OverlayDpPathDown"}', value: 1}
          - {labels: '{alertname="OverlayDpVerifyFails"}', value: 1}
          - {labels: '{alertname="OverlayDpTableNearlyFull"}', value: 3}
          - {labels: '{alertname="OverlayDpBackupOld"}', value: 1}
          - {labels: '{alertname="OverlayDpCertificateExpiring"}', value: 1}
  - name: the only manager has no backup at all, and its worker needs none
    interval: 1m
    input_series:
      - {series: 'overlay_dp_manager{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_cluster_managers{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_cluster_managers_may_fail{job="a", instance="host1"}', values: 0x30}
      - {series: 'overlay_dp_manager{job="a", instance="host2"}', values: 0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="OverlayDpBackupOld"}', value: 1}
