//! The shard table: which shards exist, and on which metaservers. Shard 0 changes it, and the others keep a copy.
//!
//! A cluster with one shard has no table. The entry of shard 0 stays empty, because every metaserver is a member of it.

use super::cancellation::{self, Cancellations};
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::limits::SHARDS_MAX;
use quarry_common::wire::meta::shards::{SHARD_MEMBERS_MAX, ShardInfo, ShardTable};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};

/// The key of the table in `system`.
pub const KEY: &[u8] = b"shards/table";

impl Record for ShardTable {
    const WHAT: &'static str = "the shard table";
}

/// A change to the shard table. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Records the next shard as pending.
    Add {
        /// The new shard's number.
        shard: ShardId,
        /// The shard's members. The first one starts the Raft group.
        on: Vec<ServerId>,
    },
    /// The pending shard has a leader, and counts from now on.
    Activate(ShardId),
    /// Sets the members that a shard should have.
    Move {
        /// The shard.
        shard: ShardId,
        /// The members.
        on: Vec<ServerId>,
    },
    /// Records the voters of a shard, as its leader reports them.
    SetMembers {
        /// The shard.
        shard: ShardId,
        /// The voters.
        voters: Vec<ServerId>,
    },
}

/// The table. Without a stored one it lists only shard 0.
pub fn table(state: &dyn KvRead) -> Result<ShardTable> {
    let stored = load(state, Family::System, KEY)?;
    Ok(stored.unwrap_or_else(|| ShardTable {
        shards: vec![ShardInfo::default()],
        pending: None,
    }))
}

/// The number of shards, without a pending one.
pub fn count(state: &dyn KvRead) -> Result<u32> {
    let stored: Option<ShardTable> = load(state, Family::System, KEY)?;
    Ok(stored.map_or(1, |table| table.count()))
}

/// All shards in ascending order, without a pending one.
pub fn all(state: &dyn KvRead) -> Result<impl Iterator<Item = ShardId> + use<>> {
    Ok((0..count(state)?).map(ShardId))
}

/// Applies a change.
///
/// # Errors
/// `Invalid` for an impossible list of members, `NotFound` for an unknown shard, `Exists` if the shard was added with
/// other members, `TooBig` at the limit on shards, and `Busy` if a cancelled shard is in the way.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    let mut table = table(txn.state()).map_err(OpError::Broken)?;
    Cancellations::load(txn.state())
        .map_err(OpError::Broken)?
        .check(&change)
        .map_err(OpError::Refused)?;
    update(&mut table, change).map_err(OpError::Refused)?;
    txn.put(Family::System, KEY.to_vec(), &table);
    Ok(())
}

/// Puts all shards on the only metaserver of a restored cluster, and drops a pending one.
pub(crate) fn restore(txn: &mut Txn<'_>, server: ServerId) -> OpResult<()> {
    let Some(mut table) = txn.get::<ShardTable>(Family::System, KEY)? else {
        return Ok(());
    };
    cancellation::restore(txn)?;
    table.pending = None;
    for info in table.shards.iter_mut().skip(1) {
        (info.members, info.target) = (vec![server], vec![server]);
    }
    txn.put(Family::System, KEY.to_vec(), &table);
    Ok(())
}

pub(super) fn update(table: &mut ShardTable, change: Change) -> Result<()> {
    match change {
        Change::Add { shard, on } => add(table, shard, on)?,
        Change::Activate(shard) if shard.0 < table.count() => {}
        Change::Activate(shard) => {
            let is_next = shard.0 == table.count();
            let pending = table.pending.take_if(|_| is_next);
            let mut info = pending.ok_or_else(|| unknown(shard))?;
            info.members.sort_unstable();
            table.shards.push(info);
        }
        Change::Move { shard, on } => entry(table, shard)?.target = member_set(&on)?,
        Change::SetMembers { shard, mut voters } => {
            voters.sort_unstable();
            entry(table, shard)?.members = voters;
        }
    }
    Ok(())
}

fn add(table: &mut ShardTable, shard: ShardId, members: Vec<ServerId>) -> Result<()> {
    let target = member_set(&members)?;
    if let Some((_, known)) = table.with_pending().find(|(id, _)| *id == shard) {
        if known.target == target {
            return Ok(());
        }
        let text = format!(
            "shard {shard} was already added on other metaservers: see 'quarry shard list'"
        );
        return Err(Error::new(Code::Exists, text));
    }
    if shard.0 != table.count() {
        let text = format!(
            "cannot add shard {shard}: the next one is {}",
            table.count()
        );
        return Err(Error::new(Code::Invalid, text));
    }
    if shard.0 >= SHARDS_MAX {
        let text = format!("cannot add a shard: a cluster has at most {SHARDS_MAX}");
        return Err(Error::new(Code::TooBig, text));
    }
    table.pending = Some(ShardInfo { members, target });
    Ok(())
}

fn entry(table: &mut ShardTable, shard: ShardId) -> Result<&mut ShardInfo> {
    if shard == ShardId::FIRST {
        let text = "shard 0 runs on every metaserver: use 'quarry metaserver add' or 'quarry metaserver remove'";
        return Err(Error::new(Code::Invalid, text));
    }
    let info = table.shards.get_mut(shard.0 as usize);
    info.ok_or_else(|| unknown(shard))
}

/// Sorts a list of members, which must be neither empty nor too long, and have no duplicates.
fn member_set(members: &[ServerId]) -> Result<Vec<ServerId>> {
    let mut sorted = members.to_vec();
    sorted.sort_unstable();
    let text = match sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => format!("metaserver {} is named twice", pair[0]),
        None if (1..=SHARD_MEMBERS_MAX).contains(&sorted.len()) => return Ok(sorted),
        None => format!("a shard runs on 1 to {SHARD_MEMBERS_MAX} metaservers"),
    };
    Err(Error::new(Code::Invalid, text))
}

pub(super) fn unknown(shard: ShardId) -> Error {
    let text = format!("there is no shard {shard}: 'quarry shard list' lists the shards");
    Error::new(Code::NotFound, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_metaserver_store::Memory;

    fn servers(ids: &[u32]) -> Vec<ServerId> {
        ids.iter().copied().map(ServerId).collect()
    }

    fn adding(shard: u32, on: &[u32]) -> Change {
        let (shard, on) = (ShardId(shard), servers(on));
        Change::Add { shard, on }
    }

    fn moving(shard: u32, on: &[u32]) -> Change {
        let (shard, on) = (ShardId(shard), servers(on));
        Change::Move { shard, on }
    }

    #[test]
    fn a_shard_counts_once_it_is_activated_and_every_step_can_be_repeated() {
        let mut table = table(&Memory::new()).unwrap();
        for _ in 0..2 {
            update(&mut table, adding(1, &[2, 1, 3])).unwrap();
            assert_eq!(table.count(), 1);
            assert_eq!(table.pending.as_ref().unwrap().members[0], ServerId(2));
        }
        for change in [Change::Activate(ShardId(1)), adding(1, &[1, 2, 3])] {
            for _ in 0..2 {
                update(&mut table, change.clone()).unwrap();
                assert_eq!((table.count(), table.pending.is_some()), (2, false));
            }
        }
        update(&mut table, moving(1, &[4, 1])).unwrap();
        let info = &table.shards[1];
        assert_eq!(info.members, servers(&[1, 2, 3]));
        assert_eq!(info.target, servers(&[1, 4]));
    }

    #[test]
    fn impossible_changes_are_refused_and_change_nothing() {
        let mut table = table(&Memory::new()).unwrap();
        update(&mut table, adding(1, &[1])).unwrap();
        let before = table.clone();
        for (change, code) in [
            (adding(1, &[2]), Code::Exists),
            (adding(2, &[1]), Code::Invalid),
            (adding(1, &[]), Code::Invalid),
            (adding(1, &[1, 1]), Code::Invalid),
            (Change::Activate(ShardId(2)), Code::NotFound),
            (moving(0, &[1]), Code::Invalid),
            (moving(1, &[1]), Code::NotFound),
        ] {
            let refused = update(&mut table, change.clone()).unwrap_err();
            assert_eq!(refused.code, code, "{change:?}");
            assert_eq!(table, before);
        }
    }

    #[test]
    fn the_number_of_shards_is_limited() {
        let mut table = table(&Memory::new()).unwrap();
        for shard in 1..SHARDS_MAX {
            update(&mut table, adding(shard, &[1])).unwrap();
            update(&mut table, Change::Activate(ShardId(shard))).unwrap();
        }
        let refused = update(&mut table, adding(SHARDS_MAX, &[1])).unwrap_err();
        assert_eq!(refused.code, Code::TooBig);
    }
}
