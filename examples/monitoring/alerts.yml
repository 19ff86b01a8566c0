# Alert rules for Prometheus. NoKVServerDown expects the scrape job to be called "nokv".
groups:
  - name: nokv
    rules:
      - alert: NoKVServerDown
        expr: up{job="nokv"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Run nokv status."
      - alert: NoKVStoreDown
        expr: max(nokv_stores_down and on (instance) nokv_lease_holder == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A store sends no heartbeats. Run nokv stores."
      - alert: NoKVNoLeaseHolder
        expr: max(nokv_lease_holder) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No coordinator holds the lease. Run nokv lease."
      - alert: NoKVRegionWithoutLeader
        expr: nokv_store_leaderless > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has regions without a leader. Run nokv status."
      - alert: NoKVEngineReadOnly
        expr: nokv_engine_write_read_only == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes. Read its log."
      - alert: NoKVDiskFilling
        expr: nokv_disk_free_bytes / nokv_disk_size_bytes < 0.1 or predict_linear(nokv_disk_free_bytes[1h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is 90% full, or will be full in four hours."
      - alert: NoKVCertificateExpiring
        expr: nokv_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 14 days."
      # A client shows its renewed certificate only to the servers that it connects to, so the latest one counts.
      - alert: NoKVClientCertificateExpiring
        expr: max by (client, host) (nokv_tls_client_certificate_expiry_timestamp_seconds) - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the client {{ $labels.client }} at {{ $labels.host }} expires within 30 days."
      - alert: NoKVCertificateNotYetValid
        expr: nokv_tls_certificate_start_timestamp_seconds > time()
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} is not valid yet. Check the clock of its issuer."
      - alert: NoKVCertificateNotReloaded
        expr: nokv_tls_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its new certificate. Read its log."
      - alert: NoKVConnectionsNearLimit
        expr: (nokv_redis_connections_active or nokv_connections) / nokv_connections_limit > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is close to --max-connections."
      - alert: NoKVSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(nokv_fsync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs on {{ $labels.instance }} take more than 250 ms."
      - alert: NoKVDiskSlowerThanPeers
        expr: max by (store) (nokv_disks_slow) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of store {{ $labels.store }} is far slower than the others. Run nokv status."
      - alert: NoKVFrequentElections
        expr: increase(nokv_raft_leader_changes_total[15m]) > 4 * nokv_raft_groups
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Leaders change often on {{ $labels.instance }}."
      - alert: NoKVGatewayCutOff
        expr: nokv_redis_cut_off == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The Redis gateway {{ $labels.instance }} cannot reach its cluster. Run nokv status."
      - alert: NoKVEtcdAlarm
        expr: etcd_debugging_server_alarms == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes because of the alarm {{ $labels.alarm_type }}."
      - alert: NoKVEtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader. Run etcdctl endpoint status --cluster."
      - alert: NoKVEtcdNearQuota
        expr: etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80% of --quota-backend-bytes."
      # nokv backup metrics writes this metric. The limit suits one backup a day.
      # It looks back a week, because the metric disappears while the repository is not mounted.
      - alert: NoKVBackupStale
        expr: time() - max by (source) (max_over_time(nokv_backup_newest_timestamp_seconds[7d])) > 36 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of {{ $labels.source }} is more than 36 hours old. Run nokv backup list."
      # nokv backup follow serves this metric on its --metrics-addr. The lag also grows while it makes its first base.
      - alert: NoKVBackupLagging
        expr: nokv_backup_lag_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The backup follower {{ $labels.instance }} is more than a minute behind. Its log has the cause."
      - alert: NoKVBackupFollowerGone
        expr: count by (job) (max_over_time(nokv_backup_lag_seconds[1d])) unless count by (job) (nokv_backup_lag_seconds)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "No backup follower of the job {{ $labels.job }} is running."
      # nokv backup metrics writes this one. An idle follower stores a heartbeat every 12 minutes.
      - alert: NoKVBackupFollowerSilent
        expr: time() - max by (source) (max_over_time(nokv_backup_followed_timestamp_seconds[7d])) > 20 * 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No changes of {{ $labels.source }} have been backed up for 20 minutes. Check nokv backup follow."
