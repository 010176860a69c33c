//! The layout of a metaserver's directory. Shard 0 has its files at the top, and shard N the same files in `shards/N/`.

use super::WARN_AGAIN_AFTER;
use quarry_common::durable::sync_directory;
use quarry_common::ids::ShardId;
use quarry_common::limits::SHARDS_MAX;
use quarry_common::worker::{Pace, Workers};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{DAMAGED, SYNCED};
use quarry_metaserver_store::{io_error, warning};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The directory of the shards other than shard 0.
const SHARDS: &str = "shards";

/// The extension of a replica's directory while it is being deleted.
const REMOVED: &str = "removed";

/// The interval between checks of the free space. A disk can fill in minutes.
const CHECK_SPACE_EVERY: Duration = Duration::from_secs(5);

/// The directory of a shard's replica in the metaserver directory `dir`.
pub(crate) fn shard_dir(dir: &Path, shard: ShardId) -> PathBuf {
    match shard {
        ShardId::FIRST => dir.to_owned(),
        _ => dir.join(SHARDS).join(shard.to_string()),
    }
}

/// The shards other than shard 0 that have a replica in `dir`. Finishes deletions that a crash interrupted.
pub(super) fn stored_shards(dir: &Path) -> Result<Vec<ShardId>> {
    let mut stored = Vec::new();
    if dir.join(SHARDS).exists() {
        for shard in (1..SHARDS_MAX).map(ShardId) {
            let replica = shard_dir(dir, shard);
            let removed = replica.with_extension(REMOVED);
            remove_tree(&removed)
                .map_err(|error| io_error(&removed, "cannot be removed", error))?;
            stored.extend(replica.exists().then_some(shard));
        }
    }
    Ok(stored)
}

/// Deletes the directory of a replica. It is renamed first, so that a crash cannot leave what looks like a damaged one.
pub(super) fn remove_replica(replica: &Path) -> io::Result<()> {
    let removed = replica.with_extension(REMOVED);
    remove_tree(&removed)?;
    match std::fs::rename(replica, &removed) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        renamed => renamed?,
    }
    sync_directory(removed.parent().unwrap_or(&removed))?;
    remove_tree(&removed)
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Logs a warning every minute while the disk of the directory is nearly full.
pub(super) fn monitor_disk_space(
    dir: PathBuf,
    workers: &Workers,
) -> impl Future<Output = ()> + use<> {
    let worker = workers.register("disk space", Pace::Every(CHECK_SPACE_EVERY));
    async move {
        loop {
            worker.record(Ok(()));
            match warning(&dir) {
                Some(message) => {
                    tracing::warn!("{message}");
                    tokio::time::sleep(WARN_AGAIN_AFTER).await;
                }
                None => worker.tick().await,
            }
        }
    }
}

pub(super) fn create_directory(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).map_err(|error| {
        let text = format!(
            "cannot create the metaserver directory '{}': check its path and permissions",
            dir.display()
        );
        Error::new(Code::Configuration, text).with_source(error)
    })
}

/// The entries that a metaserver creates in its directory.
const OWN: [&str; 8] = [
    DAMAGED,
    "log",
    "members",
    "new",
    SHARDS,
    "snapshots",
    "state",
    SYNCED,
];

/// Whether a directory holds the state of a metaserver, or a part of it.
pub fn has_state(dir: &Path) -> bool {
    let has_some = |part: &str| {
        let mut entries = std::fs::read_dir(dir.join(part)).into_iter().flatten();
        entries.next().is_some()
    };
    has_some("state") || has_some("log") || has_some(DAMAGED) || dir.join(SYNCED).exists()
}

/// Checks that a directory holds a metaserver's state, or nothing but keys, configuration and `lost+found`.
///
/// # Errors
/// `Configuration`, naming an entry that belongs to something else.
pub fn check_directory(dir: &Path) -> Result<()> {
    let failed = |error: std::io::Error| {
        let text = format!("cannot list the metaserver directory '{}'", dir.display());
        Error::new(Code::Configuration, text).with_source(error)
    };
    let mut foreign = None;
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let name = name.to_string_lossy();
        if OWN.contains(&&*name) {
            return Ok(());
        }
        let is_nobodys = name == "lost+found"
            || name.starts_with("dashboard-events.")
            || name.ends_with(".pem")
            || name.ends_with(".toml");
        if !is_nobodys {
            foreign = Some(name.into_owned());
        }
    }
    let Some(foreign) = foreign else {
        return Ok(());
    };
    let text = format!(
        "'{}' contains '{foreign}' and no metaserver data: set 'dir' to this metaserver's \
         directory, or to an empty one for a new metaserver",
        dir.display()
    );
    Err(Error::new(Code::Configuration, text))
}
