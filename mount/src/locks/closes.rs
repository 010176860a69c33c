//! Makes a lock free for other machines as soon as close(2) has returned.
//!
//! The kernel does not say which `flush` is the last, and does not wait for the `release` that follows it. But it has
//! queued that request by the time the call returns. So the leader asks this mount before it refuses a lock, and the
//! mount answers once it has handled its queue.

use crate::fuse::device::RequestQueue;
use crate::state::MountState;
use quarry_client::SharedFile;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::meta::lock::{Contention, ContentionPoll};
use std::collections::HashSet;
use std::sync::{Arc, Mutex, OnceLock};

/// The state for answering the leaders.
#[derive(Default)]
pub struct Closes {
    /// Set once the mount reads requests.
    pub queue: OnceLock<RequestQueue>,
    polling: Mutex<HashSet<SessionId>>,
}

impl MountState {
    /// Waits until the unlocks have begun of all closes of these files that have returned.
    pub async fn catch_up_with_closes(&self, inodes: &[InodeId]) {
        if let Some(queue) = self.closes.queue.get().filter(|_| !inodes.is_empty()) {
            queue.drain().await;
            // Readahead keeps a closed file open.
            for inode in inodes {
                self.kernel.file(*inode).wait_for_reads().await;
            }
            queue.drain().await;
        }
    }

    /// Makes sure that the leader asks before it refuses one of a file's locks. Call this before a close returns.
    pub async fn watch_contention(&self, file: &SharedFile) {
        let Some(session) = file
            .lock_session()
            .filter(|session| !lock(&self.closes.polling).contains(session))
        else {
            return;
        };
        let poll = ContentionPoll {
            session,
            handled: Vec::new(),
            waits: false,
        };
        if let Ok(first) = Box::pin(self.client.poll_contention(poll)).await
            && let Some(state) = self.itself.upgrade()
            && lock(&self.closes.polling).insert(session)
        {
            task::spawn(state.answer_contentions(session, first));
        }
    }

    async fn answer_contentions(self: Arc<Self>, session: SessionId, first: Vec<Contention>) {
        let mut next = Ok(first);
        while let Ok(handled) = next {
            let inodes: Vec<InodeId> = handled.iter().map(|one| one.inode).collect();
            self.catch_up_with_closes(&inodes).await;
            next = self
                .client
                .poll_contention(ContentionPoll {
                    session,
                    handled,
                    waits: true,
                })
                .await;
        }
        lock(&self.closes.polling).remove(&session);
    }
}
