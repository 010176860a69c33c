//! Plans the transactions that take apart a [condemned](crate::namespace::spanning_trees) directory.

use crate::engine::txn::Txn;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, Record};
use crate::format::removed_record::RemovedRecord;
use crate::format::step::{Entry, Step, Target, TreeChange};
use crate::namespace::shadows::require;
use crate::namespace::spanning_trees::is_condemned;
use quarry_common::ids::InodeId;
use quarry_metaserver_store::{Family, after_prefix};
use std::ops::ControlFlow;

/// The limit on the entries of one transaction, which delays all other commands of its shards.
const ENTRIES_MAX: usize = 256;

/// The limit on the removed names of one transaction. A plan fetches only a few of them in each round trip.
const REMOVED_MAX: usize = 64;

/// The next steps for `dir`, in a dry run: first its entries go, then its removed names, and last its shadows.
pub fn next_steps(txn: &Txn<'_>, dir: InodeId) -> OpResult<Vec<Step>> {
    require(is_condemned(&txn.referred_inode(dir)?))?;
    let mut changes = Vec::new();
    for (key, dentry) in first_records::<DentryRecord>(txn, Family::Dentries, dir, ENTRIES_MAX)? {
        let (_, name) = keys::parse_dentry(&key).map_err(OpError::Broken)?;
        changes.push((dentry.inode, TreeChange::Detach(Entry::new(dir, name))));
    }
    if changes.is_empty() {
        for (key, removed) in
            first_records::<RemovedRecord>(txn, Family::Removed, dir, REMOVED_MAX)?
        {
            let (_, name, at) = keys::parse_removed(&key).map_err(OpError::Broken)?;
            let from = Entry::new(dir, name);
            changes.push((removed.inode, TreeChange::Purge { from, at }));
        }
    }
    if changes.is_empty() {
        changes.push((dir, TreeChange::DropShadows));
    }
    let mut steps = Vec::new();
    for (inode, change) in changes {
        // The run continues past a missing inode, so that the planner fetches all of them at once.
        if let Some(record) = txn.find_inode(inode)? {
            let target = Target::of(inode, &record);
            steps.push(Step::Tree { target, change });
        }
    }
    require(!steps.is_empty())?;
    Ok(steps)
}

fn first_records<R: Record>(
    txn: &Txn<'_>,
    family: Family,
    dir: InodeId,
    max: usize,
) -> OpResult<Vec<(Vec<u8>, R)>> {
    let prefix = keys::inode(dir);
    let mut found = Vec::new();
    let end = after_prefix(&prefix);
    txn.scan(family, &prefix, end.as_deref(), |key, record| {
        found.push((key.to_vec(), record));
        Ok(if found.len() < max {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(found)
}
