# Alerts for the conditions that need a person. Scrape every host, with one job for each cluster.
groups:
  - name: overlay-dp
    rules:
      - alert: OverlayDpNoQuorum
        expr: max by (job) (overlay_dp_cluster_quorum) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The managers have no quorum, so nothing can be changed. See 'overlay-dp cluster status'.
      # A cluster with fewer than three managers never has one to spare.
      - alert: OverlayDpNoManagerToSpare
        expr: max by (job) (overlay_dp_cluster_managers_may_fail) == 0 and max by (job) (overlay_dp_cluster_managers) >= 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The next manager to fail ends the quorum. See 'overlay-dp cluster status'.
      # The agent of a drained node may be off on purpose, so OverlayDpHostDown is the critical one.
      - alert: OverlayDpAgentDown
        expr: up == 0 and on (job) last_over_time(overlay_dp_build_info[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent on {{ $labels.instance }} doesn't answer. See 'overlay-dp swarm status', or its log.
      - alert: OverlayDpHostDown
        expr: max by (job) (overlay_dp_findings{code=~"host-down|agent-silent|node-without-agent"} and on (job, instance) overlay_dp_manager == 1) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A host or its agent is down. See 'overlay-dp host ls'.
      - alert: OverlayDpPathDown
        expr: overlay_dp_findings{code=~"no-next-hop|data-path-silent|encryption-fails|packet-loss"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Packets between {{ $labels.instance }} and another host are lost ({{ $labels.code }}). See 'overlay-dp host ls' there.
      - alert: OverlayDpVerifyFails
        expr: overlay_dp_findings{level="fault", code!~"no-next-hop|data-path-silent|encryption-fails|packet-loss|node-without-agent"} > 0
        for: 7m
        labels: {severity: warning}
        annotations:
          summary: The host {{ $labels.instance }} has the fault {{ $labels.code }}. Run 'overlay-dp verify' there.
      - alert: OverlayDpWarning
        expr: overlay_dp_findings{level="warning", code!~"host-down|agent-silent"} > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: The host {{ $labels.instance }} has the warning {{ $labels.code }}. Run 'overlay-dp doctor' there.
      - alert: OverlayDpServiceDown
        expr: max by (job, service) (overlay_dp_service_tasks{state="ready"}) == 0 unless max by (job, service) (overlay_dp_service_wanted_tasks) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The service {{ $labels.service }} has no ready task. See 'docker service ps --no-trunc', or 'overlay-dp service ps'.
      - alert: OverlayDpServiceFails
        expr: >-
          sum by (job, service) (rate(overlay_dp_service_connections_total{outcome=~"refused|unanswered"}[5m]))
          / sum by (job, service) (rate(overlay_dp_service_connections_total{outcome!~"closed|denied"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Connections to the service {{ $labels.service }} fail. See 'overlay-dp service ps'.
      - alert: OverlayDpTableNearlyFull
        expr: overlay_dp_conntrack_connections / overlay_dp_conntrack_capacity > 0.9
        for: 5m
        labels: {severity: warning, table: connections}
        annotations: &table
          summary: A table on {{ $labels.instance }} is full, or nearly so. See 'overlay-dp status'.
      - alert: OverlayDpTableNearlyFull
        expr: sum without (network) (overlay_dp_network_endpoints) / overlay_dp_endpoints_capacity > 0.9
        for: 5m
        labels: {severity: warning, table: endpoints}
        annotations: *table
      - alert: OverlayDpTableNearlyFull
        expr: overlay_dp_map_backlog > 0
        for: 5m
        labels: {severity: critical, table: other}
        annotations: *table
      # A manager makes a backup every twelve hours.
      - alert: OverlayDpBackupOld
        expr: overlay_dp_manager == 1 unless overlay_dp_cluster_backup_age_seconds < 25 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The manager {{ $labels.instance }} has no recent backup. See its log.
      # A host renews its certificate 60 days before the end.
      - alert: OverlayDpCertificateExpiring
        expr: overlay_dp_certificate_end_timestamp_seconds - time() < 30 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The host {{ $labels.instance }} can't renew its certificate. See its log.
