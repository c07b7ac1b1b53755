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
      - alert: DecklogHasNoLeader
        expr: etcd_server_has_leader == 0 unless on (job, instance) decklog_standby == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no leader, so it serves no writes. Check the other members."
      - alert: DecklogMemberIsLost
        # Links from and to a standby do not affect the quorum. DecklogMemberIsDown and DecklogStandbyIsBehind cover them.
        expr: >-
          etcd_network_active_peers == 0 unless on (job, instance) decklog_standby == 1
          unless on (job, Remote) label_replace(
          last_over_time(etcd_server_id[1d]) and on (job, instance) last_over_time(decklog_standby[1d]) == 1,
          "Remote", "$1", "server_id", "(.+)")
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no connection to member {{ $labels.Remote }}."
      - alert: DecklogLeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3 unless on (job, instance) decklog_standby == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen more than 3 leaders in 15 minutes. Check disks and network."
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
          summary: "The alarm {{ $labels.alarm_type }} is active, and writes are refused."
      - alert: DecklogMembersDiffer
        expr: >-
          decklog_corruption_checks_total{result="different"} > 0
          unless on (job, instance) decklog_standby_diverged == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found a member with other data. Compare them, and replace it."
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
          summary: "The data of the standby {{ $labels.instance }} differs from the voters'. Do not fail over to it."
          description: "It refuses reads and writes no backup. See 'If its data diverges' in docs/standby.md."
      - alert: DecklogSplitBrain
        expr: decklog_split_brain == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reports a split brain: two clusters with different data are in one place."
          description: "Its log line 'split brain' has the members, revision, keys and last write of both. Stop one side."
      - alert: DecklogDiskIsSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 1 % of the log's flushes on {{ $labels.instance }} take over 10 ms."
      - alert: DecklogQuotaIsNear
        # Without a quota, its metric is -1.
        expr: etcd_mvcc_db_total_size_in_use_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota. Run decklog du."
      - alert: DecklogPrefixIsFull
        expr: increase(decklog_prefix_quota_refusals_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses writes to a prefix that has reached its quota. Run decklog du."
      - alert: DecklogDiskIsFull
        expr: decklog_disk_full == 1 unless on (job, instance) decklog_standby == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, and writes are refused."
      - alert: DecklogMemberIsSick
        expr: decklog_refuses_clients == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is behind the leader or has a full disk, so it looks dead to clients."
          description: "Its /readyz names the cause. Restart no other member until it serves again."
      - alert: DecklogMemberIsUnfitToLead
        expr: decklog_unfit_to_lead == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The disk of the {{ $labels.disk }} on {{ $labels.instance }} is {{ $labels.cause }}."
      - alert: DecklogBackupIsBehind
        # A member that cannot reach the target does not learn that another one has saved its writes.
        expr: >-
          max by (job) (decklog_backup_unsaved_seconds) > 60
          unless time() - max by (job) (decklog_backup_last_save_timestamp_seconds) < 120
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The backup lacks the writes of the last {{ $value | humanizeDuration }}."
      - alert: DecklogBackupFails
        # A base that fails is tried again within seconds. The log can still be saved meanwhile, so nothing is behind.
        expr: increase(decklog_backup_failures_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps failing to write or read the backup. Its log says why."
      - alert: DecklogBackupFailsHourly
        # Pruning is tried only once an hour.
        expr: increase(decklog_backup_failures_total[90m]) > 0
        for: 4h
        labels: { severity: warning }
        annotations:
          summary: "The backup fails on {{ $labels.instance }} every hour. If it is not pruned, its target fills up."
      - alert: DecklogBackupHasGap
        expr: increase(decklog_backup_gaps_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Some moments of the last hour cannot be restored. The log of {{ $labels.instance }} says why."
      - alert: DecklogCertificateExpires
        expr: decklog_certificate_not_after_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} of {{ $labels.instance }}, or a CA in its chain, has less than 14 days left."
      - alert: DecklogClientsWaitForMemory
        expr: rate(decklog_memory_wait_seconds_sum[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Calls wait for the pool {{ $labels.pool }} on {{ $labels.instance }}. Its log names the client."
      - alert: DecklogCallsAreRefused
        expr: rate(decklog_memory_refusals_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses calls, because the pool {{ $labels.pool }} is full."
      - alert: DecklogLogLinesAreLost
        expr: increase(decklog_log_lines_dropped_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops log lines, because an output is too slow or has failed."
      - alert: DecklogAuditLogFails
        expr: decklog_audit_log_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log, and will lose lines. Its log says why."
