//! The type configuration for openraft, and conversions of its errors.

use crate::snapshot::SnapshotCopy;
use bytes::Bytes;
use openraft::StorageIOError;
use quarry_common::ids::ServerId;
use quarry_common::note;
use quarry_common::{Code, Error};
use quarry_metaserver_store::DiskSpace;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

openraft::declare_raft_types!(
    /// An entry is an encoded [`quarry_metaserver_store::entry::Entry`], and its reply holds the encoded replies to its
    /// commands. A node id is a metaserver's id.
    pub(crate) Types: D = Bytes, R = Bytes, SnapshotData = SnapshotCopy
);

pub(crate) type NodeId = u64;
pub(crate) type LogId = openraft::LogId<NodeId>;
pub(crate) type LogEntry = openraft::Entry<Types>;
pub(crate) type Membership = openraft::StoredMembership<NodeId, openraft::BasicNode>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<NodeId, openraft::BasicNode>;
pub(crate) type StorageError = openraft::StorageError<NodeId>;

/// A boxed, fallible future, for the async methods of object-safe traits.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = quarry_common::Result<T>> + Send + 'a>>;

/// Called with the reason when this metaserver must not go on: its log cannot be written or
/// its state cannot be applied. If it returns, Raft stops and acknowledges nothing more.
pub type Fatal = Arc<dyn Fn(&Error) + Send + Sync>;

/// Aborts the process without cleanup, because its memory may be inconsistent. The files in `dir` are left as after a
/// crash.
pub fn end_process(dir: &Path) -> Fatal {
    let dir = dir.to_owned();
    Arc::new(move |error| {
        let message = exit_message(&dir, error);
        // Print the reason even if error logging is disabled.
        if tracing::enabled!(tracing::Level::ERROR) {
            tracing::error!("{message}")
        } else {
            note!("{message}")
        }
        std::process::abort();
    })
}

/// The message for a fatal error, with the remedy.
fn exit_message(dir: &Path, error: &Error) -> String {
    // The clone's text names the source.
    let why = format!("this metaserver cannot continue: {}", error.clone());
    match (error.code, DiskSpace::of(dir)) {
        (Code::DiskFull, Ok(space)) => format!("{why} ({space}), then restart this metaserver"),
        (Code::DiskFull, Err(_)) => format!("{why}, then restart this metaserver"),
        _ => why,
    }
}

/// Held by every user of a log or state. The receiver completes when the last one is dropped.
pub(crate) type Open = tokio::sync::mpsc::Sender<()>;

/// The number by which openraft knows a metaserver.
pub(crate) fn node_id(server: ServerId) -> NodeId {
    NodeId::from(server.0)
}

/// The inverse of [`node_id`], which creates all node ids. An id out of range maps to `u32::MAX`.
pub(crate) fn server_id(node: NodeId) -> ServerId {
    ServerId(u32::try_from(node).unwrap_or(u32::MAX))
}

/// Formats a log id for messages.
pub(crate) fn named(entry: Option<LogId>) -> String {
    let name = |entry: LogId| format!("entry {} of term {}", entry.index, entry.leader_id.term);
    entry.map_or_else(|| "no entry".to_owned(), name)
}

/// Converts an error to openraft's type.
pub(crate) fn any(error: Error) -> openraft::AnyError {
    // The clone's text names the source.
    openraft::AnyError::error(error.clone())
}

pub(crate) fn state_failed(error: Error) -> StorageError {
    StorageIOError::write_state_machine(any(error)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_message_for_a_full_disk_gives_free_space_and_remedy() {
        let error = Error::new(Code::DiskFull, "the Raft log /m/log cannot be written");
        let message = exit_message(Path::new("/"), &error);
        for part in ["/m/log", "MiB are free", "restart this metaserver"] {
            assert!(message.contains(part), "{part} in {message}");
        }
        let broken = Error::new(Code::Io, "a disk").with_source(std::io::Error::other("is broken"));
        let message = exit_message(Path::new("/"), &broken);
        assert_eq!(
            message,
            "this metaserver cannot continue: a disk: is broken"
        );
    }
}
