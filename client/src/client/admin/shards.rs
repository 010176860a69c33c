//! Lists, adds, moves and cancels metadata shards.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::shards::{
    SHARD_MEMBERS_MAX, ShardStatus, ShardTable, ShardsOp, ShardsReply,
};
use quarry_common::wire::meta::txn::InDoubt;
use std::time::{Duration, Instant};

/// The interval at which the client asks whether a new shard serves.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// How long a new shard may take to serve. It usually needs a second.
const START_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Returns the shards and their members.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn shard_table(&self) -> Result<ShardTable> {
        self.ask_for_table(ShardsOp::Table).await
    }

    /// Returns the number of shards, which is 1 in a cluster of the first release.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn shard_count(&self) -> Result<u32> {
        match self.shard_table().await {
            Err(error) if error.code == Code::NotSupported => Ok(1),
            table => table.map(|table| table.count()),
        }
    }

    /// Returns the leader, the members and the totals of each shard. A shard without a leader delays the reply by a few
    /// seconds, and has an error in place of its report.
    ///
    /// # Errors
    /// Same as [`Client::shard_table`].
    pub async fn shard_status(&self) -> Result<Vec<ShardStatus>> {
        let reply = self.admin(AdminOp::Shards(ShardsOp::Status)).await?;
        expect_reply!(reply, AdminReply::Shards(ShardsReply::Status(shards)) => shards, "the status of the shards")
    }

    /// Adds a shard on the metaservers `on`, or on up to three with the fewest shards if that is empty. Returns its
    /// number when it serves and all its members have joined. A shard cannot be removed.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 2; `NotFound` or `Invalid` for a
    /// bad list of metaservers; `Busy` if one of them is not responding, or if the shard has not started after a minute.
    pub async fn add_shard(&self, on: &[ServerId]) -> Result<ShardId> {
        let on = members(on)?;
        let until = Instant::now() + START_TIMEOUT;
        let shard = ShardId(self.shard_table().await?.count());
        let mut table = self.ask_for_table(ShardsOp::Add { shard, on }).await?;
        while table.get(shard).is_none() || !self.has_joined(shard).await? {
            if table.get(shard).is_none() && table.pending.is_none() {
                return Err(Error::new(
                    Code::NotFound,
                    format!("shard {shard} was cancelled"),
                ));
            }
            if Instant::now() > until {
                let text = format!(
                    "shard {shard} was added, but has not started on all its members: see 'quarry shard status'"
                );
                return Err(Error::new(Code::Busy, text));
            }
            tokio::time::sleep(POLL_EVERY).await;
            table = self.shard_table().await?;
        }
        // For a shard that serves, this returns when all others know of it.
        let on = Vec::new();
        self.ask_for_table(ShardsOp::Add { shard, on }).await?;
        Ok(shard)
    }

    /// Whether a shard has a leader, and every member could elect the next one.
    async fn has_joined(&self, shard: ShardId) -> Result<bool> {
        let mut all = self.shard_status().await?.into_iter();
        let Some(Ok(report)) = all.find(|one| one.shard == shard).map(|one| one.report) else {
            return Ok(false);
        };
        let mut progress = report.members.into_iter().map(|member| member.standing);
        Ok(progress.all(|progress| progress.is_some_and(|progress| !progress.is_new)))
    }

    /// Begins to move a shard to the metaservers `on`. The move is complete when its members in
    /// [`Client::shard_table`] equal its target.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotFound` for an unknown shard or metaserver; `Invalid` for shard 0,
    /// which runs on every metaserver.
    pub async fn move_shard(&self, shard: ShardId, on: &[ServerId]) -> Result<ShardTable> {
        let on = members(on)?;
        self.ask_for_table(ShardsOp::Move { shard, on }).await
    }

    /// Drops a shard that was added and has not started. The next shard gets its number.
    ///
    /// # Errors
    /// `NotPermitted` unless the user is an admin; `NotSupported` below feature level 3; `Invalid` if the shard serves.
    #[doc(hidden)]
    pub async fn cancel_shard(&self, shard: ShardId) -> Result<ShardTable> {
        self.ask_for_table(ShardsOp::Cancel(shard)).await
    }

    /// Returns the transactions across shards that `shard` has not finished.
    ///
    /// # Errors
    /// Same as [`Client::admin_in`].
    pub async fn transactions_in_doubt(&self, shard: ShardId) -> Result<Vec<InDoubt>> {
        let reply = self.admin_in(shard, AdminOp::InDoubt).await?;
        expect_reply!(reply, AdminReply::InDoubt(transactions) => transactions, "the transactions in doubt")
    }

    async fn ask_for_table(&self, op: ShardsOp) -> Result<ShardTable> {
        let reply = self.admin(AdminOp::Shards(op)).await?;
        expect_reply!(reply, AdminReply::Shards(ShardsReply::Table(table)) => table, "the shard table")
    }
}

/// Refuses a list that the leader would not decode.
fn members(on: &[ServerId]) -> Result<Vec<ServerId>> {
    if on.len() > SHARD_MEMBERS_MAX {
        let text = format!("a shard runs on at most {SHARD_MEMBERS_MAX} metaservers");
        return Err(Error::new(Code::Invalid, text));
    }
    Ok(on.to_vec())
}
