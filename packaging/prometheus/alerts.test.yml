# Tests of the alert rules: promtool test rules alerts.test.yml
#
# Each case lists all alerts that fire, so it also shows that the others stay silent.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: an election and a maintenance window are silent
    interval: 1m
    input_series:
      - {series: 'quarry_raft_is_leader{job="quarry",instance="m1"}', values: 1x4 0x10}
      - {series: 'quarry_raft_is_leader{job="quarry",instance="m2"}', values: 0x5 1x10}
      - {series: 'quarry_cluster_dataserver_up{job="quarry",instance="m1",server="1"}', values: 0x10}
      - {series: 'quarry_cluster_dataserver_maintenance{job="quarry",instance="m1",server="1"}', values: 1x10}
      - {series: 'quarry_cluster_disk_up{job="quarry",instance="m1",server="1",disk="1"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: []
  - name: all metaservers disappear
    interval: 1m
    input_series:
      - {series: 'quarry_raft_is_leader{job="quarry",instance="m1"}', values: 1x4 stale}
      - {series: 'up{job="quarry",instance="m1"}', values: 1x4 0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="QuarryNoLeader"}', value: 1}
          - {labels: '{alertname="QuarryTargetDown"}', value: 1}
  - name: an alert keeps firing when the leader changes
    interval: 1m
    input_series:
      - {series: 'quarry_cluster_dataserver_up{job="quarry",instance="m1",server="1"}', values: 0x4 stale}
      - {series: 'quarry_cluster_dataserver_up{job="quarry",instance="m2",server="1"}', values: _x5 0x5}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="QuarryDataserverDown"}', value: 1}
  - name: processes fail
    interval: 1m
    input_series:
      - {series: 'quarry_cluster_metaserver_up{job="quarry",instance="m1",server="2"}', values: 0x20}
      - {series: 'quarry_cluster_shard_up{job="quarry",instance="m1",shard="1"}', values: 0x20}
      - {series: 'quarry_ready{job="quarry",instance="m1"}', values: 0x20}
      - {series: 'process_start_time_seconds{job="quarry",instance="m1"}', values: 0+60x20}
      - {series: 'quarry_raft_term{job="quarry",instance="m1"}', values: 1+1x20}
      - {series: 'quarry_mount_longest_wait_seconds{job="quarry",instance="m1"}', values: 0+60x20}
      - {series: 'quarry_worker_failing{job="quarry",instance="m1"}', values: 1x20}
      - {series: 'quarry_collection_failures{job="quarry",instance="m1"}', values: 1x20}
      - {series: 'quarry_audit_log_failing{job="quarry",instance="m1"}', values: 0x20}
      - {series: 'quarry_audit_records_lost_total{job="quarry",instance="m1"}', values: 0x10 5x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuarryMetaserverDown"}', value: 1}
          - {labels: '{alertname="QuarryShardDown"}', value: 1}
          - {labels: '{alertname="QuarryNotReady"}', value: 1}
          - {labels: '{alertname="QuarryRestarting"}', value: 1}
          - {labels: '{alertname="QuarryLeaderUnstable"}', value: 1}
          - {labels: '{alertname="QuarryMountStalled"}', value: 1}
          - {labels: '{alertname="QuarryWorkerFailing"}', value: 1}
          - {labels: '{alertname="QuarryMetricsIncomplete"}', value: 1}
          - {labels: '{alertname="QuarryAuditLogFailing"}', value: 1}
  - name: data is at risk
    interval: 1m
    input_series:
      - {series: 'quarry_cluster_pgs_in_state{job="quarry",instance="m1",state="unavailable"}', values: 3x70}
      - {series: 'quarry_cluster_pgs_in_state{job="quarry",instance="m1",state="unwritable"}', values: 3x70}
      - {series: 'quarry_cluster_pgs_in_state{job="quarry",instance="m1",state="last_replica"}', values: 3x70}
      - {series: 'quarry_cluster_pgs_in_state{job="quarry",instance="m1",state="under_replicated"}', values: 3x70}
      - {series: 'quarry_cluster_rebuild_held_back{job="quarry",instance="m1"}', values: 1x70}
      - {series: 'quarry_cluster_dataserver_up{job="quarry",instance="m1",server="1"}', values: 1x70}
      - {series: 'quarry_cluster_disk_up{job="quarry",instance="m1",server="1",disk="1"}', values: 0x70}
      - {series: 'quarry_cluster_disk_lost_chunks{job="quarry",instance="m1"}', values: 2x70}
      - {series: 'quarry_cluster_disk_bad_replicas{job="quarry",instance="m1"}', values: 2x70}
      - {series: 'quarry_cluster_schedules{job="quarry",instance="m1",state="failed"}', values: 1x70}
      - {series: 'quarry_cluster_backups_overdue{job="quarry",instance="m1"}', values: 1x70}
      - {series: 'quarry_cluster_checkpoint_failing{job="quarry",instance="m1"}', values: 1x70}
      - {series: 'quarry_cluster_archive_lag_seconds{job="quarry",instance="m1"}', values: 30x70}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="QuarryDataUnavailable"}', value: 1}
          - {labels: '{alertname="QuarryWritesBlocked"}', value: 1}
          - {labels: '{alertname="QuarryLastReplica"}', value: 1}
          - {labels: '{alertname="QuarryUnderReplicated"}', value: 1}
          - {labels: '{alertname="QuarryRebuildHeldBack"}', value: 1}
          - {labels: '{alertname="QuarryDiskDown"}', value: 1}
          - {labels: '{alertname="QuarryChunksLost"}', value: 1}
          - {labels: '{alertname="QuarryBadReplicas"}', value: 1}
          - {labels: '{alertname="QuarryScheduleFailed"}', value: 1}
          - {labels: '{alertname="QuarryBackupOverdue"}', value: 1}
          - {labels: '{alertname="QuarryCheckpointFailed"}', value: 1}
          - {labels: '{alertname="QuarryArchiveBehind"}', value: 1}
  - name: scrubbing and renewal are overdue
    interval: 4m
    input_series:
      - {series: 'quarry_cluster_disk_scrub_overdue{job="quarry",instance="m1"}', values: 1x400}
      - {series: 'quarry_certificate_renewal_timestamp_seconds{job="quarry",instance="m1",server="1"}', values: 60x400}
      - {series: 'quarry_certificate_renewal_timestamp_seconds{job="quarry",instance="m1",server="2"}', values: 999999x400}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="QuarryScrubOverdue"}', value: 1}
          - {labels: '{alertname="QuarryCertificateNotRenewed"}', value: 1}
  - name: space runs out
    interval: 1m
    input_series:
      - {series: 'quarry_cluster_disk_size_bytes{job="quarry",instance="m1",disk="1"}', values: 100x20}
      - {series: 'quarry_cluster_disk_free_bytes{job="quarry",instance="m1",disk="1"}', values: 2x20}
      - {series: 'quarry_cluster_disk_size_bytes{job="quarry",instance="m1",disk="2"}', values: 20x20}
      - {series: 'quarry_cluster_disk_free_bytes{job="quarry",instance="m1",disk="2"}', values: 4x20}
      - {series: 'quarry_metaserver_disk_size_bytes{job="quarry",instance="m1"}', values: 100000000000x20}
      - {series: 'quarry_metaserver_disk_free_bytes{job="quarry",instance="m1"}', values: 4000000000x20}
      - {series: 'process_open_fds{job="quarry",instance="m1"}', values: 900x20}
      - {series: 'process_max_fds{job="quarry",instance="m1"}', values: 1024x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuarryDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="QuarryClusterFull"}', value: 1}
          - {labels: '{alertname="QuarryMetaserverDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="QuarryFileDescriptorsLow"}', value: 1}
  - name: writes are slow, and long polls do not count
    interval: 1m
    input_series:
      - {series: 'quarry_metaserver_request_duration_seconds_bucket{job="quarry",instance="m1",class="write",le="1"}', values: 0+90x30}
      - {series: 'quarry_metaserver_request_duration_seconds_bucket{job="quarry",instance="m1",class="write",le="5"}', values: 0+100x30}
      - {series: 'quarry_metaserver_request_duration_seconds_bucket{job="quarry",instance="m1",class="write",le="+Inf"}', values: 0+100x30}
      - {series: 'quarry_metaserver_request_duration_seconds_bucket{job="quarry",instance="m1",class="wait",le="1"}', values: 0+90x30}
      - {series: 'quarry_metaserver_request_duration_seconds_bucket{job="quarry",instance="m1",class="wait",le="5"}', values: 0+100x30}
      - {series: 'quarry_metaserver_request_duration_seconds_bucket{job="quarry",instance="m1",class="wait",le="+Inf"}', values: 0+100x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="QuarryMetadataSlow"}', value: 1}
  - name: the leader's own clock is the wrong one
    interval: 1m
    input_series:
      - {series: 'quarry_cluster_clock_offset_seconds{job="quarry",instance="m1",server="1"}', values: 0x20}
      - {series: 'quarry_cluster_clock_offset_seconds{job="quarry",instance="m1",server="2"}', values: 100x20}
      - {series: 'quarry_cluster_clock_offset_seconds{job="quarry",instance="m1",server="3"}', values: 101x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuarryClockSkew"}', value: 1}
  - name: each quota has at most one alert
    interval: 1m
    input_series:
      - {series: 'quarry_raft_is_leader{job="quarry",instance="m1"}', values: 1x20}
      - {series: 'quarry_cluster_quota_used{job="quarry",path="/a",resource="bytes"}', values: 50x20}
      - {series: 'quarry_cluster_quota_used{job="quarry",path="/b",resource="bytes"}', values: 95x20}
      - {series: 'quarry_cluster_quota_used{job="quarry",path="/c",resource="files"}', values: 100x20}
      - {series: 'quarry_cluster_quota_limit{job="quarry",path="/a",resource="bytes"}', values: 100x20}
      - {series: 'quarry_cluster_quota_limit{job="quarry",path="/b",resource="bytes"}', values: 100x20}
      - {series: 'quarry_cluster_quota_limit{job="quarry",path="/c",resource="files"}', values: 100x20}
    promql_expr_test:
      - expr: count by (alertname, path) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuarryQuotaNearlyFull",path="/b"}', value: 1}
          - {labels: '{alertname="QuarryQuotaFull",path="/c"}', value: 1}
  - name: the model's problems keep their severity, and a server that is out is only a notice
    interval: 1m
    input_series:
      - {series: 'quarry_cluster_conditions{job="quarry",kind="single_replica",severity="warning"}', values: 1x20}
      - {series: 'quarry_cluster_conditions{job="quarry",kind="mirror_behind",severity="warning"}', values: 1x20}
      - {series: 'quarry_cluster_conditions{job="quarry",kind="draining",severity="notice"}', values: 1x20}
      - {series: 'quarry_cluster_dataserver_up{job="quarry",server="1"}', values: 0x20}
      - {series: 'quarry_cluster_disk_state{job="quarry",server="1",disk="1",state="out"}', values: 1x20}
      - {series: 'quarry_cluster_pool_size_bytes{job="quarry",pool="main"}', values: 100x20}
      - {series: 'quarry_cluster_pool_available_bytes{job="quarry",pool="main"}', values: 2x20}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuarryMirrorBehind",severity="warning"}', value: 1}
          - {labels: '{alertname="QuarryProblem",severity="warning"}', value: 1}
          - {labels: '{alertname="QuarryDiskOut",severity="notice"}', value: 1}
          - {labels: '{alertname="QuarryClusterFull",severity="critical"}', value: 1}
