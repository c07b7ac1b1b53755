# For `promtool test rules`: each alert fires on the faulty member, and none on the healthy one.
rule_files: [../../../deploy/alerts.yaml]
tests:
  - name: a faulty member
    interval: 1m
    input_series:
      - { series: 'up{instance="a"}', values: 1 0x20 }
      - { series: 'decklog_build_info{instance="a"}', values: 1 stale }
      - { series: etcd_server_has_leader, values: 0x20 }
      - { series: etcd_network_active_peers, values: 0x20 }
      - { series: etcd_server_leader_changes_seen_total, values: 0+1x20 }
      - { series: etcd_server_proposals_failed_total, values: 0+1x20 }
      - { series: etcd_debugging_server_alarms, values: 1x20 }
      - { series: 'decklog_corruption_checks_total{result="different"}', values: 1x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{le="0.008"}', values: 0+90x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{le="0.016"}', values: 0+100x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}', values: 0+100x20 }
      - { series: etcd_mvcc_db_total_size_in_use_in_bytes, values: 81x20 }
      - { series: etcd_server_quota_backend_bytes, values: 100x20 }
      - { series: decklog_split_brain, values: 1x20 }
      - { series: decklog_prefix_quota_refusals_total, values: 0+1x20 }
      - { series: decklog_disk_full, values: 1x20 }
      - { series: decklog_unfit_to_lead, values: 1x20 }
      - { series: decklog_refuses_clients, values: 1x20 }
      - { series: decklog_backup_unsaved_seconds, values: 61x20 }
      - { series: decklog_backup_last_save_timestamp_seconds, values: 300x20 }
      - { series: decklog_backup_failures_total, values: 0+12x20 }
      - { series: decklog_audit_log_failing, values: 1x20 }
      - { series: decklog_backup_gaps_total, values: 0 1x20 }
      - { series: decklog_certificate_not_after_timestamp_seconds, values: 1200000x20 }
      - { series: decklog_memory_wait_seconds_sum, values: 0+90x20 }
      - { series: decklog_memory_refusals_total, values: 0+1x20 }
      - { series: decklog_log_lines_dropped_total, values: 0+1x20 }
    promql_expr_test:
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 20m
        exp_samples: [{ value: 22 }]
  - name: a healthy member, one without a quota, and another program that is down
    interval: 1m
    input_series:
      - { series: 'up{instance="a"}', values: 1x20 }
      - { series: 'up{instance="other"}', values: 0x20 }
      - { series: 'decklog_build_info{instance="a"}', values: 1x20 }
      - { series: etcd_server_has_leader, values: 1x19 0 }
      - { series: etcd_network_active_peers, values: 1x20 }
      - { series: etcd_server_leader_changes_seen_total, values: 1x10 2x10 }
      - { series: etcd_server_proposals_failed_total, values: 0x17 3x2 }
      - { series: 'decklog_corruption_checks_total{result="equal"}', values: 0+1x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{le="0.008"}', values: 0+995x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{le="0.016"}', values: 0+1000x20 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}', values: 0+1000x20 }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{instance="a"}', values: 79x20 }
      - { series: 'etcd_server_quota_backend_bytes{instance="a"}', values: 100x20 }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{instance="b"}', values: 79x20 }
      - { series: 'etcd_server_quota_backend_bytes{instance="b"}', values: -1x20 }
      - { series: decklog_split_brain, values: 0x20 }
      - { series: decklog_prefix_quota_refusals_total, values: 7x20 }
      - { series: decklog_disk_full, values: 0x20 }
      - { series: decklog_unfit_to_lead, values: 0x20 }
      - { series: decklog_refuses_clients, values: 0x19 1 }
      - { series: decklog_backup_unsaved_seconds, values: 3x20 }
      - { series: decklog_backup_failures_total, values: 0x9 30x10 }
      - { series: decklog_audit_log_failing, values: 0x20 }
      - { series: decklog_backup_gaps_total, values: 1x20 }
      - { series: decklog_certificate_not_after_timestamp_seconds, values: 1300000x20 }
      - { series: decklog_memory_wait_seconds_sum, values: 0+30x20 }
      - { series: decklog_memory_refusals_total, values: 5x20 }
      - { series: decklog_log_lines_dropped_total, values: 5x20 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples: []
  - name: a member cannot reach the backup, and in one cluster another member saves for it
    interval: 1m
    input_series:
      - { series: 'decklog_backup_unsaved_seconds{job="saved", instance="a"}', values: 0+60x20 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="saved", instance="a"}', values: 0x20 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="saved", instance="b"}', values: 0+60x20 }
      - { series: 'decklog_backup_unsaved_seconds{job="older release", instance="c"}', values: 0+60x20 }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="DecklogBackupIsBehind", job="older release"}', value: 1 }]
  - name: pruning fails every hour on one member, and once on another
    interval: 1m
    input_series:
      - { series: 'decklog_backup_failures_total{instance="a"}', values: 0x59 1x59 2x59 3x59 4x59 5x59 }
      - { series: 'decklog_backup_failures_total{instance="b"}', values: 0x59 1x299 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5h30m
        exp_samples: [{ labels: '{alertname="DecklogBackupFailsHourly", instance="a"}', value: 1 }]
  - name: a standby that is cut off and full raises no critical alert
    interval: 1m
    input_series:
      - { series: 'decklog_standby{instance="d"}', values: 1x20 }
      - { series: 'etcd_server_id{instance="d", server_id="dd"}', values: 1x20 }
      - { series: 'decklog_standby_lag_seconds{instance="d"}', values: 0+60x20 }
      - { series: 'etcd_server_has_leader{instance="d"}', values: 0x20 }
      - { series: 'decklog_disk_full{instance="d"}', values: 1x20 }
      - { series: 'etcd_debugging_server_alarms{instance="d"}', values: 1x20 }
      - { series: 'etcd_network_active_peers{instance="d", Remote="aa"}', values: 0x20 }
      - { series: 'etcd_network_active_peers{instance="a", Remote="dd"}', values: 0x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DecklogStandbyIsBehind", instance="d"}', value: 1 }
  - name: a dead standby raises one alert, and hides no lost voter
    interval: 1m
    input_series:
      - { series: 'up{instance="d"}', values: 1 0x20 }
      - { series: 'decklog_build_info{instance="d"}', values: 1 stale }
      - { series: 'decklog_standby{instance="d"}', values: 1 stale }
      - { series: 'etcd_server_id{instance="d", server_id="dd"}', values: 1 stale }
      - { series: 'etcd_network_active_peers{instance="a", Remote="dd"}', values: 0x20 }
      - { series: 'etcd_network_active_peers{instance="b", Remote="cc"}', values: 0x20 }
      - { series: 'etcd_server_has_leader{instance="c"}', values: 0x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DecklogMemberIsDown", instance="d"}', value: 1 }
          - { labels: '{alertname="DecklogMemberIsLost", instance="b"}', value: 1 }
          - { labels: '{alertname="DecklogHasNoLeader", instance="c"}', value: 1 }
  - name: a cluster without a running voter raises one critical alert
    interval: 1m
    input_series:
      - { series: 'etcd_server_is_learner{job="down", instance="a"}', values: 0x5 stale }
      - { series: 'etcd_server_is_learner{job="down", instance="b"}', values: 0x5 stale }
      - { series: 'etcd_server_is_learner{job="down", instance="standby"}', values: 1x20 }
      - { series: 'etcd_server_id{job="down", instance="standby"}', values: 1x20 }
      - { series: 'etcd_server_is_learner{job="waiting", instance="a"}', values: 0x20 }
      - { series: 'etcd_server_id{job="waiting", instance="a"}', values: 1x5 stale }
      - { series: 'etcd_server_is_learner{job="one voter runs", instance="a"}', values: 0x5 stale }
      - { series: 'etcd_server_is_learner{job="one voter runs", instance="b"}', values: 0x20 }
      - { series: 'etcd_server_id{job="one voter runs", instance="b"}', values: 1x20 }
      - { series: 'etcd_server_is_learner{job="restarting", instance="a"}', values: 0x18 stale }
      - { series: 'etcd_server_id{job="restarting", instance="a"}', values: 1x18 stale }
    promql_expr_test:
      - expr: count by (alertname, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DecklogClusterIsDown", job="down", severity="critical"}', value: 1 }
          - { labels: '{alertname="DecklogClusterIsDown", job="waiting", severity="critical"}', value: 1 }
  - name: a peer that has been down since startup is lost, unless it is a standby or has only restarted
    interval: 1m
    input_series:
      - { series: 'etcd_network_peer_sent_failures_total{instance="a", To="cc"}', values: 0+600x20 }
      - { series: 'etcd_network_peer_sent_failures_total{instance="b", To="cc"}', values: 0+600x20 }
      - { series: 'etcd_network_active_peers{instance="b", Local="bb", Remote="cc"}', values: 0x20 }
      - { series: 'etcd_network_peer_sent_failures_total{instance="a", To="bb"}', values: 0x18 100x1 }
      - { series: 'etcd_network_peer_sent_failures_total{instance="a", To="dd"}', values: 0+600x20 }
      - { series: 'decklog_standby{instance="d"}', values: 1 stale }
      - { series: 'etcd_server_id{instance="d", server_id="dd"}', values: 1 stale }
    promql_expr_test:
      - expr: count by (alertname, instance, Remote) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DecklogMemberIsLost", instance="a", Remote="cc"}', value: 1 }
          - { labels: '{alertname="DecklogMemberIsLost", instance="b", Remote="cc"}', value: 1 }
  - name: a diverged standby raises one alert, and a healthy one none
    interval: 1m
    input_series:
      - { series: 'decklog_standby_diverged{instance="d"}', values: 1x20 }
      - { series: 'decklog_corruption_checks_total{instance="d", result="different"}', values: 1x20 }
      - { series: 'decklog_standby_diverged{instance="e"}', values: 0x20 }
      - { series: 'decklog_standby_lag_seconds{instance="e"}', values: 29x19 40 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DecklogStandbyHasDiverged", instance="d"}', value: 1 }
  - name: after a failover, the former standby counts as a voter
    interval: 1m
    input_series:
      - { series: 'decklog_standby{instance="d"}', values: 1x9 0x10 }
      - { series: 'etcd_server_id{instance="d", server_id="dd"}', values: 1x20 }
      - { series: 'etcd_server_has_leader{instance="d"}', values: 0x20 }
      - { series: 'etcd_network_active_peers{instance="a", Remote="dd"}', values: 0x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DecklogHasNoLeader", instance="d"}', value: 1 }
          - { labels: '{alertname="DecklogMemberIsLost", instance="a"}', value: 1 }
  - name: healthy backup followers, of which one waits, and an idle member raise no alert
    interval: 1m
    input_series:
      - { series: 'up{job="decklog-backup", instance="a"}', values: 1x17 0 0 1 }
      - { series: 'decklog_backup_follower_writing{job="decklog-backup", instance="a"}', values: 1x17 stale _ 1 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="decklog-backup", instance="a"}', values: 0+60x17 stale _ 0 }
      - { series: 'decklog_backup_mismatch{job="decklog-backup", instance="a"}', values: 0x20 }
      - { series: 'decklog_backup_gaps_total{job="decklog-backup", instance="a"}', values: 0x20 }
      - { series: 'process_start_time_seconds{job="decklog-backup", instance="a"}', values: 0x19 1190 }
      - { series: 'decklog_backup_follower_writing{job="decklog-backup", instance="b"}', values: 0x20 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="decklog-backup", instance="b"}', values: 0x20 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="members", instance="c"}', values: 0x20 }
      - { series: 'decklog_backup_gaps_total{job="members", instance="c"}', values: 1x20 }
      - { series: 'process_start_time_seconds{job="members", instance="c"}', values: 0x20 }
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing"}[20m])
        eval_time: 20m
        exp_samples: []
  - name: each job has a backup follower with one fault
    interval: 1m
    input_series:
      - { series: 'decklog_backup_follower_writing{job="stalled"}', values: 1x20 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="stalled"}', values: 0+60x9 540x10 }
      - { series: 'decklog_backup_follower_writing{job="crash loop"}', values: _x10 1 stale 1 stale 1 stale 1 stale 1 stale 1 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="crash loop"}', values: _x10 0 stale 0 stale 0 stale 0 stale 0 stale 0 }
      - { series: 'decklog_backup_follower_writing{job="stalled", instance="fast clock"}', values: 0x20 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="stalled", instance="fast clock"}', values: 86400x20 }
      - { series: 'up{job="dead"}', values: 1 0x19 }
      - { series: 'decklog_backup_follower_writing{job="dead"}', values: 1 stale }
      - { series: 'decklog_backup_last_save_timestamp_seconds{job="dead"}', values: 0 stale }
      - { series: 'decklog_backup_follower_writing{job="no longer discovered"}', values: 0 stale }
      - { series: 'up{job="decklog-backup-never-started"}', values: 0x20 }
      - { series: 'decklog_backup_mismatch{job="mismatch"}', values: 0 1 0x18 }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="DecklogBackupIsStale", job="stalled"}', value: 1 }
          - { labels: '{alertname="DecklogBackupIsStale", job="crash loop"}', value: 1 }
          - { labels: '{alertname="DecklogBackupIsStale", job="dead"}', value: 1 }
          - { labels: '{alertname="DecklogBackupFollowerIsDown", job="dead"}', value: 1 }
          - { labels: '{alertname="DecklogBackupFollowerIsDown", job="no longer discovered"}', value: 1 }
          - { labels: '{alertname="DecklogBackupFollowerIsDown", job="decklog-backup-never-started"}', value: 1 }
          - { labels: '{alertname="DecklogBackupHasMismatch", job="mismatch"}', value: 1 }
  - name: only the newest full backup of a job counts
    interval: 5m
    input_series:
      - { series: 'decklog_backup_last_full_timestamp_seconds{job="old"}', values: 1x590 }
      - { series: 'decklog_backup_last_full_timestamp_seconds{job="waiting"}', values: 0x590 }
      - { series: 'decklog_backup_last_full_timestamp_seconds{job="taken over", instance="a"}', values: 1x590 }
      - { series: 'decklog_backup_last_full_timestamp_seconds{job="taken over", instance="b"}', values: 0x289 86400x300 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 47h, exp_samples: [] }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 49h
        exp_samples: [{ labels: '{alertname="DecklogFullBackupIsOld", job="old"}', value: 1 }]
  - name: a gap before the first scrape of a backup follower alerts for an hour, also if the counter had that value before
    interval: 1m
    input_series:
      - { series: decklog_backup_follower_writing, values: 1x90 }
      - { series: decklog_backup_gaps_total, values: 1x90 }
      - { series: process_start_time_seconds, values: 0x79 4790x10 }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertname="DecklogBackupHasGap"})', eval_time: 1m, exp_samples: [{ value: 1 }] }
      - { expr: ALERTS, eval_time: 70m, exp_samples: [] }
      - { expr: 'count(ALERTS{alertname="DecklogBackupHasGap"})', eval_time: 90m, exp_samples: [{ value: 1 }] }
  - name: a backup follower in the job of the members does not hide that their own backup is behind
    interval: 1m
    input_series:
      - { series: 'decklog_backup_unsaved_seconds{instance="a"}', values: 0+60x20 }
      - { series: 'decklog_backup_follower_writing{instance="d"}', values: 1x20 }
      - { series: 'decklog_backup_last_save_timestamp_seconds{instance="d"}', values: 0+60x20 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="DecklogBackupIsBehind"}', value: 1 }]
