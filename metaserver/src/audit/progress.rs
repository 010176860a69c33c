//! The file beside the audit log that says up to which change the log is complete. It is also the log's lock.

use quarry_common::ids::{ClusterId, Version};
use quarry_metaserver_state::engine::audit::Position;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The length of the file. It is overwritten in place, which is atomic within a sector and needs no free space.
const LEN: usize = 256;

/// How far the log is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Progress {
    /// Every change up to here has a record or a notice.
    pub position: Position,
    /// The current file has no later record before this offset.
    pub offset: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    cluster: String,
    incarnation: u16,
    version: Version,
    offset: u64,
}

/// The open and locked file.
pub(super) struct ProgressFile {
    file: File,
    cluster: ClusterId,
}

/// The file is hidden, so that patterns such as `audit.log*` match only logs.
fn path_of(log: &Path) -> PathBuf {
    let mut name = std::ffi::OsString::from(".");
    name.push(log.file_name().unwrap_or_default());
    name.push(".progress");
    log.with_file_name(name)
}

impl ProgressFile {
    /// Whether `log` has been used as an audit log before.
    pub(super) fn exists(log: &Path) -> bool {
        path_of(log).exists()
    }

    /// Opens the file of the log at `log`. There is no progress if it is new, damaged or of another cluster.
    pub(super) fn open(
        log: &Path,
        cluster: ClusterId,
    ) -> io::Result<(ProgressFile, Option<Progress>)> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.mode(0o640).open(path_of(log))?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another metaserver is writing it"),
            TryLockError::Error(error) => error,
        })?;
        let mut bytes = Vec::new();
        (&file).take(LEN as u64).read_to_end(&mut bytes)?;
        let stored = serde_json::from_slice::<Stored>(&bytes).ok();
        let stored = stored.filter(|stored| stored.cluster == cluster.to_string());
        let progress = stored.map(|stored| Progress {
            position: Position {
                incarnation: stored.incarnation,
                version: stored.version,
            },
            offset: stored.offset,
        });
        Ok((ProgressFile { file, cluster }, progress))
    }

    /// Replaces the progress, without a sync: an older one only makes the next start read more of the log.
    pub(super) fn save(&self, progress: Progress) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(&Stored {
            cluster: self.cluster.to_string(),
            incarnation: progress.position.incarnation,
            version: progress.position.version,
            offset: progress.offset,
        })?;
        bytes.resize(LEN - 1, b' ');
        bytes.push(b'\n');
        self.file.write_all_at(&bytes, 0)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

impl Drop for ProgressFile {
    fn drop(&mut self) {
        // Closing is not enough while a forked child shares the descriptor. If this fails, closing still releases it.
        self.file.unlock().ok();
    }
}
