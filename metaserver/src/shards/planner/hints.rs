//! Predicts what the dry run of an operation will lack. Without this, a rename would need three round trips.

use super::fetch::{Want, Wants};
use super::view::is_possible;
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::object::ObjectOp;
use quarry_common::wire::meta::{Contents, Expectation, Op, Staged, Step};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::{DentryRecord, InodeRecord};
use quarry_metaserver_store::{Family, KvRead};
use std::collections::BTreeSet;

/// The wants before the first dry run. They include the holders of unnamed inodes, which the run cannot ask for.
pub(super) fn hints(state: &dyn KvRead, shard: ShardId, user: &str, op: &Op) -> Result<Wants> {
    let mut hints = Hints {
        state,
        shard,
        user,
        wants: Wants::new(),
        seen: BTreeSet::new(),
    };
    hints.op(op)?;
    Ok(hints.wants)
}

struct Hints<'a> {
    state: &'a dyn KvRead,
    shard: ShardId,
    user: &'a str,
    wants: Wants,
    seen: BTreeSet<InodeId>,
}

impl Hints<'_> {
    fn op(&mut self, op: &Op) -> Result<()> {
        if let Some(inode) = op.named_inode() {
            self.unnamed(inode);
        }
        match op {
            Op::List { expectations, ops }
            | Op::Once {
                expectations, ops, ..
            } => {
                // The dry run stops at the first expectation that it cannot check.
                for expectation in expectations {
                    match expectation {
                        Expectation::Dentry { parent, name, .. } => self.entry(*parent, name)?,
                        Expectation::Inode { inode, .. }
                        | Expectation::Data { inode, .. }
                        | Expectation::Range { inode, .. } => self.inode(*inode)?,
                    }
                }
                ops.iter().try_for_each(|op| self.op(op))
            }
            Op::Rename {
                from,
                from_name,
                to,
                to_name,
                ..
            } => {
                self.entry(*from, from_name)?;
                self.entry(*to, to_name)
            }
            Op::Transact(transaction) => {
                for step in &transaction.steps {
                    if let Step::Put {
                        contents: Staged::Unnamed(inode),
                        ..
                    } = step
                    {
                        self.unnamed(*inode);
                    }
                }
                Ok(())
            }
            Op::Object(ObjectOp::Put(put) | ObjectOp::PutWithAccess(put, _)) => {
                if let Contents::Unnamed(inode) = put.contents {
                    self.unnamed(inode);
                }
                self.inode(put.path.base)
            }
            _ => op.main_inode().map_or(Ok(()), |inode| self.inode(inode)),
        }
    }

    fn want(&mut self, shard: ShardId, want: Want) {
        if shard != self.shard && is_possible(shard) {
            self.wants.entry(shard).or_default().insert(want);
        }
    }

    fn unnamed(&mut self, inode: InodeId) {
        self.want(inode.shard(), Want::Holder(inode, self.user.to_owned()));
    }

    /// Wants a name, its directory and its inode.
    fn entry(&mut self, parent: InodeId, name: &[u8]) -> Result<()> {
        self.inode(parent)?;
        if name.len() > NAME_LEN_MAX {
            return Ok(());
        }
        let key = keys::dentry(parent, name);
        match load::<DentryRecord>(self.state, Family::Dentries, &key)? {
            Some(dentry) => self.inode(dentry.inode)?,
            None => self.want(parent.shard(), Want::Key(Family::Dentries, key.into())),
        }
        Ok(())
    }

    /// Wants an inode and the directories above it, as far as this shard has them or their shadows.
    fn inode(&mut self, mut inode: InodeId) -> Result<()> {
        while self.seen.insert(inode) {
            self.want(inode.shard(), Want::inode(inode));
            match load::<InodeRecord>(self.state, Family::Inodes, &keys::inode(inode))? {
                Some(record) => inode = record.parent,
                None => break,
            }
        }
        Ok(())
    }
}
