# Alert rules for Prometheus: name this file in `rule_files`. docs/troubleshooting.md and disasters.md have remedies.
# Each cluster needs its own `job`. The rules with etcd's metrics also cover members that still run etcd.
groups:
  - name: decklog
    rules:
      - alert: DecklogMemberIsDown
        expr: up == 0 and on (job, instance) last_over_time(decklog_build_info[1d])
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot reach {{ $labels.instance }}."
      - alert: DecklogClusterIsDown
        # These are etcd's metrics, so a rollback to etcd raises no alert. A member that is still starting has no ID.
        expr: >-
          count by (job) (last_over_time(etcd_server_is_learner[1d]) == 0)
          unless on (job) (etcd_server_is_learner == 0 and on (job, instance) etcd_server_id)
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "No voter of {{ $labels.job }} is running, or Prometheus can reach none."
          description: "If you have removed this cluster, the alert ends after a day."
      - alert: DecklogHasNoLeader
        expr: etcd_server_has_leader == 0 unless on (job, instance) decklog_standby == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no leader and cannot serve writes. Check the other members."
      - alert: DecklogMemberIsLost
        # Links from and to a standby do not affect the quorum. DecklogMemberIsDown and DecklogStandbyIsBehind cover them.
        # A member has no etcd_network_active_peers for a peer that has been down since the member started.
        expr: >-
          (max without (Local) (etcd_network_active_peers == 0) or max without (To)
          (label_replace(rate(etcd_network_peer_sent_failures_total[2m]) > 0, "Remote", "$1", "To", "(.+)")))
          unless on (job, instance) decklog_standby == 1
          unless on (job, Remote) label_replace(
          last_over_time(etcd_server_id[1d]) and on (job, instance) last_over_time(decklog_standby[1d]) == 1,
          "Remote", "$1", "server_id", "(.+)")
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no connection to member {{ $labels.Remote }}."
      - alert: DecklogLeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3 unless on (job, instance) decklog_standby == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen more than 3 leader changes in 15 minutes. Check disks and network."
      - alert: DecklogProposalsFail
        expr: rate(etcd_server_proposals_failed_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Writes keep failing on {{ $labels.instance }}."
      - alert: DecklogAlarmIsActive
        # A standby that is cut off does not learn that an alarm has ended.
        expr: >-
          max by (job, alarm_type)
          (etcd_debugging_server_alarms unless on (job, instance) decklog_standby_lag_seconds > 30) == 1
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.alarm_type }} alarm is active, and writes are rejected."
      - alert: DecklogMembersDiffer
        expr: >-
          decklog_corruption_checks_total{result="different"} > 0
          unless on (job, instance) decklog_standby_diverged == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} found a member with inconsistent data. See 'Compare the data' in docs/cluster.md."
      - alert: DecklogStandbyIsBehind
        expr: decklog_standby_lag_seconds > 30
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The standby {{ $labels.instance }} lags by {{ $value | humanizeDuration }}. Check its disk and network."
      - alert: DecklogStandbyHasDiverged
        expr: decklog_standby_diverged == 1
        labels: { severity: critical }
        annotations:
          summary: "The standby {{ $labels.instance }} has diverged from the voters. Do not fail over to it."
          description: "It rejects reads and has stopped its backup. See 'If its data diverges' in docs/standby.md."
      - alert: DecklogSplitBrain
        expr: decklog_split_brain == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reports a split brain: two clusters with different data share a member address."
          description: "Its 'split brain' log line shows each side's members, revision, keys and last write. Stop one side: see docs/split-brain.md."
      - alert: DecklogDiskIsSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 1% of WAL fsyncs on {{ $labels.instance }} take over 10 ms."
      - alert: DecklogQuotaIsNear
        # Without a quota, its metric is -1.
        expr: etcd_mvcc_db_total_size_in_use_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its quota. Run decklog du."
      - alert: DecklogPrefixIsFull
        expr: increase(decklog_prefix_quota_refusals_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes to a prefix that has reached its quota. Run decklog du."
      - alert: DecklogDiskIsFull
        expr: decklog_disk_full == 1 unless on (job, instance) decklog_standby == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk on {{ $labels.instance }} is full, and writes are rejected."
      - alert: DecklogMemberIsSick
        expr: decklog_refuses_clients == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is behind the leader or has a full disk, so it is not serving clients."
          description: "Check its /readyz for the cause. Do not restart other members until it recovers."
      - alert: DecklogMemberIsUnfitToLead
        expr: decklog_unfit_to_lead == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.disk }} disk on {{ $labels.instance }} is {{ $labels.cause }}."
      - alert: DecklogBackupIsBehind
        # A member that cannot reach the target does not learn that another one has saved its writes.
        expr: >-
          max by (job) (decklog_backup_unsaved_seconds) > 60
          unless time() - max by (job)
          (decklog_backup_last_save_timestamp_seconds unless on (job, instance) decklog_backup_follower_writing) < 120
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Writes from the last {{ $value | humanizeDuration }} are not backed up."
      - alert: DecklogBackupFails
        # A base that fails is tried again within seconds. The log can still be saved meanwhile, so nothing is behind.
        expr: increase(decklog_backup_failures_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps failing to write or read the backup. Check its logs."
      - alert: DecklogBackupFailsHourly
        # Pruning is tried only once an hour.
        expr: increase(decklog_backup_failures_total[90m]) > 0
        for: 4h
        labels: { severity: warning }
        annotations:
          summary: "The backup fails on {{ $labels.instance }} every hour. Without pruning, the backup target will fill up."
      - alert: DecklogBackupHasGap
        # A backup follower usually finds a gap at startup, before its first scrape, so Prometheus sees no increase.
        expr: >-
          increase(decklog_backup_gaps_total[1h]) > 0
          or (decklog_backup_gaps_total > 0 and on (job, instance) decklog_backup_follower_writing
          and on (job, instance) time() - process_start_time_seconds < 3600)
        labels: { severity: warning }
        annotations:
          summary: "Some restore points from the last hour are missing. Check the logs on {{ $labels.instance }}."
      - alert: DecklogBackupIsStale
        # Only `decklog backup follow` exports the second metric. The ranges include followers that are down or keep crashing.
        # Without abs(), one follower with a fast clock would silence the alert.
        expr: >-
          min by (job) (abs(time() - last_over_time(decklog_backup_last_save_timestamp_seconds[1d]))
          and on (job, instance) last_over_time(decklog_backup_follower_writing[1d])) > 120
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No backup follower in {{ $labels.job }} has a recent restore point. Check their logs and clocks."
      - alert: DecklogBackupFollowerIsDown
        # Only the job's name identifies a follower that has never started, or has been down for over a day.
        expr: >-
          (last_over_time(decklog_backup_follower_writing[1d]) unless on (job, instance) decklog_backup_follower_writing)
          or on (job, instance) up{job=~"decklog-backup(-[^/]+)?"} == 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot reach the backup follower {{ $labels.instance }}. Check its logs."
          description: "If you have removed this follower and its scrape target, the alert ends after a day."
      - alert: DecklogFullBackupIsOld
        # Failed downloads are retried too rarely for the alerts on failures. A follower that has only waited reports 0.
        expr: time() - max by (job) (decklog_backup_last_full_timestamp_seconds > 0) > 2 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The latest full backup in {{ $labels.job }} is {{ $value | humanizeDuration }} old. Check the logs of its followers."
      - alert: DecklogBackupHasMismatch
        # A restart or the next full backup resets the gauge, but the restore points stay in doubt.
        expr: max_over_time(decklog_backup_mismatch[1d]) == 1
        labels: { severity: critical }
        annotations:
          summary: "Within the last day, a full backup by {{ $labels.instance }} differed from the change log."
          description: "Restore points between it and the previous full backup may be wrong. Run decklog backup verify, and compare the hashes of etcd's members."
      - alert: DecklogCertificateExpires
        expr: decklog_certificate_not_after_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} of {{ $labels.instance }}, or a CA in its chain, expires within 14 days."
      - alert: DecklogClientsWaitForMemory
        expr: rate(decklog_memory_wait_seconds_sum[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Requests are waiting for the {{ $labels.pool }} memory pool on {{ $labels.instance }}. Its logs identify the client."
      - alert: DecklogCallsAreRefused
        expr: rate(decklog_memory_refusals_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests because the {{ $labels.pool }} memory pool is full."
      - alert: DecklogLogLinesAreLost
        expr: increase(decklog_log_lines_dropped_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines because an output is too slow or has failed."
      - alert: DecklogAuditLogFails
        expr: decklog_audit_log_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log and will lose records. Check its logs."
