//! Keeps the other shards' copies of shard 0's records current, and answers the leaders' requests about chunks.

use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::shards::link::{join_all, timeout};
use crate::shards::map_copy::{self, Copier, Request, reply};
use bytes::Bytes;
use quarry_common::identity::Role;
use quarry_common::ids::{PoolId, ShardId};
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Op;
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::cluster::copies::{self, Change, Stamp};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::namespace::undelete;
use quarry_metaserver_store::Family;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The interval at which a shard asks for changes. A request that depends on a newer one fetches it at once.
const EVERY: Duration = Duration::from_secs(1);

/// How long shard 0 waits for the others to copy a change. A shard that misses it gets it with its next poll.
const ANNOUNCE_WITHIN: Duration = Duration::from_secs(2);

/// The leader's in-memory state of the copies.
#[derive(Debug, Default)]
pub(super) struct CopyState {
    copier: Copier,
    /// The copy from which the map and the capability key in memory were loaded.
    loaded: Mutex<Stamp>,
}

/// Polls shard 0 for changes, forever.
pub(in crate::serve) async fn follow_first_shard(service: Arc<ShardService>) {
    let worker = service.workers.register("map copying", Pace::Every(EVERY));
    worker.run(|| service.catch_up()).await;
}

/// Gives the silence of another shard the error `code`. With `Unreachable`, the caller would leave this leader.
pub(in crate::serve) fn if_silent(code: Code) -> impl Fn(Error) -> Error {
    move |error| match error.code {
        Code::Unreachable => Error::new(code, error.text),
        _ => error,
    }
}

impl ShardService {
    /// Answers a request from the leader of a shard, which may be this one.
    pub(super) async fn handle_plane(&self, request: Request) -> Result<Bytes> {
        let copier = &self.shards.copies.copier;
        match request {
            Request::Fetch { shard, from, index } => {
                reply(copier.send_page(self, shard, from, index).await)
            }
            Request::UsePool(pool) => reply(self.use_pool(pool).await),
            Request::CatchUp { revoked } => {
                self.catch_up().await?;
                if let Some(name) = revoked {
                    self.end_revoked_sessions(&name).await?;
                }
                reply(Ok(()))
            }
            Request::GroupChunks(query) => {
                reply(map_copy::list_own_chunks(self, copier, query).await)
            }
            Request::Referenced(chunks) => reply(self.own_referenced(&chunks).await),
            Request::Due { disk, from } => reply(self.own_due(disk, from).await),
            Request::Gone { disk, chunks } => reply(self.gone(Some(disk), chunks).await),
            Request::Has(chunks) => reply(self.doom_unreferenced(chunks).await),
            Request::Unconfirmed(disk, chunks) => {
                reply(self.examine_chunks(Some(disk), chunks).await)
            }
            Request::GroupSizes => reply(self.own_group_sizes()),
            Request::FirstExpiry => {
                let first = undelete::first(&*self.kv)?;
                reply(Ok(first.map(|(until, _)| until)))
            }
            Request::MakeRoom(bytes) => reply(self.purge_early(Nanos(i64::MAX), bytes).await),
            Request::Conversion(query) => self.answer_policy_query(query).await,
            Request::Inventory(query) => reply(map_copy::list_own_inventory(self, query).await),
        }
    }

    /// Prepares a new leader of a shard other than shard 0. With a copy it serves also while shard 0 is down.
    pub(in crate::serve) async fn begin_copying(&self) -> Result<()> {
        if !copies::has_copy(&*self.kv)? {
            self.shards.copies.copier.catch_up(self).await?;
        }
        self.load_map()
    }

    /// Copies everything that shard 0 acknowledged before the call. Does nothing in shard 0.
    ///
    /// # Errors
    /// `Overloaded` if shard 0 has no leader.
    pub(in crate::serve) async fn catch_up(&self) -> Result<()> {
        let fetched = self.shards.copies.copier.catch_up(self).await;
        let stamp = copies::stamp(&*self.kv)?;
        let mut loaded = lock(&self.shards.copies.loaded);
        if *loaded != stamp {
            self.load_map()?;
            *loaded = stamp;
        }
        fetched.map_err(if_silent(Code::Overloaded))
    }

    /// Whether a peer is a user whom only shard 0 may know so far.
    pub(in crate::serve) fn lacks_user(&self, peer: &Peer) -> Result<bool> {
        if self.is_first() || peer.name.role != Role::User {
            return Ok(false);
        }
        let user = self.kv.get(Family::Users, &keys::user(peer.name.id()))?;
        let machine = || accounts::machine(&*self.kv, peer.name.id());
        Ok(user.is_none() && machine()?.is_none())
    }

    /// Whether a receipt of `op` has an epoch or a key that this shard has not copied yet.
    pub(in crate::serve) fn lacks_records_for(&self, op: &Op) -> Result<bool> {
        let epoch = self.map().epoch;
        let next_key = crate::serve::lookup::number(&*self.kv, SystemKey::NextReceiptKey)?;
        Ok(op.receipts().any(|receipt| {
            let mut keys = receipt.macs.iter().map(|mac| u64::from(mac.key.0));
            receipt.epoch > epoch || keys.any(|key| key >= next_key)
        }))
    }

    /// Checks that chunk ids of a pool can be granted, and returns whether this grant puts the pool into use. Other
    /// shards have shard 0 do that first.
    pub(in crate::serve) async fn admit_grant(&self, id: PoolId) -> Result<bool> {
        if self.is_first() {
            return self.check_grant(id);
        }
        let is_ready = match self.map().pool(id) {
            Ok(pool) => copies::may_grant(&*self.kv, self.shard(), pool)?,
            Err(_) => false,
        };
        // A refusal must not rest on an outdated copy either.
        if is_ready && self.check_grant(id).is_ok() {
            return Ok(false);
        }
        let used = map_copy::call::<()>(self, ShardId::FIRST, Request::UsePool(id)).await;
        used.map_err(if_silent(Code::Overloaded))?;
        self.catch_up().await?;
        Ok(false)
    }

    async fn use_pool(&self, pool: PoolId) -> Result<()> {
        if self.check_grant(pool)? {
            let action = Action::Copies(Change::UsePool(pool));
            self.change_map(action).await?;
        }
        Ok(())
    }
}

impl ClusterService {
    /// In shard 0: has the other shards copy its latest changes, so that the next request to any of them sees those.
    pub(in crate::serve) async fn announce_copies(&self) {
        self.announce(None).await;
    }

    /// Like [`ClusterService::announce_copies`]. The shards also end the sessions of the user `revoked`. Returns
    /// whether all have confirmed.
    pub(in crate::serve) async fn announce(&self, revoked: Option<&str>) -> bool {
        let count = shard_table::count(&*self.kv).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the shard table");
            1
        });
        let mut calls = Vec::new();
        for shard in (1..count).map(ShardId) {
            let revoked = revoked.map(str::to_owned);
            let call = map_copy::call::<()>(&*self.shard, shard, Request::CatchUp { revoked });
            calls.push(timeout(&*self.shard, ANNOUNCE_WITHIN, call));
        }
        let mut is_complete = true;
        for (shard, outcome) in (1..count).zip(join_all(calls).await) {
            if !matches!(outcome, Some(Ok(()))) {
                tracing::warn!("shard {shard} has not copied the latest change of shard 0 yet");
                is_complete = false;
            }
        }
        is_complete
    }
}
