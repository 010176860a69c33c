# Prometheus alert rules for Quarry.
#
# Scrape all processes of a cluster in one job whose name starts with "quarry". Only the leader exports the cluster's
# metrics, so their rules aggregate by job: an alert then keeps its identity when another metaserver takes over.
groups:
  - name: quarry-availability
    rules:
      # The target to which the runbook links point: one that is up, if there is any.
      - record: quarry:runbooks
        expr: topk(1, quarry_runbooks_info) or on () topk(1, up{job=~"quarry.*"})
      # Every problem that 'quarry status' lists, with its severity, except for the kinds that have a rule below.
      - alert: QuarryProblem
        expr: |
          max by (job, kind, severity) (quarry_cluster_conditions{
            severity=~"warning|critical",
            kind!~"shard_down|metaserver_down|dataserver_down|disk_down|disk_nearly_full|pool_nearly_full",
            kind!~"lost_chunks|unavailable|unwritable|last_replica|under_replicated|too_few_disks|rebuild_held_back",
            kind!~"bad_replicas|scrub_overdue|checkpoint_failed|archive_behind|mirror_behind|worker_failing|backup_overdue"
          })
        for: 5m
        annotations:
          summary: The cluster has a problem of the kind {{ $labels.kind }}, for which 'quarry status' has the remedy.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryproblem
      - alert: QuarryNoLeader
        expr: |
          max by (job) (max_over_time(quarry_raft_is_leader[1d]))
          unless on (job) quarry_raft_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader, so all metadata operations wait.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrynoleader
      - alert: QuarryShardDown
        expr: min by (job, shard) (quarry_cluster_shard_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.shard }} has no leader, so operations on its files wait.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrysharddown
      - alert: QuarryMetaserverDown
        expr: min by (job, server) (quarry_cluster_metaserver_up) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Metaserver {{ $labels.server }} does not respond to the leader.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrymetaserverdown
      - alert: QuarryDataserverDown
        expr: |
          min by (job, server, host) (quarry_cluster_dataserver_up) == 0
          unless on (job, server) quarry_cluster_dataserver_maintenance == 1
          unless on (job, server) (
            quarry_cluster_disk_state{state="out"} unless on (job, server) quarry_cluster_disk_state{state!="out"}
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Dataserver {{ $labels.server }} on {{ $labels.host }} is down.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrydataserverdown
      - alert: QuarryTargetDown
        expr: up{job=~"quarry.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrytargetdown
      - alert: QuarryNotReady
        expr: quarry_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} runs but cannot serve.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrynotready
      - alert: QuarryRestarting
        expr: changes(process_start_time_seconds{job=~"quarry.*"}[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} restarted {{ $value }} times in 30 minutes.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryrestarting
      - alert: QuarryLeaderUnstable
        expr: max by (job) (changes(quarry_raft_term[30m])) > 5
        labels: {severity: warning}
        annotations:
          summary: The cluster had at least {{ $value }} elections in 30 minutes.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryleaderunstable
      - alert: QuarryMountStalled
        expr: quarry_mount_longest_wait_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Programs on {{ $labels.instance }} hang in {{ $labels.mountpoint }}.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrymountstalled
  - name: quarry-data
    rules:
      - alert: QuarryChunksLost
        expr: max by (job, server, disk) (quarry_cluster_disk_lost_chunks) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} chunks of disk {{ $labels.disk }} have no good replica.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrychunkslost
      - alert: QuarryDataUnavailable
        expr: max by (job, pool) (quarry_cluster_pgs_in_state{state="unavailable"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} placement groups have chunks with no replica up.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrydataunavailable
      - alert: QuarryWritesBlocked
        expr: max by (job, pool) (quarry_cluster_pgs_in_state{state="unwritable"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} placement groups accept no writes.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrywritesblocked
      - alert: QuarryLastReplica
        expr: max by (job, pool) (quarry_cluster_pgs_in_state{state="last_replica"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} placement groups have chunks with one replica left.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrylastreplica
      - alert: QuarryUnderReplicated
        expr: max by (job, pool) (quarry_cluster_pgs_in_state{state="under_replicated"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} placement groups have lacked a replica for an hour.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryunderreplicated
      - alert: QuarryRebuildHeldBack
        expr: max by (job) (quarry_cluster_rebuild_held_back) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: So many disks are down that no rebuild starts.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryrebuildheldback
      - alert: QuarryDiskDown
        expr: |
          min by (job, server, host, disk) (quarry_cluster_disk_up) == 0
          and on (job, server) quarry_cluster_dataserver_up == 1
          unless on (job, disk) quarry_cluster_disk_state{state="out"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Disk {{ $labels.disk }} on {{ $labels.host }} is out of service.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrydiskdown
      - alert: QuarryDiskOut
        expr: max by (job, server, host, disk) (quarry_cluster_disk_state{state="out"})
        for: 1m
        labels: {severity: notice}
        annotations:
          summary: Disk {{ $labels.disk }} on {{ $labels.host }} is out, and should be repaired or removed.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrydiskout
      - alert: QuarryBadReplicas
        expr: max by (job, server, disk) (quarry_cluster_disk_bad_replicas) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Disk {{ $labels.disk }} has {{ $value }} bad replicas that are not repaired.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrybadreplicas
      - alert: QuarryScrubOverdue
        expr: max by (job, server, disk) (quarry_cluster_disk_scrub_overdue) == 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: Disk {{ $labels.disk }} was not verified within the scrub interval.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryscruboverdue
      - alert: QuarryScheduleFailed
        expr: max by (job) (quarry_cluster_schedules{state="failed"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The last run of {{ $value }} snapshot or backup schedules failed.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryschedulefailed
      - alert: QuarryBackupOverdue
        expr: sum by (job) (max by (job, shard) (quarry_cluster_backups_overdue)) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: There is no recent whole backup of {{ $value }} directories that should have one.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrybackupoverdue
      - alert: QuarryCheckpointFailed
        expr: max by (job) (quarry_cluster_checkpoint_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The last scheduled metadata checkpoint failed.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrycheckpointfailed
      - alert: QuarryArchiveBehind
        expr: max by (job) (quarry_cluster_archive_lag_seconds) > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The metadata archive is {{ $value | humanizeDuration }} behind.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryarchivebehind
      - alert: QuarryMirrorBehind
        expr: max by (job) (quarry_cluster_conditions{kind="mirror_behind"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The lag of {{ $value }} mirrors is over its limit.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrymirrorbehind
  - name: quarry-capacity
    rules:
      - alert: QuarryDiskNearlyFull
        expr: min by (job, server, host, disk) (quarry_cluster_disk_free_bytes / quarry_cluster_disk_size_bytes) <= 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Disk {{ $labels.disk }} on {{ $labels.host }} has {{ $value | humanizePercentage }} free.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrydisknearlyfull
      - alert: QuarryQuotaNearlyFull
        expr: max by (job, path, resource) (quarry_cluster_quota_used / quarry_cluster_quota_limit) >= 0.9 < 0.99
        for: 15m
        labels: {severity: notice}
        annotations:
          summary: "{{ $labels.path }} uses {{ $value | humanizePercentage }} of its quota of {{ $labels.resource }}."
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryquotanearlyfull
      - alert: QuarryQuotaFull
        expr: max by (job, path, resource) (quarry_cluster_quota_used / quarry_cluster_quota_limit) >= 0.99
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.path }} has reached its quota of {{ $labels.resource }}."
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryquotafull
      - alert: QuarryClusterFull
        # A pool's space ends with the host that fills first. A leader of release 0.2.0 exports only its disks.
        expr: |
          min by (job, pool) (quarry_cluster_pool_available_bytes / quarry_cluster_pool_size_bytes) < 0.03
          or (
            min by (job) (
              sum by (job, host) (quarry_cluster_disk_free_bytes) / sum by (job, host) (quarry_cluster_disk_size_bytes)
            ) < 0.08
            unless on (job) quarry_cluster_pool_size_bytes
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the space is left, so writes fail or soon will.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryclusterfull
      - alert: QuarryMetaserverDiskNearlyFull
        expr: |
          quarry_metaserver_disk_free_bytes
          < clamp(quarry_metaserver_disk_size_bytes / 20, 2^30, 10 * 2^30)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Metaserver {{ $labels.server }} has {{ $value | humanize1024 }}B free.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrymetaserverdisknearlyfull
      - alert: QuarryFileDescriptorsLow
        expr: process_open_fds{job=~"quarry.*"} / process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryfiledescriptorslow
  - name: quarry-operations
    rules:
      - alert: QuarryMetadataSlow
        expr: |
          histogram_quantile(0.99, sum by (job, class, le) (
            rate(quarry_metaserver_request_duration_seconds_bucket{class=~"read|write"}[5m])
          )) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 1% of metadata {{ $labels.class }}s take more than {{ $value | humanizeDuration }}.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrymetadataslow
      - alert: QuarryWorkerFailing
        expr: quarry_worker_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Worker "{{ $labels.worker }}" of {{ $labels.role }} {{ $labels.server }} keeps failing.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryworkerfailing
      - alert: QuarryCertificateNotRenewed
        expr: quarry_certificate_renewal_timestamp_seconds < time()
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.role }} {{ $labels.server }} is overdue for renewal.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrycertificatenotrenewed
      - alert: QuarryClockSkew
        expr: |
          abs(
            max by (job, role, server) (quarry_cluster_clock_offset_seconds)
            - on (job) group_left quantile by (job) (0.5, quarry_cluster_clock_offset_seconds)
          ) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.role }} {{ $labels.server }} is off by {{ $value | humanizeDuration }}.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryclockskew
      - alert: QuarryAuditLogFailing
        expr: |
          quarry_audit_log_failing == 1
          or increase(quarry_audit_records_lost_total[15m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Metaserver {{ $labels.server }} cannot write its audit log, or has dropped records.
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarryauditlogfailing
      - alert: QuarryMetricsIncomplete
        expr: quarry_collection_failures > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot collect some metrics, so other alerts may be silent.'
          runbook_url: http://{{ query "quarry:runbooks" | first | label "instance" }}/runbooks#quarrymetricsincomplete
