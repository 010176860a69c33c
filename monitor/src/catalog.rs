//! Every metric that Quarry exports. The doc comment of each is also its help text.
//!
//! Tests check the manual, the alert rules and the Grafana dashboard against this list.

use prometheus_client::metrics::MetricType;

/// The name, help text and type of a metric.
#[derive(Debug)]
pub struct Metric {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) kind: MetricType,
}

macro_rules! metrics {
    ($(#[doc = $help:literal] $id:ident: $kind:ident = $name:literal;)*) => {
        $(
            #[doc = $help]
            pub static $id: Metric = Metric { name: $name, help: $help, kind: MetricType::$kind };
        )*

        #[cfg(test)]
        static ALL: &[&Metric] = &[$(&$id),*];
    };
}

metrics! {
    /// Always 1, with the release as a label.
    BUILD_INFO: Gauge = "quarry_build_info";
    /// Always 1: this process serves /runbooks.
    RUNBOOKS_INFO: Gauge = "quarry_runbooks_info";
    /// 1 if /readyz succeeds.
    READY: Gauge = "quarry_ready";
    /// Parts of this scrape that are missing because of an error or a timeout.
    COLLECTION_FAILURES: Gauge = "quarry_collection_failures";
    /// Requests that exceeded the threshold of the slow request log.
    SLOW_REQUESTS: Counter = "quarry_slow_requests_total";
    /// User and system CPU time.
    PROCESS_CPU: Counter = "process_cpu_seconds_total";
    /// Resident memory.
    PROCESS_RESIDENT_MEMORY: Gauge = "process_resident_memory_bytes";
    /// Open file descriptors.
    PROCESS_OPEN_FDS: Gauge = "process_open_fds";
    /// The limit on open file descriptors.
    PROCESS_MAX_FDS: Gauge = "process_max_fds";
    /// When the process started, as a Unix time.
    PROCESS_START_TIME: Gauge = "process_start_time_seconds";

    /// When the server's certificate expires.
    CERTIFICATE_EXPIRY: Gauge = "quarry_certificate_expiry_timestamp_seconds";
    /// When the server is due to renew its certificate.
    CERTIFICATE_RENEWAL: Gauge = "quarry_certificate_renewal_timestamp_seconds";
    /// Finished rounds of a background worker, including failed ones.
    WORKER_ROUNDS: Counter = "quarry_worker_rounds_total";
    /// 1 if the latest round of a background worker failed.
    WORKER_FAILING: Gauge = "quarry_worker_failing";

    /// The time from the arrival of a request to its reply.
    METASERVER_REQUEST_DURATION: Histogram = "quarry_metaserver_request_duration_seconds";
    /// Requests that ended with an error.
    METASERVER_REQUEST_ERRORS: Counter = "quarry_metaserver_request_errors_total";
    /// Keys of the metadata that reads and commands have looked up or scanned, in all shards.
    METASERVER_KEYS_READ: Counter = "quarry_metaserver_keys_read_total";
    /// The size of the file system of the metaserver's directory.
    METASERVER_DISK_SIZE: Gauge = "quarry_metaserver_disk_size_bytes";
    /// Free space on the file system of the metaserver's directory.
    METASERVER_DISK_FREE: Gauge = "quarry_metaserver_disk_free_bytes";
    /// 1 if this metaserver serves as the leader.
    RAFT_IS_LEADER: Gauge = "quarry_raft_is_leader";
    /// The Raft term, which grows with every election.
    RAFT_TERM: Gauge = "quarry_raft_term";
    /// The index of the last entry of the Raft log.
    RAFT_LAST_INDEX: Gauge = "quarry_raft_last_index";
    /// The index of the last entry that is applied to the state.
    RAFT_APPLIED_INDEX: Gauge = "quarry_raft_applied_index";
    /// The growth of the Raft log since its latest snapshot.
    RAFT_LOG: Gauge = "quarry_raft_log_bytes";
    /// 1 if this metaserver serves as the leader of a shard other than shard 0.
    SHARD_IS_LEADER: Gauge = "quarry_shard_is_leader";
    /// The Raft term of a shard other than shard 0.
    SHARD_TERM: Gauge = "quarry_shard_term";
    /// The index of the last entry that is applied to the state of a shard other than shard 0.
    SHARD_APPLIED_INDEX: Gauge = "quarry_shard_applied_index";
    /// Records written to the audit log.
    AUDIT_WRITTEN: Counter = "quarry_audit_records_written_total";
    /// Records that the audit log has dropped.
    AUDIT_LOST: Counter = "quarry_audit_records_lost_total";
    /// Gaps in the audit log, including those of unknown length.
    AUDIT_GAPS: Counter = "quarry_audit_gaps_total";
    /// 1 if the audit log cannot be written.
    AUDIT_FAILING: Gauge = "quarry_audit_log_failing";

    /// Always 1, with the cluster's id as a label.
    CLUSTER_INFO: Gauge = "quarry_cluster_info";
    /// The feature level.
    CLUSTER_FEATURE_LEVEL: Gauge = "quarry_cluster_feature_level";
    /// The epoch of the cluster map.
    CLUSTER_MAP_EPOCH: Gauge = "quarry_cluster_map_epoch";
    /// Inodes other than directories.
    CLUSTER_FILES: Gauge = "quarry_cluster_files";
    /// Directories.
    CLUSTER_DIRECTORIES: Gauge = "quarry_cluster_directories";
    /// The size of all files, before replication.
    CLUSTER_FILE_BYTES: Gauge = "quarry_cluster_file_bytes";
    /// Open client sessions.
    CLUSTER_SESSIONS: Gauge = "quarry_cluster_sessions";
    /// Unreferenced chunks that wait for deletion.
    CLUSTER_GARBAGE_CHUNKS: Gauge = "quarry_cluster_garbage_chunks";
    /// 1 if a voting metaserver responds to the leader.
    CLUSTER_METASERVER_UP: Gauge = "quarry_cluster_metaserver_up";
    /// Log entries that the leader has applied and this metaserver has not.
    CLUSTER_METASERVER_LAG: Gauge = "quarry_cluster_metaserver_lag_entries";
    /// 1 if a shard other than shard 0 has a leader that answers.
    CLUSTER_SHARD_UP: Gauge = "quarry_cluster_shard_up";
    /// 1 if a dataserver sends heartbeats.
    CLUSTER_DATASERVER_UP: Gauge = "quarry_cluster_dataserver_up";
    /// 1 during a dataserver's maintenance window.
    CLUSTER_DATASERVER_MAINTENANCE: Gauge = "quarry_cluster_dataserver_maintenance";
    /// How far a server's clock is ahead of the leader's.
    CLUSTER_CLOCK_OFFSET: Gauge = "quarry_cluster_clock_offset_seconds";
    /// 1 if a disk is in service.
    CLUSTER_DISK_UP: Gauge = "quarry_cluster_disk_up";
    /// Always 1, with the disk's placement state as a label.
    CLUSTER_DISK_STATE: Gauge = "quarry_cluster_disk_state";
    /// The capacity of a disk that is not out.
    CLUSTER_DISK_SIZE: Gauge = "quarry_cluster_disk_size_bytes";
    /// Free space on a disk, including its trash.
    CLUSTER_DISK_FREE: Gauge = "quarry_cluster_disk_free_bytes";
    /// Replicas on a disk.
    CLUSTER_DISK_CHUNKS: Gauge = "quarry_cluster_disk_chunks";
    /// Replicas on a disk that are known to be corrupt or missing.
    CLUSTER_DISK_BAD_REPLICAS: Gauge = "quarry_cluster_disk_bad_replicas";
    /// Chunks that belong on a disk and have no good replica on any disk.
    CLUSTER_DISK_LOST_CHUNKS: Gauge = "quarry_cluster_disk_lost_chunks";
    /// 1 if a part of a disk was not verified within the scrub interval.
    CLUSTER_DISK_SCRUB_OVERDUE: Gauge = "quarry_cluster_disk_scrub_overdue";
    /// The severity of the verdict: 0 ok, 1 notice, 2 warning, 3 critical.
    CLUSTER_HEALTH: Gauge = "quarry_cluster_health";
    /// The problems and notices that the status lists.
    CLUSTER_CONDITIONS: Gauge = "quarry_cluster_conditions";
    /// File data that a pool could hold on empty disks.
    CLUSTER_POOL_SIZE: Gauge = "quarry_cluster_pool_size_bytes";
    /// File data that still fits in a pool.
    CLUSTER_POOL_AVAILABLE: Gauge = "quarry_cluster_pool_available_bytes";
    /// Space that would be missing to rebuild a pool after the loss of a host.
    CLUSTER_POOL_HOST_LOSS_LACKING: Gauge = "quarry_cluster_pool_host_loss_lacking_bytes";
    /// Disk space by kind: live, undelete, snapshots, overwritten, garbage, other or trash.
    CLUSTER_SPACE: Gauge = "quarry_cluster_space_bytes";
    /// File data of a shard by the state of its erasure coding: converted, due or waiting.
    CLUSTER_CONVERSION: Gauge = "quarry_cluster_conversion_bytes";
    /// File data under an erasure policy that stays replicated: small_files, shared_chunks or isolated_chunks.
    CLUSTER_CONVERSION_SKIPPED: Gauge = "quarry_cluster_conversion_skipped_bytes";
    /// The capacity of the disks of a device class that are in service.
    CLUSTER_CLASS_SIZE: Gauge = "quarry_cluster_class_size_bytes";
    /// Free space on the disks of a device class that are in service.
    CLUSTER_CLASS_FREE: Gauge = "quarry_cluster_class_free_bytes";
    /// The placement groups of a pool.
    CLUSTER_PGS: Gauge = "quarry_cluster_pgs";
    /// Placement groups in a state. One group can be in several.
    CLUSTER_PGS_IN_STATE: Gauge = "quarry_cluster_pgs_in_state";
    /// 1 if so many disks are down that no rebuild starts automatically.
    CLUSTER_REBUILD_HELD_BACK: Gauge = "quarry_cluster_rebuild_held_back";
    /// Snapshot and backup schedules, by the outcome of their last run.
    CLUSTER_SCHEDULES: Gauge = "quarry_cluster_schedules";
    /// Quotas, by how full they are.
    CLUSTER_QUOTAS: Gauge = "quarry_cluster_quotas";
    /// The bytes or files that count against each of the fullest quotas.
    CLUSTER_QUOTA_USED: Gauge = "quarry_cluster_quota_used";
    /// The limits of those quotas.
    CLUSTER_QUOTA_LIMIT: Gauge = "quarry_cluster_quota_limit";
    /// Directories that should have a recent whole backup, and have none.
    CLUSTER_BACKUPS_OVERDUE: Gauge = "quarry_cluster_backups_overdue";
    /// The greatest age among the schedules' newest whole backups.
    CLUSTER_BACKUP_AGE: Gauge = "quarry_cluster_backup_age_seconds";
    /// The time of the newest metadata checkpoint.
    CLUSTER_CHECKPOINT_TIME: Gauge = "quarry_cluster_checkpoint_timestamp_seconds";
    /// 1 if the last scheduled checkpoint failed.
    CLUSTER_CHECKPOINT_FAILING: Gauge = "quarry_cluster_checkpoint_failing";
    /// How long ago the metadata archive last had every change.
    CLUSTER_ARCHIVE_LAG: Gauge = "quarry_cluster_archive_lag_seconds";

    /// The time from the arrival of a request or stream to its end.
    DATASERVER_REQUEST_DURATION: Histogram = "quarry_dataserver_request_duration_seconds";
    /// Requests that ended with an error.
    DATASERVER_REQUEST_ERRORS: Counter = "quarry_dataserver_request_errors_total";
    /// Data read for clients over the network.
    DATASERVER_READ_BYTES: Counter = "quarry_dataserver_read_bytes_total";
    /// The size of the chunks opened for direct reads on this host, however much of them was read.
    DATASERVER_LOCAL_BYTES: Counter = "quarry_dataserver_local_open_bytes_total";
    /// Data that writes have stored here. Each replica counts on its own server.
    DATASERVER_WRITTEN_BYTES: Counter = "quarry_dataserver_written_bytes_total";
    /// Data that repair and balancing have copied to a disk.
    DATASERVER_REPAIRED_BYTES: Counter = "quarry_dataserver_repaired_bytes_total";

    /// The time to execute a client's request.
    GATEWAY_REQUEST_DURATION: Histogram = "quarry_gateway_request_duration_seconds";
    /// Requests that ended with an error.
    GATEWAY_REQUEST_ERRORS: Counter = "quarry_gateway_request_errors_total";
    /// Data sent to clients.
    GATEWAY_READ_BYTES: Counter = "quarry_gateway_read_bytes_total";
    /// Data received from clients.
    GATEWAY_WRITTEN_BYTES: Counter = "quarry_gateway_written_bytes_total";
    /// Transfers that failed with an I/O or checksum error.
    GATEWAY_TRANSFER_ERRORS: Counter = "quarry_gateway_transfer_errors_total";
    /// Objects and directories that a pass of an S3 lifecycle rule had to skip.
    GATEWAY_LIFECYCLE_SKIPPED: Counter = "quarry_gateway_lifecycle_skipped_total";

    /// The time to answer a request from the kernel.
    MOUNT_REQUEST_DURATION: Histogram = "quarry_mount_request_duration_seconds";
    /// Requests from the kernel that ended with an error.
    MOUNT_REQUEST_ERRORS: Counter = "quarry_mount_request_errors_total";
    /// Data that the kernel has read. Hits in its page cache do not count.
    MOUNT_READ_BYTES: Counter = "quarry_mount_read_bytes_total";
    /// Data that was found in the disk cache.
    MOUNT_CACHE_HIT_BYTES: Counter = "quarry_mount_disk_cache_hit_bytes_total";
    /// Data that was not found in the disk cache.
    MOUNT_CACHE_MISS_BYTES: Counter = "quarry_mount_disk_cache_miss_bytes_total";
    /// Data that the kernel has written.
    MOUNT_WRITTEN_BYTES: Counter = "quarry_mount_written_bytes_total";
    /// Requests that are waiting, except those for locks.
    MOUNT_WAITING_REQUESTS: Gauge = "quarry_mount_waiting_requests";
    /// How long the oldest of the waiting requests has waited.
    MOUNT_LONGEST_WAIT: Gauge = "quarry_mount_longest_wait_seconds";
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn read(path: &str) -> String {
        let path = format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"));
        std::fs::read_to_string(path).unwrap()
    }

    /// The metric names in a file, without the suffixes of histograms.
    fn names_in(text: &str) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        for word in text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
            if (word.starts_with("quarry_") || word.starts_with("process_")) && !word.ends_with('_')
            {
                let suffixes = ["_bucket", "_count", "_sum"];
                let base = suffixes.iter().find_map(|end| word.strip_suffix(end));
                names.insert(base.unwrap_or(word));
            }
        }
        names
    }

    #[test]
    fn the_manual_lists_exactly_these_metrics() {
        let names: BTreeSet<&str> = ALL.iter().map(|metric| metric.name).collect();
        assert_eq!(names.len(), ALL.len());
        assert_eq!(names_in(&read("docs/operate/monitoring.md")), names);
    }

    #[test]
    fn only_counters_end_in_total() {
        for metric in ALL {
            let is_counter = metric.kind == MetricType::Counter;
            assert_eq!(metric.name.ends_with("_total"), is_counter, "{metric:?}");
        }
    }

    #[test]
    fn alerts_and_panels_use_only_these_metrics() {
        for path in [
            "packaging/prometheus/alerts.yml",
            "packaging/grafana/quarry.json",
            "docs/runbooks/alerts.md",
        ] {
            let text = read(path);
            for name in names_in(&text) {
                let is_known = ALL.iter().any(|metric| metric.name == name);
                assert!(is_known, "{path}: {name}");
            }
        }
    }

    #[test]
    fn every_alert_links_to_its_runbook() {
        let rules = read("packaging/prometheus/alerts.yml");
        let runbooks = read("docs/runbooks/alerts.md");
        let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
        assert_eq!(alerts.len(), runbooks.matches("\n### ").count());
        for alert in alerts {
            let name = alert.lines().next().unwrap();
            let link = format!("/runbooks#{}\n", name.to_lowercase());
            assert!(alert.contains(&link), "{name}");
            assert!(runbooks.contains(&format!("\n### {name}\n")), "{name}");
        }
    }
}
