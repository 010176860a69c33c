//! Writes the audit log: one line of JSON for each change of the namespace.
//!
//! The state machine formats the [records](quarry_metaserver_state::engine::audit) and appends them to a bounded
//! `queue`. The `writer` thread moves them into the `file`, and notes in a `progress` file up to which version that is
//! complete. Commits never wait for it. Whenever records are missing, the log gets a `notice` that says which.

mod file;
mod notice;
mod progress;
mod queue;
mod rotation;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use queue::Queue;

use quarry_common::ids::ClusterId;
use quarry_common::{Code, Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use writer::Writer;

/// How long a stopping metaserver waits for its last records to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The counters of an audit log, since its metaserver started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AuditStats {
    /// Records that were written.
    pub written: u64,
    /// Records that were dropped because the log could not take them.
    pub lost: u64,
    /// Gaps in the log, including those whose number of records is unknown.
    pub gaps: u64,
    /// Bytes that wait to be written.
    pub queued_bytes: u64,
    /// Whether the log cannot be written or rotated at present.
    pub is_failing: bool,
}

/// When the log is rotated, and how much of it is kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// The length in bytes from which a new file is started, or 0 for never.
    pub file_len: u64,
    /// The number of rotated files to keep, or 0 for all.
    pub files: usize,
}

/// An open audit log. Dropping it flushes the queue.
pub(crate) struct AuditLog {
    queue: Arc<Queue>,
}

impl AuditLog {
    /// Opens or creates the log at `path`, and starts its thread.
    ///
    /// # Errors
    /// `Configuration` if the file cannot be opened, is in use or holds something else.
    pub(crate) fn open(path: &Path, retention: Retention, cluster: ClusterId) -> Result<AuditLog> {
        let writer = Writer::open(path, retention, cluster).map_err(|error| {
            let text = format!(
                "cannot open the audit log '{}': {error}; set 'audit_log' to a file of its own \
                 in a directory that this metaserver may write",
                path.display()
            );
            Error::new(Code::Configuration, text)
        })?;
        let queue = writer.queue();
        let thread = std::thread::Builder::new().name("audit log".to_owned());
        thread.spawn(move || writer.run()).map_err(|error| {
            Error::new(Code::Io, "cannot start the audit log's thread").with_source(error)
        })?;
        Ok(AuditLog { queue })
    }

    /// The queue that takes the records.
    pub(crate) fn queue(&self) -> Arc<Queue> {
        Arc::clone(&self.queue)
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        if !self.queue.close(CLOSE_TIMEOUT) {
            tracing::warn!(
                "the audit log's disk is not responding: the log will note a gap after the next start"
            );
        }
    }
}
