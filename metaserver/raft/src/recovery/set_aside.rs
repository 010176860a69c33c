//! Moves damaged files to `DIR/damaged/N/`, where an operator can still examine them. `N` counts up.

use crate::log::SYNCED;
use quarry_common::Result;
use quarry_common::durable::{create_directory, sync_directory};
use quarry_metaserver_store::io_error;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The directory of the files that were set aside.
pub const DAMAGED: &str = "damaged";

/// The number of sets that are kept. Each is as large as the metadata.
const KEPT: usize = 2;

/// Sets the log, the state and the snapshots aside, and returns their new directory. `synced` goes last, so that an
/// interrupted move still counts as damage.
pub(super) fn set_aside(dir: &Path) -> Result<PathBuf> {
    move_parts(dir, &["log", "state", "snapshots", SYNCED])
}

/// Sets only the snapshots aside. Raft makes a new one when it needs it.
pub fn set_snapshots_aside(dir: &Path) -> Result<PathBuf> {
    move_parts(dir, &["snapshots"])
}

fn move_parts(dir: &Path, parts: &[&str]) -> Result<PathBuf> {
    let all = dir.join(DAMAGED);
    let moved = || -> io::Result<PathBuf> {
        create_directory(&all)?;
        let mut numbers: Vec<u32> = Vec::new();
        for entry in fs::read_dir(&all)? {
            let name = entry?.file_name();
            numbers.extend(name.to_str().and_then(|name| name.parse::<u32>().ok()));
        }
        numbers.sort_unstable();
        let next = numbers.last().map_or(1, |last| last.saturating_add(1));
        let to = all.join(next.to_string());
        create_directory(&to)?;
        for part in parts {
            match fs::rename(dir.join(part), to.join(part)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                renamed => renamed?,
            }
            sync_directory(&to)?;
            sync_directory(dir)?;
        }
        for old in numbers.iter().rev().skip(KEPT - 1) {
            let old = all.join(old.to_string());
            if let Err(error) = fs::remove_dir_all(&old) {
                tracing::warn!(%error, "cannot remove {}", old.display());
            }
        }
        Ok(to)
    };
    moved().map_err(|error| io_error(&all, "cannot take the damaged files", error))
}
