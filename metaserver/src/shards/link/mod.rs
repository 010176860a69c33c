//! The environment of everything that a leader does across shards.
//!
//! Such code is async over [`Host`]. It opens no socket, spawns no task and reads no clock by itself, so the servers
//! and the unit tests run the same code.

mod concurrent;
mod message;

pub use concurrent::{Unordered, back_off, join_all, timeout};
pub use message::{CALL_TIMEOUT, Request, call, handle};

use crate::shards::commit::FaultPoint;
use bytes::Bytes;
use quarry_common::ids::{InodeId, RequestNumber, SessionId, ShardId, Version};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::delegations::Table;
use quarry_metaserver_state::format::quota_demand::Demand;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::protocol::TxnId;
use quarry_metaserver_state::shards::prepared::Part;
use quarry_metaserver_store::KvRead;
use std::pin::Pin;
use std::time::Duration;

/// The future of a [`Host`] method. It may be dropped before it completes.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A shard's leader: its log, its state, and its way to the other shards.
pub trait Host: Send + Sync {
    /// The shard that this leader serves.
    fn shard(&self) -> ShardId;

    /// Appends a command to the shard's log, and returns its reply once it is applied. Its version is above `seen`.
    fn propose(&self, seen: Version, action: Action) -> BoxFuture<'_, Result<Reply>>;

    /// Like [`Host::propose`], but also waits until clients have dropped what the command changed from their caches.
    /// `key` is the request under which the state machine reports those changes.
    fn propose_and_invalidate(
        &self,
        _key: (SessionId, RequestNumber),
        seen: Version,
        action: Action,
    ) -> BoxFuture<'_, Result<Reply>> {
        self.propose(seen, action)
    }

    /// Waits until clients have evicted the names that a prepared transaction changes from their caches.
    #[doc(hidden)]
    fn evict_prepared(&self, _id: TxnId) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// A view of the state after a read barrier. It contains everything that was acknowledged before the call.
    fn read(&self) -> BoxFuture<'_, Result<Box<dyn KvRead>>>;

    /// A view of the state without a barrier. It is outdated if another leader has been elected.
    fn view(&self) -> Box<dyn KvRead>;

    /// Delivers a request to [`handle`] on the leader of `to`, possibly more than once, and returns the reply.
    fn send(&self, to: ShardId, request: Bytes) -> BoxFuture<'_, Result<Bytes>>;

    /// Recalls the delegations with these roots, and waits a moment for their return.
    fn recall(&self, _roots: Vec<InodeId>) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// The monotonic time since an arbitrary start.
    fn now(&self) -> Duration;

    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()>;

    /// A uniformly distributed random number.
    fn random(&self) -> u64;

    /// Answers a request about the cluster map or about chunks, which needs the leader's in-memory state.
    fn answer_plane(
        &self,
        _request: crate::shards::map_copy::Request,
    ) -> BoxFuture<'_, Result<Bytes>> {
        let code = quarry_common::Code::NotSupported;
        let error = quarry_common::Error::new(code, "this leader has no data plane");
        Box::pin(std::future::ready(Err(error)))
    }

    /// Asks the leader of `to` what a part would add to its quotas. This changes and locks nothing.
    #[doc(hidden)]
    fn forecast(&self, _to: ShardId, _part: Part) -> BoxFuture<'_, Result<Vec<Demand>>> {
        let code = quarry_common::Code::NotSupported;
        let error = quarry_common::Error::new(code, "this leader cannot divide quotas");
        Box::pin(std::future::ready(Err(error)))
    }

    /// Called between the steps of a commit, where tests inject faults.
    fn reach(&self, _point: FaultPoint) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Recalls this shard's delegations below a directory.
///
/// # Errors
/// `Overloaded` while a holder has not returned one.
pub(crate) async fn recall_below(host: &dyn Host, dir: InodeId) -> Result<()> {
    let roots: Vec<InodeId> = Table::load(&*host.view())?.below(dir).collect();
    host.recall(roots.clone()).await;
    let table = Table::load(&*host.view())?;
    if roots.iter().all(|root| table.holder(*root).is_none()) {
        return Ok(());
    }
    let text = "a write-back mount has not committed its changes below that directory yet: try \
                again when that mount responds or its session has expired";
    Err(Error::new(Code::Overloaded, text))
}
