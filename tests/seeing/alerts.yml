# For `promtool test rules`.
rule_files: [../../overlay-dp/dist/prometheus/overlay-dp.rules.yml]
tests:
  - name: a healthy manager
    interval: 1m
    input_series:
      - {series: 'overlay_dp_cluster_quorum{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_cluster_managers{job="a", instance="host1"}', values: 3x30}
      - {series: 'overlay_dp_cluster_managers_may_fail{job="a", instance="host1"}', values: 1x30}
      - {series: 'up{job="a", instance="host1"}', values: 1x40}
      - {series: 'overlay_dp_build_info{job="a", instance="host1"}', values: 1x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="host-down", level="warning"}', values: 0x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="packet-loss", level="fault"}', values: 0x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="map-entry", level="fault"}', values: 0x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="stale-address", level="warning"}', values: 0x40}
      - {series: 'overlay_dp_service_tasks{job="a", instance="host1", service="web", state="ready"}', values: 1x40}
      - {series: 'overlay_dp_service_connections_total{job="a", instance="host1", service="web", outcome="accepted"}', values: 0+100x40}
      - {series: 'overlay_dp_service_connections_total{job="a", instance="host1", service="web", outcome="refused"}', values: 0+1x40}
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
      - {series: 'up{job="a", instance="host1"}', values: 0x40}
      - {series: 'overlay_dp_build_info{job="a", instance="host1"}', values: 1x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="host-down", level="warning"}', values: 1x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="packet-loss", level="fault"}', values: 1x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="map-entry", level="fault"}', values: 1x40}
      - {series: 'overlay_dp_findings{job="a", instance="host1", code="stale-address", level="warning"}', values: 1x40}
      - {series: 'overlay_dp_service_tasks{job="a", instance="host1", service="web", state="ready"}', values: 0x40}
      - {series: 'overlay_dp_service_connections_total{job="a", instance="host1", service="web", outcome="accepted"}', values: 0+100x40}
      - {series: 'overlay_dp_service_connections_total{job="a", instance="host1", service="web", outcome="refused"}', values: 0+10x40}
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
          - {labels: '{alertname="OverlayDpAgentDown"}', value: 1}
          - {labels: '{alertname="OverlayDpHostDown"}', value: 1}
          - {labels: '{alertname="OverlayDpPathDown"}', value: 1}
          - {labels: '{alertname="OverlayDpServiceDown"}', value: 1}
          - {labels: '{alertname="OverlayDpServiceFails"}', value: 1}
          - {labels: '{alertname="OverlayDpVerifyFails"}', value: 1}
          - {labels: '{alertname="OverlayDpTableNearlyFull"}', value: 3}
          - {labels: '{alertname="OverlayDpBackupOld"}', value: 1}
          - {labels: '{alertname="OverlayDpCertificateExpiring"}', value: 1}
      - expr: count by (code) (ALERTS{alertname="OverlayDpWarning", alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{code="stale-address"}', value: 1}
  - name: a service is scaled to zero, a drained node is off, and another job's target is down
    interval: 1m
    input_series:
      - {series: 'overlay_dp_service_tasks{job="a", instance="host1", service="web", state="ready"}', values: 0x30}
      - {series: 'overlay_dp_service_wanted_tasks{job="a", instance="host1", service="web"}', values: 0x30}
      - {series: 'overlay_dp_build_info{job="a", instance="host1"}', values: 1x30}
      - {series: 'overlay_dp_vtep_up{job="a", instance="host1", peer="host2"}', values: 0x30}
      - {series: 'up{job="a", instance="host2"}', values: 0x30}
      - {series: 'up{job="b", instance="host3"}', values: 0x30}
    promql_expr_test:
      - expr: count by (alertname, severity, instance) (ALERTS)
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="OverlayDpAgentDown", severity="warning", instance="host2"}', value: 1}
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
