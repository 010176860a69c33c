//! Answers the reads of clients, and tracks which items they may cache from the replies.

use super::caller::Peer;
use crate::serve::ShardService;
use crate::shards::reads::{self, LockWait};
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::token::{Access, Capability, OpenFileToken};
use quarry_common::trace::{self, Phase};
use quarry_common::wire::Revision;
use quarry_common::wire::meta::{Caller, Read, ReadReply, Watched, shown_by_read};
use quarry_common::{Code, Result};
use quarry_metaserver_state::read;
use quarry_metaserver_store::KvRead;

impl ShardService {
    /// Answers a read. For a client with an invalidation stream, `watched` receives the concurrent changes.
    pub(super) async fn answer_read(
        &self,
        peer: &Peer,
        (act_as, opened): (Option<Caller>, &[OpenFileToken]),
        read: &Read,
        watched: &mut Option<Watched>,
    ) -> Result<ReadReply> {
        let share = self.share(peer, act_as.as_ref());
        let admitted = self.handlers.queues.read(share).await?;
        let timer = trace::phase(Phase::Barrier);
        self.consensus.read_barrier().await?;
        // A wait for a recall or for another shard must not use up the user's slots.
        drop((timer, admitted));
        let caller = self.caller(peer, act_as, opened)?;
        if let Some(dir) = reads::compared_with_present(read) {
            Box::pin(self.recall_below(dir)).await?;
        }
        let watch = peer.watch();
        let answer = |state: &dyn KvRead| {
            reads::own_part(state, read, |state| {
                self.read_state(state, peer, &caller, read)
            })
        };
        let mut wait = LockWait::default();
        let (point, own) = loop {
            let (point, own) = self
                .read_recalling(peer, share, watch, read, &answer)
                .await?;
            if let Some(own) = own.transpose() {
                break (point, own);
            }
            Box::pin(wait.pause(self)).await?;
        };
        let mut result = match own {
            Ok(own) if !own.others.is_empty() => {
                Box::pin(reads::complete(self, &caller, read, own)).await
            }
            own => own.map(|own| own.reply),
        };
        if let Some(watch) = watch {
            let shown = shown_by_read(read, result.as_ref());
            let since = self
                .invalidations
                .table()
                .handle_shown(watch, point, &shown);
            *watched = since.map(|since| Watched {
                since,
                ..Watched::default()
            });
        }
        if leaves_shard(&result) && peer.connection.revision() == Revision::V1 {
            result = Box::pin(reads::for_older_client(self, &caller, read.view(), result)).await;
            if let (Some(watched), Ok(ReadReply::Page(page))) = (watched, &result) {
                // This shard cannot invalidate their attributes, so the client must not cache them.
                let inodes = page.entries.iter().map(|entry| entry.inode);
                let is_remote = |inode: &InodeId| inode.shard() != self.shard();
                watched.since.inodes.extend(inodes.filter(is_remote));
            }
        }
        result
    }

    /// Reads this shard's state, and signs what the reply grants.
    pub(super) fn read_state(
        &self,
        state: &dyn KvRead,
        peer: &Peer,
        caller: &Caller,
        read: &Read,
    ) -> Result<ReadReply> {
        let key = self.capability_key()?;
        let expires_at = self.capability_expiry();
        let capability = |pool: PoolId, chunk: ChunkId| {
            Capability::issue(
                &key,
                &peer.certificate,
                Access::Read,
                pool,
                chunk..=chunk,
                expires_at,
            )
        };
        let mut reply = read::read(state, caller, read, &capability)?;
        if let ReadReply::Opened { opening, .. } = &mut reply {
            *opening = opening.take().map(|opening| self.sign(peer, opening));
        }
        Ok(reply)
    }
}

fn leaves_shard(result: &Result<ReadReply>) -> bool {
    match result {
        Ok(reply) => matches!(reply, ReadReply::Border(_)),
        Err(error) => error.code == Code::CrossDevice,
    }
}
