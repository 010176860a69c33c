//! Keeps the lock of a closed file from blocking another client.
//!
//! Linux tells a mount of the last close of a file only after close(2) has returned. So before the leader refuses a lock,
//! it has the holder's mount finish the closes that its kernel has queued. Only holders that poll for this are asked.

use super::caller::Peer;
use crate::serve::ShardService;
use crate::session::LockRequest;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::limits::INVALIDATION_TIMEOUT;
use quarry_common::sync::lock;
use quarry_common::wire::meta::MetaReply;
use quarry_common::wire::meta::delegation::RECALL_POLL_WAIT;
use quarry_common::wire::meta::lock::{CONTENTIONS_MAX, Contention, ContentionPoll};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::sessions::locks::{blocker, held};
use std::collections::HashMap;
use tokio::sync::watch;
use tokio::time::timeout;

/// The unhandled contentions of each session that polls.
pub(super) type Contentions = HashMap<SessionId, watch::Sender<Vec<Contention>>>;

impl ShardService {
    /// Answers a holder's poll.
    pub(super) async fn await_contention(
        &self,
        peer: &Peer,
        poll: ContentionPoll,
    ) -> Result<MetaReply> {
        self.check_leading()?;
        let mut queue = {
            // Held, so that no queue outlives the lease.
            let leases = self.leases();
            if !leases.is_of(poll.session, peer.certificate) {
                return Err(Error::new(
                    Code::SessionLost,
                    format!("session {} has ended", poll.session),
                ));
            }
            let mut all = lock(&self.handlers.contentions);
            let queue = all.entry(poll.session).or_default();
            queue.send_modify(|queue| queue.retain(|one| !poll.handled.contains(one)));
            queue.subscribe()
        };
        let is_due = |queue: &Vec<Contention>| !poll.waits || !queue.is_empty();
        timeout(RECALL_POLL_WAIT, queue.wait_for(is_due)).await.ok();
        let first = queue
            .borrow()
            .iter()
            .take(CONTENTIONS_MAX)
            .copied()
            .collect();
        Ok(MetaReply::Contended(first))
    }

    /// Waits until no lock blocks `wanted`, or until the file of a blocking lock proves to be still open.
    pub(super) async fn await_closes(&self, wanted: LockRequest) -> Result<()> {
        let LockRequest {
            session,
            inode,
            lock,
        } = wanted;
        let mut asked = vec![session];
        loop {
            let all = held(&*self.kv, inode, lock.kind)?;
            let holder = blocker(&all, (session, lock.owner), &lock.held()).map(|by| by.holder.0);
            let Some(holder) = holder.filter(|holder| !asked.contains(holder)) else {
                return Ok(());
            };
            self.ask_holder(holder, inode).await;
            asked.push(holder);
        }
    }

    async fn ask_holder(&self, holder: SessionId, inode: InodeId) {
        let contention = Contention {
            id: rand::random(),
            inode,
        };
        let queue = lock(&self.handlers.contentions).get(&holder).map(|queue| {
            queue.send_modify(|queue| queue.push(contention));
            queue.subscribe()
        });
        let Some(mut queue) = queue else { return };
        let handled = queue.wait_for(|queue| !queue.contains(&contention));
        if timeout(INVALIDATION_TIMEOUT, handled).await.is_err() {
            // A silent holder keeps its locks, and delays no further refusal.
            lock(&self.handlers.contentions).remove(&holder);
        }
    }
}
