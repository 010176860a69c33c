//! The steps around the proposal of a mutation: checks before it, and invalidation and signing after it.

use super::caller::Peer;
use super::publishing::Mutation;
use crate::serve::{ShardService, lookup};
use quarry_common::ids::{ChunkId, PoolId, Version};
use quarry_common::sync::lock;
use quarry_common::token::{Access, Capability};
use quarry_common::trace::{self, Phase};
use quarry_common::wire::meta::delegation::DelegationReply;
use quarry_common::wire::meta::{Op, OpReply, RangeGrant, Shown, Watched, shown_by_op};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::pools;
use quarry_metaserver_state::format::keys::SystemKey;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::read;
use std::sync::Arc;
use std::time::Instant;

impl ShardService {
    /// Applies a mutation, and returns once every other client that cached the affected items has acknowledged their
    /// invalidation or dropped its cache. A process on any host that learns of the change from its author therefore sees
    /// it.
    pub(super) async fn mutate_and_invalidate(
        self: &Arc<Self>,
        peer: &Peer,
        mutation: Mutation,
        watched: &mut Option<Watched>,
    ) -> Result<Reply> {
        let overwritten = self.admit_overwrites(&mutation.op).await?;
        let request = (mutation.session, mutation.number);
        let watch = peer.watch();
        let op = watch.map(|_| mutation.op.clone());
        self.invalidations.table().begin(watch, request);
        let mut reply = if matches!(mutation.op, Op::Lock { .. } | Op::Unlock { .. }) {
            Box::pin(self.mutate_lock(peer, mutation)).await
        } else {
            match self.check_lock(peer, request, &mutation.op).await {
                Ok(()) => {
                    self.mutate_anywhere(peer.connection.revision(), mutation)
                        .await
                }
                Err(refused) => Err(refused),
            }
        };
        if reply.is_ok() {
            self.handle_overwritten(overwritten);
        }
        if let Ok(Reply::Op(OpReply::Delegation(DelegationReply::Adopted(adoption)))) = &reply
            // A client may have read the directory between its admission and its adoption.
            && let Err(error) = Box::pin(self.evict_elsewhere(request, adoption.attr.inode)).await
        {
            reply = Err(Error::new(Code::UnknownOutcome, error.text));
        }
        let told = self.invalidations.table().told(request);
        if let Some(mut told) = told {
            let _timer = trace::phase(Phase::Invalidate);
            while told.changed().await.is_ok() {}
        }
        let untracked = self.invalidations.table().untracked_for(Instant::now());
        if let Some(rest) = untracked.filter(|_| reply.is_ok()) {
            tokio::time::sleep(rest).await;
        }
        let mut shown = Vec::new();
        let mut after = Vec::new();
        if let (Some(op), Ok(Reply::Op(reply))) = (&op, &reply) {
            shown = shown_by_op(op, reply);
            // This view may include later changes by other clients. `finish` lists those in the reply.
            let changed = self.invalidations.table().changed_here(request);
            match read::attrs(&*self.kv.view(), &changed) {
                Ok(attrs) => after = attrs,
                // The client fetches them itself. A metaserver that cannot read its state soon stops serving.
                Err(error) => tracing::warn!(%error, "cannot read the changed inodes"),
            }
            // Omit unlinked inodes, so that the client that removed them gets no invalidation when they are purged.
            after.retain(|attr| attr.links > 0);
        }
        shown.extend(
            after
                .iter()
                .map(|attr| Shown::Inode(attr.inode, Some(attr))),
        );
        let known = self.invalidations.table().finish(request, &shown);
        let known = known.map(|known| Watched { after, ..known });
        // `None` makes the client drop its whole cache. A refused mutation does not need that: it changed nothing, even
        // if the refusal comes from the reply cache.
        let is_refused = reply
            .as_ref()
            .is_err_and(|error| error.code != Code::UnknownOutcome);
        if !is_refused || known.is_some() {
            *watched = known;
        }
        reply
    }

    /// The version that a client claims to have seen, capped at this shard's newest. A client sends each shard only that
    /// shard's versions, so a greater one is false, and would move the time of all later changes ahead.
    pub(super) fn seen(&self, claimed: Version) -> Result<Version> {
        let last = lookup::number(&*self.kv, SystemKey::LastVersion)?;
        Ok(claimed.min(Version(last)))
    }

    /// Adds the credentials that the state machine leaves out of replies: the write capability for a range of chunk
    /// ids, and the signatures of open-file tokens.
    pub(super) fn complete(&self, peer: &Peer, reply: OpReply) -> Result<OpReply> {
        Ok(match reply {
            OpReply::Range(RangeGrant { range, .. }) => {
                let key = self.capability_key()?;
                let last = ChunkId(range.first.0 + u64::from(range.count.max(1)) - 1);
                let chunks = range.first..=last;
                let capability = Capability::issue(
                    &key,
                    &peer.certificate,
                    Access::Write,
                    range.pool,
                    chunks,
                    self.capability_expiry(),
                );
                OpReply::Range(RangeGrant { range, capability })
            }
            OpReply::List(replies) => {
                let replies = replies.into_iter().map(|reply| self.complete(peer, reply));
                OpReply::List(replies.collect::<Result<_>>()?)
            }
            OpReply::Delegation(reply) => OpReply::Delegation(self.sign_openings(peer, reply)),
            OpReply::Made { attr, opening } => OpReply::Made {
                attr,
                opening: self.sign(peer, opening),
            },
            other => other,
        })
    }

    /// Checks that a pool is writable, and returns whether this is its first grant. Until a pool is in use, its members
    /// are reassigned whenever a dataserver registers. After that they are kept, so the first grant is refused until
    /// all expected dataservers have registered.
    pub(in crate::serve) fn check_grant(&self, id: PoolId) -> Result<bool> {
        let map = self.map();
        let pool = map.pool(id)?;
        if pool.in_use {
            let least = pool.redundancy.min_members();
            let rows = map.rows.get(&id).map_or(&[][..], Vec::as_slice);
            let (mut writable, key) = (lock(&self.handlers.writable), Some((map.epoch, id)));
            if *writable != key && rows.iter().any(|row| row.present() < least) {
                return Err(pools::too_few(&map.topology, pool));
            }
            *writable = key;
            return Ok(false);
        }
        let removed =
            quarry_metaserver_state::cluster::map_state::retirement::removed_servers(&*self.kv)?;
        let here = map.topology.servers.len() + removed.len();
        if here >= self.settings.dataservers_wanted {
            return Ok(true);
        }
        let text = format!(
            "only {here} of {} dataservers have registered: start the others before writing the first file",
            self.settings.dataservers_wanted
        );
        Err(Error::new(Code::TooFewDisks, text))
    }

    /// Refuses a client's request for chunk ids of an erasure pool.
    pub(super) fn check_replicated(&self, id: PoolId) -> Result<()> {
        match self.map().topology.pools.get(&id) {
            Some(pool) if pool.redundancy.scheme().is_some() => {
                let text = format!(
                    "pool '{}' is erasure-coded and accepts no writes: write to the replicated pool, and let a \
                     policy convert the files ('quarry policy set')",
                    pool.name
                );
                Err(Error::new(Code::Invalid, text))
            }
            Some(_) | None => Ok(()),
        }
    }
}
