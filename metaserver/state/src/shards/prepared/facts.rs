//! The facts that the plan of a transaction relies on. Prepare checks them again, and thereby locks them.
//!
//! A fact covers only what can change the outcome. If it covered whole records, a transaction would never get past a
//! directory in which others keep creating files.

use crate::engine::txn::Txn;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, Flags, InodeRecord, XattrRecord};
use crate::format::span::Span;
use crate::ops::gateway::calls;
use quarry_common::ids::{InodeId, Uid, Version};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{CallKey, Expectation};
use quarry_common::{Code, codec};
use quarry_metaserver_store::Family;
use serde::{Deserialize, Serialize};

/// A statement about one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Fact {
    /// A name or a version is as expected. The plan has checked the permission to know that.
    Expected(Expectation),
    /// An inode has the same permissions and the same place in the tree, or else the same quota and shadows.
    Inode {
        /// The inode.
        inode: InodeId,
        /// See [`Fact::inode`].
        digest: u64,
    },
    /// An extended attribute is unchanged.
    Xattr {
        /// The inode.
        inode: InodeId,
        /// The attribute.
        name: Vec<u8>,
        /// When it was set, or `None` if it does not exist.
        modified_at: Option<Version>,
    },
    /// A directory has enough entries not to become empty.
    Entries {
        /// The directory.
        dir: InodeId,
        /// The least number of entries.
        at_least: u64,
    },
    /// A call of a gateway's client has not been applied.
    NewCall(Uid, CallKey),
}

impl Fact {
    /// The fact that an inode keeps the permissions and the place that `record` shows.
    pub fn inode(inode: InodeId, record: &InodeRecord) -> Fact {
        let digest = digest(record);
        Fact::Inode { inode, digest }
    }

    /// The fact that a directory keeps the quota and the shadows that `record` shows. It needs feature level 3.
    #[doc(hidden)]
    pub fn quota(inode: InodeId, record: &InodeRecord) -> Fact {
        let digest = quota_digest(record);
        Fact::Inode { inode, digest }
    }

    /// The inode whose entry count or version this fact states. Every change of a directory's entries changes those.
    pub fn versioned_inode(&self) -> Option<InodeId> {
        match self {
            Fact::Entries { dir: inode, .. }
            | Fact::Expected(Expectation::Inode { inode, .. } | Expectation::Data { inode, .. }) => {
                Some(*inode)
            }
            _ => None,
        }
    }

    fn holds(&self, txn: &mut Txn<'_>) -> OpResult<bool> {
        Ok(match self {
            Fact::Expected(expectation) => is_as_expected(txn, expectation)?,
            Fact::Inode { inode, digest: old } => {
                let record = txn.find_inode(*inode)?;
                record.is_some_and(|record| {
                    digest(&record) == *old
                        || (txn.level() >= FeatureLevel::V3 && quota_digest(&record) == *old)
                })
            }
            Fact::Xattr {
                inode,
                name,
                modified_at,
            } => {
                let found = txn.get::<XattrRecord>(Family::Xattrs, &keys::xattr(*inode, name))?;
                found.map(|xattr| xattr.modified_at) == *modified_at
            }
            Fact::Entries { dir, at_least } => {
                let record = txn.find_inode(*dir)?;
                record.is_some_and(|record| record.entries >= *at_least)
            }
            Fact::NewCall(uid, key) => {
                !calls::is_applied(txn.state(), *uid, *key).map_err(OpError::Broken)?
            }
        })
    }
}

/// Refuses with `Changed` if one of the facts no longer holds.
pub fn check(txn: &mut Txn<'_>, facts: &[Fact]) -> OpResult<()> {
    for fact in facts {
        if !fact.holds(txn)? {
            let text = "a concurrent operation has changed a file or directory that this one uses";
            return Err(OpError::refused(Code::Changed, text));
        }
    }
    Ok(())
}

fn digest(record: &InodeRecord) -> u64 {
    let flags = [Flags::HAS_ACL, Flags::HAS_DEFAULT_ACL, Flags::PURGED];
    let flags = flags.map(|flag| record.flags.has(flag));
    let access = (record.mode, record.uid, record.gid, flags);
    let place = (record.parent, &record.name, record.links, record.undelete);
    xxhash_rust::xxh3::xxh3_64(&codec::encode(&(access, place)))
}

fn quota_digest(record: &InodeRecord) -> u64 {
    let fields = ("quota", record.quota(), record.shadowed_by());
    xxhash_rust::xxh3::xxh3_64(&codec::encode(&fields))
}

fn is_as_expected(txn: &mut Txn<'_>, expectation: &Expectation) -> OpResult<bool> {
    Ok(match expectation {
        Expectation::Dentry {
            parent,
            name,
            inode,
        } => {
            let found = txn.get::<DentryRecord>(Family::Dentries, &keys::dentry(*parent, name))?;
            found.map(|dentry| dentry.inode) == *inode
        }
        Expectation::Inode { inode, modified_at } => {
            let record = txn.find_inode(*inode)?;
            record.is_some_and(|record| record.modified_at == *modified_at)
        }
        Expectation::Data {
            inode,
            data_version,
        } => {
            let record = txn.find_inode(*inode)?;
            record.is_some_and(|record| record.data_version == *data_version)
        }
        Expectation::Range {
            inode,
            offset,
            len,
            unchanged_since,
        } => {
            let start = offset.0;
            let end = offset.0.saturating_add(*len);
            match txn.find_inode(*inode)? {
                Some(file) => {
                    txn.unchanged_since(*inode, &file, Span { start, end }, *unchanged_since)?
                }
                None => false,
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, root};
    use quarry_common::wire::meta::{Op, SetAttr};

    fn holds(world: &World, fact: &Fact) -> bool {
        fact.holds(&mut Txn::new(&*world.kv)).unwrap()
    }

    #[test]
    fn new_entries_do_not_outdate_a_plan_but_new_permissions_do() {
        let mut world = World::in_memory();
        let dir = world.mkdir(&root(), InodeId::ROOT, "d", 0o755);
        let inode = dir.unwrap().inode;
        let fact = Fact::inode(inode, &world.record(inode));
        world.put(inode, "f", b"x");
        assert!(holds(&world, &fact));
        let set = SetAttr {
            mode: Some(0o700),
            ..SetAttr::default()
        };
        world.op(&root(), Op::SetAttr { inode, set }).unwrap();
        assert!(!holds(&world, &fact));
    }
}
