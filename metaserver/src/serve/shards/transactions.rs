//! Connects mutations, schedules and the dropping of shadows to the [transactions](crate::shards::planner) across shards.

use crate::serve::ShardService;
use crate::serve::requests::publishing::Mutation;
use crate::shards::link::BoxFuture;
use crate::shards::planner::{self, Leader};
use crate::shards::reads;
use quarry_common::Result;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::Op;
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::namespace::placement;
use quarry_metaserver_state::shards::prepared;
use std::sync::Arc;
use std::time::Duration;

/// The interval between attempts to drop shadows. It delays the purging of directories and trees that span shards.
const DROP_SHADOWS_EVERY: Duration = Duration::from_secs(5);

/// Drops the shadows of this shard's removed directories until it is dropped.
pub(in crate::serve) async fn drop_shadows(service: Arc<ShardService>) {
    loop {
        tokio::time::sleep(DROP_SHADOWS_EVERY).await;
        if matches!(service.is_sharded(), Ok(true))
            && let Err(error) = service.as_leader().drop_shadows().await
        {
            tracing::warn!(%error, "cannot drop the shadows of removed directories");
        }
    }
}

impl ShardService {
    pub(in crate::serve) fn as_leader(&self) -> Leader<'_> {
        Leader {
            host: self,
            driver: &self.shards.commits,
            planner: &self.shards.planner,
        }
    }

    fn is_sharded(&self) -> Result<bool> {
        Ok(!self.is_first() || shard_table::count(&*self.kv)? > 1)
    }

    /// Applies a mutation in the shards that it needs.
    ///
    /// # Errors
    /// Those of [`ShardService::propose_after_recalls`] and [`Leader::coordinate`].
    pub(in crate::serve) async fn mutate_anywhere(
        self: &Arc<Self>,
        revision: Revision,
        mut mutation: Mutation,
    ) -> Result<Reply> {
        if self.is_sharded()? {
            if revision == Revision::V1 {
                // Such a client watches only this shard, so it would cache the inodes of others for ever.
                if mutation
                    .op
                    .main_inode()
                    .is_some_and(|inode| inode.shard() != self.shard())
                {
                    return Err(reads::upgrade());
                }
                placement::keep_local(&*self.kv, &mut mutation.op)?;
            }
            return Box::pin(self.mutate_in_shards(mutation)).await;
        }
        match self.propose_after_recalls(mutation).await? {
            // A shard was added meanwhile. No copy of the request was kept, so the client resends it.
            Reply::NeedsTransaction | Reply::Locked | Reply::Pending => Err(prepared::pending()),
            reply => Ok(reply),
        }
    }

    async fn mutate_in_shards(self: &Arc<Self>, mutation: Mutation) -> Result<Reply> {
        if let Op::MkdirInShard { shard, .. } = &mutation.op
            && shard.0 >= shard_table::count(&*self.kv)?
        {
            // This shard's copy of the table may be older than that shard.
            Box::pin(self.catch_up()).await?;
        }
        let request = planner::Mutation {
            seen: mutation.seen,
            session: mutation.session,
            number: mutation.number,
            answered_below: mutation.answered_below,
            caller: &mutation.caller,
            op: &mutation.op,
        };
        let propose = || self.mutate_copy(&mutation);
        self.as_leader().coordinate_with(&request, &propose).await
    }

    fn mutate_copy(self: &Arc<Self>, mutation: &Mutation) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(self.propose_after_recalls(mutation.clone()))
    }
}
