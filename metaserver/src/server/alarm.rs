//! Collects the storage failures of a running metaserver for its supervisor.

use quarry_common::{Code, Error};
use quarry_metaserver_raft::Raft;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::watch;

/// Holds the first failure.
#[derive(Default)]
pub(super) struct Alarm {
    failure: watch::Sender<Option<Error>>,
    raft: OnceLock<Weak<Raft>>,
}

impl Alarm {
    /// An alarm for another shard's replica. A failure that either reports stops the whole metaserver.
    pub(super) fn for_other_shard(&self) -> Alarm {
        Alarm {
            failure: self.failure.clone(),
            raft: OnceLock::new(),
        }
    }

    /// Sets the member that tells whether there are others to rebuild from.
    pub(super) fn attach(&self, raft: &Arc<Raft>) {
        self.raft.get_or_init(|| Arc::downgrade(raft));
    }

    /// Reports a failure after which the metaserver must stop.
    pub(super) fn raise(&self, error: &Error) {
        self.failure.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert_with(|| error.clone());
            is_first
        });
    }

    /// Reports a failed read, and returns the error for the request that met it.
    ///
    /// A sole metaserver keeps serving the rest of its state, since nothing could replace it. Any other stops, and its
    /// clients retry at the next leader.
    pub(super) fn read_failed(&self, error: Error) -> Error {
        let raft = self.raft.get().and_then(Weak::upgrade);
        if let Some(raft) = raft.filter(|raft| raft.is_alone() && !raft.is_rebuilding()) {
            if error.code == Code::ChecksumMismatch {
                raft.note_damage(&error);
            }
            return error;
        }
        self.raise(&error);
        let text = format!("this metaserver is restarting: {}", error.text);
        Error::new(Code::Stopping, text)
    }

    /// The failure, if there has been one.
    pub(super) fn failure(&self) -> Option<Error> {
        self.failure.borrow().clone()
    }

    /// Waits for a failure. Cancel-safe.
    pub(super) async fn raised(&self) -> Error {
        let mut changes = self.failure.subscribe();
        loop {
            if let Some(failure) = self.failure() {
                return failure;
            }
            // The sender lives as long as `self`.
            changes.changed().await.ok();
        }
    }
}
