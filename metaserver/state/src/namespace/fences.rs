//! Keeps the targets of mirrors read-only for all requests except those with the mirror's current fencing token.
//!
//! The check uses the inodes and names that an operation has written, so it needs no rule for each operation.

use crate::engine::txn::{Touched, Txn, load};
use crate::format::history_records::SnapshotRecord;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, Record};
use quarry_common::ids::InodeId;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::cursor::CursorName;
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::mirror::SNAPSHOT_PREFIX;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Caller, LeaseOp, Op, OpReply, SnapshotChange};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key in `system`. Every shard has a copy.
pub(crate) const KEY: &[u8] = b"mirror_fences";

/// The token of each target directory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Fences(BTreeMap<InodeId, u64>);

impl Record for Fences {
    const WHAT: &'static str = "the fences of mirrors";
}

impl Fences {
    fn load(state: &dyn KvRead) -> Result<Fences> {
        Ok(load(state, Family::System, KEY)?.unwrap_or_default())
    }

    /// Whether any of the inodes is in a target. A file belongs to the directory of its primary name.
    fn enclose(&self, state: &dyn KvRead, mut inodes: Vec<InodeId>) -> Result<bool> {
        let mut seen = BTreeSet::new();
        while let Some(inode) = inodes.pop().filter(|_| !self.0.is_empty()) {
            if self.0.contains_key(&inode) {
                return Ok(true);
            }
            if inode != InodeId::ROOT && seen.insert(inode) {
                let record: Option<InodeRecord> = load(state, Family::Inodes, &keys::inode(inode))?;
                inodes.extend(record.map(|record| record.parent));
            }
        }
        Ok(false)
    }

    /// Whether the caller has a current token. An outdated token is an error.
    fn exempt(&self, caller: &Caller) -> Result<bool> {
        let mut tokens = self.0.values();
        let is_current = tokens.any(|token| caller.has_claim(Claim::Mirror(*token)));
        if is_mirror(caller) && !is_current {
            let text = "the mirror was promoted, or another process has taken it over";
            return Err(Error::new(Code::ReadOnly, text));
        }
        Ok(is_current)
    }

    fn check(&self, txn: &Txn<'_>, inodes: Vec<InodeId>) -> OpResult<()> {
        if self.enclose(txn.state(), inodes).map_err(OpError::Broken)? {
            Err(OpError::Refused(read_only()))
        } else {
            Ok(())
        }
    }
}

fn is_mirror(caller: &Caller) -> bool {
    caller
        .claims()
        .any(|claim| matches!(claim, Claim::Mirror(_)))
}

pub(crate) fn store(txn: &mut Txn<'_>, tokens: BTreeMap<InodeId, u64>) {
    txn.put(Family::System, KEY.to_vec(), &Fences(tokens));
    txn.shard_state.has_mirrors = None;
}

/// Whether an inode is in the target of a mirror.
pub(crate) fn is_mirrored(state: &dyn KvRead, inode: InodeId) -> Result<bool> {
    Fences::load(state)?.enclose(state, vec![inode])
}

pub(crate) fn read_only() -> Error {
    Error::new(
        Code::ReadOnly,
        "a mirror is read-only until it is promoted: see 'quarry mirror status'",
    )
}

/// Checks the change of a directory setting that is stored outside the tree. `ancestors` includes the directory.
pub fn check_setting(state: &dyn KvRead, caller: &Caller, ancestors: &[InodeId]) -> Result<()> {
    let fences = Fences::load(state)?;
    if !fences.exempt(caller)? && ancestors.iter().any(|dir| fences.0.contains_key(dir)) {
        Err(read_only())
    } else {
        Ok(())
    }
}

/// Calls `run`, which applies `op`, and refuses the operation if the caller may not make its changes.
pub(crate) fn enforce(
    txn: &mut Txn<'_>,
    caller: &Caller,
    op: &Op,
    run: impl FnOnce(&mut Txn<'_>) -> OpResult<OpReply>,
) -> OpResult<OpReply> {
    let is_open = txn.shard_state.has_mirrors == Some(false) && !is_mirror(caller);
    // The members of a list come here one by one.
    if is_open || txn.level() < FeatureLevel::V3 || matches!(op, Op::List { .. } | Op::Once { .. })
    {
        return run(txn);
    }
    let fences = Fences::load(txn.state()).map_err(OpError::Broken)?;
    txn.shard_state.has_mirrors = Some(!fences.0.is_empty());
    if fences.exempt(caller).map_err(OpError::Refused)? {
        return run(txn);
    }
    match op {
        Op::TakeSnapshot { name, .. }
            if txn.level() >= FeatureLevel::V5 && CursorName::from_request(name).is_some() =>
        {
            return run(txn);
        }
        // Users may hold any snapshot, and keep control of their own.
        Op::ChangeSnapshot {
            change: SnapshotChange::Hold(_) | SnapshotChange::LetGo(_),
            ..
        } => return run(txn),
        Op::ChangeSnapshot {
            dir,
            at,
            change: SnapshotChange::Delete,
        } => {
            let snapshot: Option<SnapshotRecord> =
                txn.get(Family::Snapshots, &keys::snapshot(*dir, *at))?;
            if !snapshot
                .is_some_and(|snapshot| snapshot.name.starts_with(SNAPSHOT_PREFIX.as_bytes()))
            {
                return run(txn);
            }
        }
        // These write no inode of the tree, or cannot be rolled back.
        Op::AddSchedule { .. }
        | Op::SetSchedule { .. }
        | Op::ChangeSchedule { .. }
        | Op::CreateUnnamed { .. }
        | Op::Lease(LeaseOp::Acquire { .. })
        | Op::Delegation(DelegationOp::Mkdir { .. } | DelegationOp::Adopt { .. }) => {
            fences.check(txn, Vec::from_iter(op.main_inode()))?
        }
        _ => {}
    }
    let before = txn.touched().len();
    let reply = run(txn)?;
    let written = txn
        .touched()
        .iter()
        .skip(before)
        .filter_map(|touched| match touched {
            Touched::Inode(inode) => Some(*inode),
            Touched::Name(key) => key
                .first_chunk()
                .map(|parent| InodeId(u64::from_be_bytes(*parent))),
        });
    fences.check(txn, written.collect()).map(|()| reply)
}
