//! The options of a member, and the configuration of openraft that follows from them.

use crate::Network;
use crate::batcher::Clock;
use crate::timing::Timing;
use crate::types::{Fatal, end_process};
use openraft::SnapshotPolicy;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The options of this metaserver's member of a Raft group.
#[derive(Clone)]
pub struct RaftOptions {
    /// The directory of the log and the snapshots. The state's [`Kv`](quarry_metaserver_store::Kv) should be on the
    /// same file system, because snapshots hard-link its files.
    pub dir: PathBuf,
    /// This metaserver's id.
    pub server: ServerId,
    /// The shard of this group.
    pub shard: ShardId,
    /// The connections to the other members.
    pub network: Network,
    /// The peers that this metaserver accepts before it has joined a group, and their addresses.
    pub told_of: BTreeMap<ServerId, String>,
    /// A snapshot is made after this many entries, which bounds the replay at a restart.
    pub snapshot_entries: u64,
    /// A snapshot is made after this many bytes of log, if that comes first.
    pub snapshot_len: u64,
    /// Entries kept in the log before a snapshot, for members that are a little behind.
    pub kept_entries: u64,
    /// The log may grow by this many bytes while it is kept for a member that is catching up. A large state
    /// raises the limit to twice its size.
    pub kept_len_max: u64,
    /// The heartbeat interval and the election timeout.
    pub timing: Timing,
    /// The time for new entries, in microseconds since 1970.
    pub clock: Clock,
    /// Called when the log cannot be written or an entry cannot be applied.
    pub fatal: Fatal,
}

impl RaftOptions {
    /// The defaults for a group of one. A snapshot every 20,000 entries or 256 MiB limits the replay at a restart to a
    /// few seconds. Entries use the system clock, and a log failure aborts the process.
    pub fn new(dir: &Path, server: ServerId, shard: ShardId) -> RaftOptions {
        let hook = quarry_common::test_hooks::value("SNAPSHOT_ENTRIES");
        let snapshot_entries = hook.and_then(|text| text.parse().ok()).unwrap_or(20_000);
        RaftOptions {
            dir: dir.to_owned(),
            server,
            shard,
            network: Network::none(),
            told_of: BTreeMap::new(),
            snapshot_entries,
            snapshot_len: 256 << 20,
            kept_entries: snapshot_entries / 20,
            kept_len_max: 16 << 30,
            timing: Timing::default(),
            clock: Arc::new(|| Nanos::now().micros()),
            fatal: end_process(dir),
        }
    }
}

pub(super) fn openraft_config(options: &RaftOptions) -> Result<openraft::Config> {
    let millis = |time: Duration| time.as_millis() as u64;
    let timing = options.timing;
    let config = openraft::Config {
        cluster_name: format!("shard-{}", options.shard),
        heartbeat_interval: millis(timing.heartbeat()),
        // With its election timer off, openraft uses these two only as the vote timeout and the lease.
        election_timeout_min: millis(timing.vote_timeout()),
        election_timeout_max: millis(timing.vote_lease()),
        enable_elect: false,
        enable_heartbeat: false,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
        // `Retention` purges instead.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    };
    let mut config = config.validate().map_err(|error| {
        let text = format!("invalid Raft options: {error}");
        Error::new(Code::Configuration, text)
    })?;
    // openraft also uses its heartbeat interval as the timeout of every append, which a distant member cannot meet.
    // `ElectionTimer` triggers the heartbeats instead, so the validation's bound on the interval does not apply.
    config.heartbeat_interval = millis(timing.append_timeout());
    Ok(config)
}
