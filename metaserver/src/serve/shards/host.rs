//! Connects the code that works across shards to this leader's log, state, network and clock.

use super::calls::{Call, LONG_CALL};
use crate::serve::ShardService;
use crate::shards::commit;
use crate::shards::link::{BoxFuture, Host};
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::ids::{RequestNumber, SessionId, ShardId, Version};
use quarry_common::wire::meta::delegation::RECALL_READ_WAIT;
use quarry_common::wire::meta::txn::InDoubt;
use quarry_metaserver_state::format::quota_demand::Demand;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::protocol::TxnId;
use quarry_metaserver_state::shards::prepared::{self, Part};
use quarry_metaserver_store::{KvRead, blocking};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Recovers and forgets this shard's transactions until it is dropped.
pub(in crate::serve) async fn finish_transactions(service: Arc<ShardService>) {
    service.shards.commits.run(&*service).await;
}

impl ShardService {
    /// This shard's unfinished transactions.
    pub(in crate::serve) async fn in_doubt(&self) -> Result<Vec<InDoubt>> {
        commit::list(self, self.clock.now()).await
    }
}

/// Keeps a request in the invalidation table until it is dropped.
struct InFlight<'a> {
    service: &'a ShardService,
    key: (SessionId, RequestNumber),
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.service.invalidations.table().finish(self.key, &[]);
    }
}

impl Host for ShardService {
    fn shard(&self) -> ShardId {
        ShardService::shard(self)
    }

    fn propose(&self, seen: Version, action: Action) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(ShardService::propose(self, seen, action))
    }

    fn propose_and_invalidate(
        &self,
        key: (SessionId, RequestNumber),
        seen: Version,
        action: Action,
    ) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            self.invalidations.table().begin(None, key);
            let _in_flight = InFlight { service: self, key };
            let reply = ShardService::propose(self, seen, action).await?;
            let acked = self.invalidations.table().told(key);
            if let Some(mut acked) = acked {
                while acked.changed().await.is_ok() {}
            }
            // The end of a leadership ends the wait too, although clients may still have their leases.
            self.check_leading()?;
            Ok(reply)
        })
    }

    fn evict_prepared(&self, id: TxnId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if self.invalidations.table().has_caches() {
                let touched = blocking(|| prepared::touched(&*self.kv.view(), id))?;
                let acked = self
                    .invalidations
                    .table()
                    .handle_prepared(&touched, Instant::now());
                if let Some(mut acked) = acked {
                    while acked.changed().await.is_ok() {}
                }
            }
            self.check_leading()
        })
    }

    fn read(&self) -> BoxFuture<'_, Result<Box<dyn KvRead>>> {
        Box::pin(async move {
            self.consensus.read_barrier().await?;
            Ok(self.kv.view())
        })
    }

    fn view(&self) -> Box<dyn KvRead> {
        self.kv.view()
    }

    fn send(&self, to: ShardId, request: Bytes) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(self.send_to_shard(to, request))
    }

    fn recall(&self, roots: Vec<quarry_common::ids::InodeId>) -> BoxFuture<'_, ()> {
        let recalls = &self.invalidations.recalls;
        let until = Instant::now() + RECALL_READ_WAIT;
        Box::pin(async move {
            recalls.recall_all(&roots, until).await;
        })
    }

    fn forecast(&self, to: ShardId, part: Part) -> BoxFuture<'_, Result<Vec<Demand>>> {
        Box::pin(self.ask_shard(to, Call::Forecast(Box::new(part)), LONG_CALL))
    }

    fn now(&self) -> Duration {
        self.began_at.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn answer_plane(
        &self,
        request: crate::shards::map_copy::Request,
    ) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(self.handle_plane(request))
    }

    #[cfg(debug_assertions)]
    fn reach(&self, point: commit::FaultPoint) -> BoxFuture<'_, ()> {
        Box::pin(async move { quarry_common::test_hooks::hold(&point.to_string()).await })
    }
}
