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
      - alert: OverlayDpPathDown
        expr: overlay_dp_vtep_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Containers on {{ $labels.instance }} don't reach {{ $labels.peer }}. See 'overlay-dp host ls'.
      # The check is repeated every five minutes, so this takes two that fail.
      - alert: OverlayDpVerifyFails
        expr: overlay_dp_verify_differences > 0
        for: 7m
        labels: {severity: warning}
        annotations:
          summary: Run 'overlay-dp verify' on {{ $labels.instance }}.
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
