//! Cancels a pending shard, whose number the next shard then takes.
//!
//! The members of the cancelled shard may have started its Raft group. Raft messages name only the shard's number, so
//! that group must never meet its successor. Each member is therefore recorded as having a *leftover*. Until it reports
//! that it has deleted its replica, it can neither activate a shard of that number nor become a member of one.

use super::shard_table::{self, Change};
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::wire::meta::shards::ShardTable;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The key of the record in shard 0's `system`.
const KEY: &[u8] = b"shards/cancelled";

/// The records of cancelled shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cancellations {
    /// The number of cancellations so far. It fences requests that were sent before the latest one.
    pub count: u64,
    /// The replicas that may still exist.
    pub leftovers: BTreeSet<(ShardId, ServerId)>,
}

impl Record for Cancellations {
    const WHAT: &'static str = "the cancelled shards";
}

/// A command that involves [`Cancellations`]. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Drops the pending shard.
    Cancel(ShardId),
    /// A metaserver has no replica of a cancelled shard any more.
    Deleted {
        /// The shard.
        shard: ShardId,
        /// The metaserver.
        server: ServerId,
        /// The number of cancellations that it knew of.
        count: u64,
    },
    /// Replaces [`Change::Activate`] from the first cancellation on. The sender has checked that it has no leftover.
    Activate {
        /// The shard.
        shard: ShardId,
        /// The number of cancellations that it knew of.
        count: u64,
    },
}

impl Cancellations {
    /// Reads the record from the state of shard 0.
    pub fn load(state: &dyn KvRead) -> Result<Cancellations> {
        let stored: Option<Cancellations> = load(state, Family::System, KEY)?;
        Ok(stored.unwrap_or_default())
    }

    /// Whether a replica of `shard` on `server` would be that of a cancelled shard.
    pub fn has_leftover(&self, shard: ShardId, server: ServerId) -> bool {
        self.leftovers.contains(&(shard, server))
    }

    /// Refuses a change of the shard table that would bring a leftover into use.
    ///
    /// # Errors
    /// `Busy`.
    pub fn check(&self, change: &Change) -> Result<()> {
        match change {
            Change::Add { shard, on } | Change::Move { shard, on } => {
                let Some(server) = on.iter().find(|id| self.has_leftover(*shard, **id)) else {
                    return Ok(());
                };
                let text = format!(
                    "metaserver {server} has not yet deleted its replica of the cancelled shard {shard}: start it \
                     and try again, or name others with --on"
                );
                Err(Error::new(Code::Busy, text))
            }
            Change::Activate(_) => self.check_count(0),
            Change::SetMembers { .. } => Ok(()),
        }
    }

    fn check_count(&self, count: u64) -> Result<()> {
        if count == self.count {
            Ok(())
        } else {
            Err(Error::new(Code::Busy, "a shard was cancelled meanwhile"))
        }
    }

    fn update(&mut self, table: &mut ShardTable, step: Step) -> Result<()> {
        match step {
            Step::Cancel(shard) if shard.0 < table.count() => {
                let text = format!("shard {shard} already serves, and cannot be removed");
                return Err(Error::new(Code::Invalid, text));
            }
            Step::Cancel(shard) if shard.0 > table.count() => {
                return Err(shard_table::unknown(shard));
            }
            Step::Cancel(shard) => {
                if let Some(info) = table.pending.take() {
                    self.count += 1;
                    self.leftovers
                        .extend(info.members.iter().map(|id| (shard, *id)));
                }
            }
            Step::Deleted {
                shard,
                server,
                count,
            } => {
                self.check_count(count)?;
                self.leftovers.remove(&(shard, server));
            }
            Step::Activate { shard, count } => {
                self.check_count(count)?;
                shard_table::update(table, Change::Activate(shard))?;
            }
        }
        Ok(())
    }
}

/// Applies a step.
///
/// # Errors
/// `Invalid` for cancelling a shard that serves, `NotFound` for an unknown shard, and `Busy` for an outdated count.
pub fn apply(txn: &mut Txn<'_>, step: Step) -> OpResult<()> {
    let mut table = shard_table::table(txn.state()).map_err(OpError::Broken)?;
    let mut cancellations = Cancellations::load(txn.state()).map_err(OpError::Broken)?;
    cancellations
        .update(&mut table, step)
        .map_err(OpError::Refused)?;
    txn.put(Family::System, shard_table::KEY.to_vec(), &table);
    txn.put(Family::System, KEY.to_vec(), &cancellations);
    Ok(())
}

/// Forgets the leftovers in a restored cluster, whose metaserver may have the id of one that had some.
pub(super) fn restore(txn: &mut Txn<'_>) -> OpResult<()> {
    if let Some(mut cancellations) = txn.get::<Cancellations>(Family::System, KEY)? {
        cancellations.leftovers.clear();
        txn.put(Family::System, KEY.to_vec(), &cancellations);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::codec;
    use quarry_metaserver_store::Memory;

    #[test]
    fn a_cancelled_group_can_neither_activate_nor_join_its_successor() {
        let (shard, server) = (ShardId(1), ServerId(3));
        let add = |id| Change::Add {
            shard,
            on: vec![ServerId(id)],
        };
        let moving = Change::Move {
            shard,
            on: vec![server],
        };
        let activate = |count| Step::Activate { shard, count };
        let deleted = |count| Step::Deleted {
            shard,
            server,
            count,
        };
        let table = &mut shard_table::table(&Memory::new()).unwrap();
        let mut record = Cancellations::default();
        shard_table::update(table, add(3)).unwrap();
        for _ in 0..2 {
            record.update(table, Step::Cancel(shard)).unwrap();
            assert_eq!(table.pending, None);
            // The stored format: the count, and one leftover of shard 1 on metaserver 3.
            assert_eq!(codec::encode(&record)[..], [1, 1, 1, 3]);
        }
        for change in [add(3), moving.clone(), Change::Activate(shard)] {
            assert_eq!(record.check(&change).unwrap_err().code, Code::Busy);
        }

        record.check(&add(2)).unwrap();
        shard_table::update(table, add(2)).unwrap();
        for late in [activate(0), deleted(0)] {
            assert_eq!(record.update(table, late).unwrap_err().code, Code::Busy);
        }
        record.update(table, activate(1)).unwrap();
        let refused = record.update(table, Step::Cancel(shard)).unwrap_err();
        assert_eq!((refused.code, table.count()), (Code::Invalid, 2));
        record.update(table, deleted(1)).unwrap();
        record.check(&moving).unwrap();
    }
}
