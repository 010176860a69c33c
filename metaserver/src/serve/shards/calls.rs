//! The messages between the leaders of shards, and their dispatch.
//!
//! A [`MetaBody::Shard`](quarry_common::wire::meta::MetaBody::Shard) holds an encoded [`Call`], and the reply holds the
//! encoded value that each variant names. A call may arrive more than once.

use super::cuts::LogCall;
use super::exports::ExportCall;
use crate::serve::ShardService;
use crate::serve::requests::caller::Peer;
use crate::shards::link::{self, BoxFuture};
use crate::shards::planner;
use bytes::Bytes;
use quarry_common::identity::Role;
use quarry_common::ids::{DiskId, InodeId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::shards::ShardTable;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_raft::GroupMember;
use quarry_metaserver_state::engine::sharding::cancellation::{Cancellations, Step};
use quarry_metaserver_state::engine::sharding::shard_table::{self, Change};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::read::census::reclaimable;
use quarry_metaserver_state::shards::prepared::Part;
use quarry_metaserver_store::blocking;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The time for a call whose caller can do without the reply, such as one for `quarry status`.
pub(in crate::serve) const SHORT_CALL: Duration = Duration::from_secs(1);

/// The time for a call that must outlast an election. A client's attempt lasts five seconds.
pub(in crate::serve) const LONG_CALL: Duration = Duration::from_secs(3);

/// An upper bound for the requests of [`link`], whose callers have shorter timeouts of their own.
const INTERSHARD_CALL: Duration = Duration::from_secs(10);

/// A request to the leader of a shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::serve) enum Call {
    /// Only a leader answers. Reply: `()`.
    Ping,
    /// An encoded [`link::Request`]. Reply: that of [`link::handle`].
    Intershard(Bytes),
    /// To shard 0. Reply: the shard table and all metaservers.
    Table,
    /// To shard 0: a shard reports that it has started, or has other voters. Reply: `()`.
    Change(Change),
    /// Reply: the members of the shard's Raft group.
    Members,
    /// Reply: `ShardTotals`.
    Totals {
        /// Whether to count the orphans too.
        scans: bool,
    },
    /// Reply: the shard's warnings.
    Warnings,
    /// Reply: `ShardReport`.
    Report,
    /// Reply: a `DashboardReply` with the shard's schedules that this user may see.
    Schedules(Caller),
    /// A step of a checkpoint.
    Export(ExportCall),
    /// To shard 0, from feature level 3 on. Reply: `Cancellations`.
    Cancellations,
    /// To shard 0, from feature level 3 on. Reply: `()`.
    Cancellation(Step),
    /// Reply: `Usage`. A leader before release 0.3.0 refuses it as malformed.
    Usage,
    /// From shard 0, at feature level 3: disks are short of space. Reply: the bytes that are about to be freed, as `u64`.
    Pressure {
        /// How short.
        pressure: Pressure,
        /// The bytes that would be enough.
        wanted: u64,
    },
    /// From feature level 3 on. Reply: what this part of a transaction would add to quotas, as `Vec<Demand>`.
    Forecast(Box<Part>),
    /// Reply: `Option<Skipped>`. A leader before release 0.3.0 refuses it as malformed.
    ConversionSkipped,
    /// To shard 0, from feature level 3 on. Reply: the age of the oldest protected checkpoint, as `Option<Duration>`.
    ProtectedAge,
    /// From shard 0, at feature level 3: a step of the metadata archive.
    Log(LogCall),
    /// From shard 0, at feature level 3. Reply: the deleted entries that expire first, as `Expiries`.
    Expiries,
    /// From shard 0, at feature level 3: purges deleted entries early. Reply: their bytes, as `u64`.
    Purge {
        /// Entries that expire later are kept.
        through: Nanos,
        /// The bytes that are enough.
        room: u64,
    },
    /// From shard 0, at feature level 4. Reply: a `reclaimable::Page` of the items that would free space on these disks.
    Reclaimable(BTreeSet<DiskId>, reclaimable::Cursor),
    /// From shard 0, at feature level 4: purges deleted entries of such a page. Reply: `()`.
    PurgeDeleted(Vec<Vec<u8>>),
    /// From shard 0, at feature level 4. Reply: `DueDisks`.
    DueDisks,
    /// Reply: `BackupStatus`. A leader before release 0.5.0 refuses it as malformed.
    Backups,
    /// From feature level 5 on: paths from directories of the shard. Reply: a `backups::Lookup` for each.
    BackupPaths(Vec<(InodeId, Vec<u8>)>),
}

/// The watermark that a pool has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::serve) enum Pressure {
    /// Garbage is deleted early.
    Low,
    /// Deleted files are purged early too.
    Critical,
}

fn encoded<T: Serialize>(value: T) -> Result<Bytes> {
    Ok(codec::encode(&value).into())
}

impl ShardService {
    /// Sends an encoded [`link::Request`] to the leader of a shard, and returns the reply.
    ///
    /// # Errors
    /// Those of the handler, or `Unreachable` if no leader answered. The request may then have been handled.
    pub(super) async fn send_to_shard(&self, to: ShardId, request: Bytes) -> Result<Bytes> {
        self.shards.hold.pass().await;
        let call = Call::Intershard(request);
        self.exchange(to, call, INTERSHARD_CALL).await
    }

    /// Sends a call to the leader of a shard, and decodes the reply. Fails like [`ShardService::send_to_shard`].
    pub(in crate::serve) async fn ask_shard<R: DeserializeOwned>(
        &self,
        to: ShardId,
        call: Call,
        limit: Duration,
    ) -> Result<R> {
        let reply = self.exchange(to, call, limit).await?;
        codec::decode("a shard's reply", &reply)
    }

    /// Sends a call to all shards but shard 0 at once, and returns the replies in the order of the shards.
    pub(in crate::serve) async fn ask_other_shards<R: DeserializeOwned>(
        &self,
        call: Call,
        limit: Duration,
    ) -> Result<Vec<(ShardId, Result<R>)>> {
        let count = shard_table::count(&*self.kv)?;
        let mut calls = Vec::new();
        for shard in 1..count {
            calls.push(self.exchange(ShardId(shard), call.clone(), limit));
        }
        let replies = link::join_all(calls).await.into_iter();
        let replies = replies.map(|reply| codec::decode("a shard's reply", &reply?));
        Ok((1..count).map(ShardId).zip(replies).collect())
    }

    /// The current shard table and all metaservers, from the leader of shard 0.
    pub(crate) async fn current_shard_table(&self) -> Result<(ShardTable, Vec<GroupMember>)> {
        self.ask_shard(ShardId::FIRST, Call::Table, LONG_CALL).await
    }

    /// The current members of a shard's Raft group, from its leader.
    pub(crate) async fn current_members(&self, shard: ShardId) -> Result<Vec<GroupMember>> {
        self.ask_shard(shard, Call::Members, LONG_CALL).await
    }

    /// Has shard 0 record a change in the shard table.
    pub(super) async fn report_change(&self, change: Change) -> Result<()> {
        self.ask_shard(ShardId::FIRST, Call::Change(change), LONG_CALL)
            .await
    }

    /// The cancelled shards in this process's replica of shard 0, which may be outdated.
    pub(crate) fn local_cancellations(&self) -> Result<Cancellations> {
        Cancellations::load(&*self.first().kv)
    }

    /// The cancelled shards, from the leader of shard 0.
    pub(crate) async fn current_cancellations(&self) -> Result<Cancellations> {
        self.ask_shard(ShardId::FIRST, Call::Cancellations, LONG_CALL)
            .await
    }

    /// Has shard 0 apply a step that follows the cancellation of a shard.
    pub(crate) async fn report_step(&self, step: Step) -> Result<()> {
        self.ask_shard(ShardId::FIRST, Call::Cancellation(step), LONG_CALL)
            .await
    }

    /// Answers an encoded call from another process.
    pub(in crate::serve) async fn handle_call(&self, peer: &Peer, call: &[u8]) -> Result<Bytes> {
        if peer.name.role != Role::Metaserver {
            let text = format!("{} may not act as a shard", peer.name);
            return Err(Error::new(Code::WrongRole, text));
        }
        // A metaserver that was removed, or replaced by a restore, still has a valid certificate.
        let id = peer.name.server_id()?;
        if id == self.own_id()? || self.known_metaservers().iter().all(|known| known.id != id) {
            let text = format!("metaserver {id} is not a member of this cluster");
            return Err(Error::new(Code::Unreachable, text));
        }
        self.answer_call(codec::decode("a shard's request", call)?)
            .await
    }

    /// Answers a call if this service leads. The future is boxed because a handler may call further shards.
    pub(super) fn answer_call(&self, call: Call) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            self.check_leading()?;
            match call {
                Call::Ping => encoded(()),
                Call::Intershard(request) => {
                    let reply = link::handle(self, &request).await;
                    self.shards.hold.pass().await;
                    reply
                }
                call => Box::pin(self.answer_control(call)).await,
            }
        })
    }

    async fn answer_control(&self, call: Call) -> Result<Bytes> {
        self.consensus.read_barrier().await?;
        match call {
            Call::Table if self.is_first() => {
                encoded((shard_table::table(&*self.kv)?, self.consensus.members()))
            }
            Call::Change(change) if self.is_first() => {
                self.propose(Version::default(), Action::Shards(change))
                    .await?;
                encoded(())
            }
            Call::Cancellations if self.is_first() => encoded(self.local_cancellations()?),
            Call::Cancellation(step) if self.is_first() => {
                self.propose(Version::default(), Action::ShardCancellation(step))
                    .await?;
                encoded(())
            }
            Call::Members => encoded(self.consensus.members()),
            Call::Totals { scans } => encoded(self.shard_totals(scans).await?),
            Call::Usage => encoded(self.own_usage().await),
            Call::Pressure { pressure, wanted } => encoded(self.handle_pressure(pressure, wanted)?),
            Call::Reclaimable(disks, from) => encoded(self.reclaimable(&disks, &from)?),
            Call::PurgeDeleted(keys) => encoded(self.purge_deleted(keys).await?),
            Call::DueDisks => encoded(self.own_due_disks().await?),
            Call::Backups => encoded(self.own_backup_status().await?),
            Call::BackupPaths(paths) => encoded(blocking(|| self.look_up_backups(&paths))?),
            Call::Expiries => encoded(self.expiries()?),
            Call::Purge { through, room } => encoded(self.purge_early(through, room).await?),
            Call::ConversionSkipped => encoded(self.own_skipped()),
            Call::Forecast(part) => encoded(planner::forecast(&*self.kv.view(), &part)?),
            Call::Warnings => encoded(self.shard_warnings()?),
            Call::Report => encoded(self.shard_report().await?),
            Call::Schedules(caller) => encoded(blocking(|| self.visible_schedules(&caller))?),
            Call::ProtectedAge => encoded(self.answer_protected_age().await?),
            Call::Log(call) => self.answer_log(call),
            Call::Export(call) => self.answer_export(call),
            Call::Ping
            | Call::Intershard(_)
            | Call::Table
            | Call::Change(_)
            | Call::Cancellations
            | Call::Cancellation(_) => {
                let text = format!("shard {} cannot answer {call:?}", self.shard());
                Err(Error::malformed(text))
            }
        }
    }
}
