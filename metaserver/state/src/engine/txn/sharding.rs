//! The support of a [`Txn`] for several shards: its shard, the reads that locks are derived from, and versions that
//! another shard has chosen.

use super::{Txn, TxnMark, load};
use crate::engine::sharding::footprint::ReadSet;
use crate::engine::sharding::locks;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::OpError;
use crate::format::records::NumberRecord;
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, Mark, Overlay};

/// The shard that a state belongs to. Only the shards after the first store their number.
pub fn shard_of(state: &dyn KvRead) -> Result<ShardId> {
    let record: Option<NumberRecord> =
        load(state, Family::System, &keys::system(SystemKey::Shard))?;
    let number = u32::try_from(record.unwrap_or_default().0);
    let damaged = |_| Error::malformed("the number of the shard is damaged");
    number.map(ShardId).map_err(damaged)
}

/// The facts about its shard that every mutation needs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShardState {
    id: ShardId,
    has_prepared: bool,
    /// Whether any directory has a quota. `None` until the next mutation has found out.
    pub has_quotas: Option<bool>,
    /// Whether any directory is the target of a mirror. `None` until a mutation has found out.
    pub has_mirrors: Option<bool>,
}

/// The outcome of a command in one shard. Unless it ran, it was rolled back.
pub(crate) enum RunOutcome<T> {
    /// The command was applied or refused, with this result.
    Ran(T),
    /// The command depends on the delegations with these roots, which must be recalled first.
    Recall(Vec<InodeId>),
    /// The command conflicts with a lock of a prepared transaction.
    Locked,
    /// The command [needs a transaction](Txn::needs_transaction) across shards.
    CrossesBorder,
}

impl Txn<'_> {
    /// The shard, as of the last [`Txn::load_shard`] or [`Txn::set_shard`].
    pub fn shard(&self) -> ShardId {
        self.shard_state.id
    }

    /// Makes an empty state that of a shard.
    pub fn set_shard(&mut self, shard: ShardId) {
        self.shard_state.id = shard;
        self.set_number(SystemKey::Shard, shard.0.into());
    }

    /// Reads which shard this is and whether it has prepared transactions.
    pub fn load_shard(&mut self) -> Result<()> {
        self.shard_state = ShardState {
            id: shard_of(self.state())?,
            has_prepared: locks::any(self.state())?,
            ..self.shard_state
        };
        Ok(())
    }

    pub(crate) fn has_prepared(&self) -> bool {
        self.shard_state.has_prepared
    }

    /// Stops a command that cannot run in this shard alone. However the returned error is passed on, the command is
    /// rolled back and answered with [`Reply::NeedsTransaction`](crate::format::reply::Reply::NeedsTransaction).
    pub fn needs_transaction(&self) -> OpError {
        self.crosses_border.set(true);
        OpError::refused(Code::CrossDevice, "the operation involves another shard")
    }

    /// Calls `run`, and rolls it back if it [needs a transaction](Txn::needs_transaction).
    pub(crate) fn unless_crossing<T>(
        &mut self,
        run: impl FnOnce(&mut Txn<'_>) -> Result<T>,
    ) -> Result<RunOutcome<T>> {
        let mark = self.mark();
        self.take_crossing();
        let result = run(self)?;
        if self.take_crossing() {
            self.roll_back(mark);
            return Ok(RunOutcome::CrossesBorder);
        }
        Ok(RunOutcome::Ran(result))
    }

    /// Whether [`Txn::needs_transaction`] was called since this was last asked.
    pub(crate) fn take_crossing(&self) -> bool {
        self.crosses_border.take()
    }

    /// Records all reads until [`Txn::take_reads`].
    pub(crate) fn record_reads(&mut self) {
        self.state.reads = Some(ReadSet::default());
    }

    /// Notes that the command uses more of a directory's quota, which excludes a prepared transaction that does too.
    pub(crate) fn lock_quota(&self, dir: InodeId) {
        if let Some(reads) = &self.state.reads {
            reads.note_charged(dir);
        }
    }

    pub(crate) fn take_reads(&mut self) -> ReadSet {
        self.state.reads.take().unwrap_or_default()
    }

    pub(crate) fn overlay(&self) -> &Overlay<'_> {
        &self.state.inner
    }

    /// Continues at a version that another shard chose, and at a time of this shard's own. Were the time to follow the
    /// version, one wrong clock would end undelete periods and retention locks in every shard.
    pub(crate) fn jump_to(&mut self, version: Version, time: Nanos) {
        let time_us = u64::try_from(time.0 / 1_000).unwrap_or(0);
        self.version_lead = version.0.saturating_sub(time_us);
        (self.version, self.time) = (version, time);
    }
}

impl TxnMark {
    pub(crate) fn overlay(&self) -> Mark {
        self.state
    }
}
