//! The records that two shards must agree on: a remote entry and its inode, and a directory and its shadow.
//!
//! Each of the two shards lists the record and reports its own [`Half`], so a loss on either side is found.

use super::paths::Paths;
use super::{Limits, Recount, after};
use crate::engine::txn::{load, shard_of};
use crate::format::records::{DentryRecord, InodeRecord, Record};
use crate::format::{hidden, keys};
use crate::shards::prepared;
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::fsck::{Count, Subject, WrongCount};
use quarry_common::wire::meta::quota::Quota;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The limit on the records scanned for one page, which takes a few milliseconds.
const SCANNED_MAX: usize = if cfg!(test) { 3 } else { 8_192 };

/// A page ends at this many shared records. A report with the path of each still fits into a message.
const PAGE: usize = 512;

/// The first byte of a cursor, which the key to continue at follows.
const INODES: u8 = 0;
const DENTRIES: u8 = 1;

/// Something that two shards record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shared {
    /// A directory has a name for an inode of another shard.
    Entry(InodeId, Vec<u8>, InodeId),
    /// A directory has a shadow in a shard.
    Shadow(InodeId, ShardId),
}

impl Shared {
    /// The shard that shares the record with `own`.
    pub fn other_shard(&self, own: ShardId) -> ShardId {
        let (first, second) = match self {
            Shared::Entry(dir, _, inode) => (dir.shard(), inode.shard()),
            Shared::Shadow(dir, shard) => (dir.shard(), *shard),
        };
        if first == own { second } else { first }
    }
}

/// One shard's side of a [`Shared`] record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Half {
    /// `None` if the shard does not have it.
    value: Option<Value>,
    /// The version of the record that `value` comes from.
    modified_at: Version,
    /// Whether a prepared transaction changes that record.
    is_changing: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Value {
    Entry(FileKind),
    Shadow {
        /// The parent and the name, unless the directory was removed.
        place: Option<(InodeId, Vec<u8>)>,
        undelete: Option<u32>,
        quota: Quota,
    },
}

impl Half {
    /// Whether two halves that were read at the same time show damage.
    pub fn contradicts(&self, other: &Half) -> bool {
        self.value != other.value && !self.is_changing && !other.is_changing
    }
}

/// Reads this shard's half of a record.
pub fn half(state: &dyn KvRead, shared: &Shared) -> Result<Half> {
    let own = shard_of(state)?;
    let record = |inode| load::<InodeRecord>(state, Family::Inodes, &keys::inode(inode));
    let (holder, found) = match shared {
        Shared::Entry(dir, name, inode) if dir.shard() == own => {
            let dentry = load::<DentryRecord>(state, Family::Dentries, &keys::dentry(*dir, name))?;
            let dentry = dentry.filter(|dentry| dentry.inode == *inode);
            (
                *dir,
                dentry.map(|dentry| (Value::Entry(dentry.kind), dentry.modified_at)),
            )
        }
        Shared::Entry(dir, name, inode) => {
            let has_name = |record: &InodeRecord| {
                record.links == 1 && record.parent == *dir && record.name == *name
            };
            let record = record(*inode)?.filter(has_name);
            (
                *inode,
                record.map(|record| (Value::Entry(record.kind), record.modified_at)),
            )
        }
        Shared::Shadow(dir, shard) => {
            let record = record(*dir)?.filter(|record| {
                if dir.shard() == own {
                    record.shadowed_by().contains(*shard)
                } else {
                    record.is_shadow()
                }
            });
            let found = record.map(|record| {
                // Each shard has its own hidden directories, and its own version in the name of a kept tree.
                let parent = hidden::counterpart(record.parent, dir.shard());
                let name = if hidden::is_kept(parent) { Vec::new() } else { record.name.clone() };
                let shadow = Value::Shadow {
                    undelete: record.undelete,
                    quota: record.quota(),
                    place: (record.links > 0).then_some((parent, name)),
                };
                (shadow, record.modified_at)
            });
            (*dir, found)
        }
    };
    let (value, modified_at) = found.unzip();
    Ok(Half {
        value,
        modified_at: modified_at.unwrap_or_default(),
        is_changing: prepared::is_changing(state, holder)?,
    })
}

/// A page of what this shard shares with others, and the cursor of the next page.
///
/// # Errors
/// `Invalid` for a cursor that is not valid; those of the state.
pub fn page(state: &dyn KvRead, from: Option<&[u8]>) -> Result<(Vec<Shared>, Option<Vec<u8>>)> {
    let (part, family, from) = match from.unwrap_or(&[INODES]) {
        [INODES, from @ ..] => (INODES, Family::Inodes, from),
        [DENTRIES, from @ ..] => (DENTRIES, Family::Dentries, from),
        _ => {
            return Err(Error::new(
                Code::Invalid,
                "invalid cursor in a check of shards",
            ));
        }
    };
    let own = shard_of(state)?;
    let mut found = Vec::new();
    let mut scanned = 0;
    let mut next = (part == INODES).then(|| vec![DENTRIES]);
    try_scan(state, family, from, None, |key, value| {
        if part == INODES {
            let inode = keys::parse_inode(key)?;
            let record = InodeRecord::from_bytes(value)?;
            let shadows = record.shadowed_by();
            found.extend(shadows.iter().map(|shard| Shared::Shadow(inode, shard)));
            if record.is_shadow() {
                found.push(Shared::Shadow(inode, own));
            } else if record.parent.shard() != own {
                found.push(Shared::Entry(record.parent, record.name, inode));
            }
        } else {
            let (dir, name) = keys::parse_dentry(key)?;
            let dentry = DentryRecord::from_bytes(value)?;
            if dentry.inode.shard() != own {
                found.push(Shared::Entry(dir, name.to_vec(), dentry.inode));
            }
        }
        scanned += 1;
        if scanned < SCANNED_MAX && found.len() < PAGE {
            return Ok(ControlFlow::Continue(()));
        }
        next = Some([&[part][..], &after(key)].concat());
        Ok(ControlFlow::Break(()))
    })?;
    Ok((found, next))
}

/// Describes a record of this shard that the other shard does not confirm.
pub fn report(state: &dyn KvRead, shared: &Shared) -> Result<WrongCount> {
    let mut paths = Paths::new(state);
    let (inode, count, path) = match shared {
        Shared::Entry(dir, name, inode) => {
            let above = paths.of(*dir)?.1;
            let above = above.strip_suffix(b"/").unwrap_or(&above);
            (*inode, Count::RemoteEntries, [above, b"/", name].concat())
        }
        Shared::Shadow(dir, _) => (*dir, Count::Shadows, paths.of(*dir)?.1),
    };
    Ok(WrongCount {
        subject: Subject::Inode(inode),
        count,
        recorded: 1,
        counted: 0,
        path,
        repairable: false,
    })
}

/// Checks the states of all shards at once, indexed by shard. Returns a description of each wrong count, and of each
/// record on which two shards disagree.
pub fn check_shards(states: &[&dyn KvRead]) -> Result<Vec<String>> {
    let mut faults = Vec::new();
    for (number, state) in states.iter().copied().enumerate() {
        let mut recount = Recount::new(Limits {
            buckets: 1,
            ..Limits::default()
        });
        let findings = recount.advance(state, &mut || true)?.unwrap_or_default();
        let wrong = findings.wrong.found.iter();
        faults.extend(wrong.map(|wrong| format!("shard {number} has {wrong:?}")));

        let own = shard_of(state)?;
        let mut next = Some(vec![INODES]);
        while let Some(from) = next {
            let (records, following) = page(state, Some(&from))?;
            next = following;
            for record in records {
                let other = record.other_shard(own);
                let Some(other_state) = states.get(other.0 as usize) else {
                    faults.push(format!(
                        "shard {number} has {record:?}, and there is no shard {other}"
                    ));
                    continue;
                };
                let here = half(state, &record)?;
                let there = half(*other_state, &record)?;
                if here.contradicts(&there) {
                    faults.push(format!(
                        "{record:?} is {here:?} in shard {number} and {there:?} in shard {other}"
                    ));
                }
            }
        }
    }
    Ok(faults)
}
