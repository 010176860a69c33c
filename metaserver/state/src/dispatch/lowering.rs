//! Translates an operation into the steps of a transaction across shards.
//!
//! The operation first runs on the records of all shards, as if there were only one. That makes all its checks, and the
//! steps follow from what it did.

use crate::dispatch;
use crate::engine::txn::{Actor, Txn};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{DentryRecord, XattrRecord};
use crate::format::refusal::Refusal;
use crate::format::removed_record::RemovedRecord;
use crate::format::shard_set::ShardSet;
use crate::format::step::{
    self, Ancestor, Attributes, DirectoryChange, Entry, Step, Target, TreeChange,
};
use crate::namespace::shadows::{self, outdated};
use crate::namespace::undelete;
use crate::ops::files::overwrite::{Access, keeps_access};
use crate::ops::history::schedules;
use crate::ops::history::snapshot::has_snapshot;
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::op::AcrossShards;
use quarry_common::wire::meta::{
    FileKind, LeaseOp, NewMode, Op, OpReply, Publish, RenameMode, SnapshotChange,
};
use quarry_metaserver_store::Family;
use std::collections::BTreeSet;

/// Runs one operation in the dry run of a transaction, and returns its reply and its steps. There are none if it
/// changes nothing. The operation must not consist of others, as a list does.
pub fn lower(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<(OpReply, Vec<Step>)> {
    let mut lowering = Lowering {
        txn,
        actor,
        op,
        steps: Vec::new(),
    };
    let reply = lowering.run()?;
    Ok((reply, lowering.steps))
}

/// As [`lower`], for a run of a schedule. There are no steps if it takes no snapshot, and then it needs no transaction.
pub fn lower_schedule(
    txn: &mut Txn<'_>,
    (dir, number): (InodeId, Version),
    run: &step::Run,
) -> OpResult<Vec<Step>> {
    if !schedules::run_in_owner(txn, (dir, number), run)? {
        return Ok(Vec::new());
    }
    // The run has spared the snapshots that are held or locked.
    let mut dropped = Vec::new();
    for at in &run.drop {
        if !has_snapshot(txn, dir, *at)? {
            dropped.push(*at);
        }
    }
    let run = step::Run {
        drop: dropped,
        ..run.clone()
    };
    Ok(vec![Step::Shadowed {
        dir,
        shadows: txn.referred_inode(dir)?.shadowed_by(),
        change: DirectoryChange::RunSchedule(number, run),
    }])
}

/// An operation that is being translated.
struct Lowering<'l, 't> {
    txn: &'l mut Txn<'t>,
    actor: &'l Actor<'l>,
    op: &'l Op,
    steps: Vec<Step>,
}

fn is_remote(at: &Entry, inode: InodeId) -> bool {
    at.parent.shard() != inode.shard()
}

/// Whether a change of this name of the target involves another shard than the directory's.
fn crosses(at: &Entry, target: &Target) -> bool {
    target.shards() != ShardSet::of(at.parent.shard())
}

impl Lowering<'_, '_> {
    fn run(&mut self) -> OpResult<OpReply> {
        let op = self.op;
        match op {
            Op::Mkdir { parent, name, mode }
            | Op::MkdirInShard {
                parent, name, mode, ..
            }
            | Op::Delegation(DelegationOp::Mkdir {
                parent, name, mode, ..
            }) => self.mkdir(Entry::new(*parent, name), *mode),
            Op::Create { parent, name, .. }
            | Op::MakeNode { parent, name, .. }
            | Op::Symlink { parent, name, .. }
            | Op::Link { parent, name, .. }
            | Op::Publish(Publish { parent, name, .. })
            | Op::Lease(LeaseOp::Create { parent, name, .. }) => {
                self.put(Entry::new(*parent, name))
            }
            Op::Unlink { parent, name }
            | Op::Rmdir { parent, name }
            | Op::RemoveTree { parent, name, .. } => self.remove(Entry::new(*parent, name)),
            Op::Rename {
                from,
                from_name,
                to,
                to_name,
                mode,
            } => self.rename(
                Entry::new(*from, from_name),
                Entry::new(*to, to_name),
                *mode,
            ),
            Op::Undelete {
                dir,
                name,
                at,
                to,
                to_name,
            } => self.undelete(Entry::new(*dir, name), *at, Entry::new(*to, to_name)),
            Op::PurgeRemoved { dir, name, at } => self.purge(Entry::new(*dir, name), *at),
            Op::TakeSnapshot { dir, name } => {
                self.change_directory(*dir, DirectoryChange::TakeSnapshot(name.clone()))
            }
            Op::ChangeSnapshot {
                dir,
                at,
                change: SnapshotChange::Delete,
            } => self.change_directory(*dir, DirectoryChange::DeleteSnapshot(*at)),
            Op::SetQuota { dir, change } => {
                self.change_directory(*dir, DirectoryChange::SetQuota(*change))
            }
            Op::SetUndelete { dir, seconds } => {
                self.change_directory(*dir, DirectoryChange::SetUndelete(*seconds))
            }
            _ => {
                debug_assert_ne!(op.across_shards(), AcrossShards::Steps);
                let reply = self.dispatch()?;
                self.push_local(op.clone(), None);
                Ok(reply)
            }
        }
    }

    fn mkdir(&mut self, at: Entry, mode: NewMode) -> OpResult<OpReply> {
        let reply = self.dispatch()?;
        let inode = self.dentry(&at)?.ok_or_else(outdated)?.inode;
        if is_remote(&at, inode) {
            self.push_shadows(at.parent, ShardSet::of(inode.shard()))?;
            let attributes = self.attributes(inode, [ACCESS, DEFAULT].into(), None)?;
            self.steps.push(Step::Mkdir {
                at,
                inode,
                attributes,
            });
        } else {
            let Entry { parent, name } = at;
            self.push_local(Op::Mkdir { parent, name, mode }, Some(inode));
        }
        Ok(reply)
    }

    /// An operation that puts a file at a name, and may replace another one.
    fn put(&mut self, at: Entry) -> OpResult<OpReply> {
        let before = self.dentry(&at)?;
        let reply = self.dispatch()?;
        let inode = self.dentry(&at)?.ok_or_else(outdated)?.inode;
        let replaced = before.as_ref().map(|old| old.inode);
        if replaced == Some(inode) {
            return Ok(reply);
        }
        let is_elsewhere = is_remote(&at, inode);
        let removed = before.filter(|old| is_elsewhere || is_remote(&at, old.inode));
        if let Some(old) = &removed {
            self.push_removal(&at, old, is_elsewhere)?;
        }
        let op = self.op;
        if !is_elsewhere {
            self.push_local(op.clone(), op.named_inode().is_none().then_some(inode));
            // That step finds the name free, and so cannot keep the access itself.
            if let (Op::Publish(file), Some(old)) = (op, &removed)
                && keeps_access(self.txn, file, old.kind)
            {
                let access = Access::of(self.txn, inode, &self.txn.referred_inode(inode)?)?;
                self.steps.push(Step::Update(access.to_update(inode)));
            }
            return Ok(reply);
        }
        // Only an unnamed file can get a name in another shard this way.
        let attributes = match op {
            Op::Publish(file) => {
                let names = file.xattrs.iter().map(|(name, _)| name.as_slice());
                Some(self.attributes(inode, names.chain([ACCESS]).collect(), file.mtime)?)
            }
            _ => None,
        };
        self.push_shadows(at.parent, ShardSet::of(inode.shard()))?;
        self.steps.push(Step::Name {
            at,
            inode,
            holder: self.actor.session,
            attributes,
            replaced,
        });
        Ok(reply)
    }

    fn remove(&mut self, at: Entry) -> OpResult<OpReply> {
        let before = self.dentry(&at)?;
        let reply = self.dispatch()?;
        let old = before.ok_or_else(outdated)?;
        let op = self.op;
        let target = self.target(old.inode)?;
        if !crosses(&at, &target) {
            self.push_local(op.clone(), None);
        } else if let Op::RemoveTree { snapshots, .. } = op {
            let inode = old.inode;
            let named_at = old.modified_at;
            let snapshots = *snapshots;
            self.steps.push(if target.shadows.is_empty() {
                Step::RemoveTree {
                    at,
                    inode,
                    named_at,
                    snapshots,
                }
            } else {
                Step::Tree {
                    target,
                    change: TreeChange::Hide {
                        at,
                        named_at,
                        snapshots,
                        // A dry run does not see the usage of other shards, so the planner adds it.
                        bytes_elsewhere: 0,
                    },
                }
            });
        } else {
            self.push_removal(&at, &old, false)?;
        }
        Ok(reply)
    }

    fn rename(&mut self, from: Entry, to: Entry, mode: RenameMode) -> OpResult<OpReply> {
        let moved = self.dentry(&from)?;
        let old = self.dentry(&to)?;
        let reply = self.dispatch()?;
        let target = self.target(moved.ok_or_else(outdated)?.inode)?;
        let other = old.as_ref().map(|old| self.target(old.inode)).transpose()?;
        if other == Some(target) {
            return Ok(reply);
        }
        let is_local = !crosses(&from, &target)
            && !crosses(&to, &target)
            && other.is_none_or(|other| !crosses(&to, &other));
        if is_local {
            self.push_local(self.op.clone(), None);
            return Ok(reply);
        }
        self.push_shadows(to.parent, target.shards())?;
        if let (Some(other), RenameMode::Exchange) = (other, mode) {
            self.push_shadows(from.parent, other.shards())?;
            let first = (from, target);
            let second = (to, other);
            self.steps.push(Step::Exchange { first, second });
            return Ok(reply);
        }
        if let Some(old) = &old {
            self.push_removal(&to, old, true)?;
        }
        self.steps.push(Step::Rename {
            from,
            to,
            target,
            replaced: old.map(|old| old.inode),
        });
        Ok(reply)
    }

    fn undelete(&mut self, from: Entry, at: Version, to: Entry) -> OpResult<OpReply> {
        let reply = self.dispatch()?;
        let target = self.target(self.dentry(&to)?.ok_or_else(outdated)?.inode)?;
        if crosses(&from, &target) || crosses(&to, &target) {
            self.push_shadows(to.parent, target.shards())?;
            self.steps.push(Step::Undelete {
                from,
                at,
                to,
                target,
            });
        } else {
            self.push_local(self.op.clone(), None);
        }
        Ok(reply)
    }

    fn purge(&mut self, from: Entry, at: Version) -> OpResult<OpReply> {
        let key = keys::removed(from.parent, &from.name, at);
        let removed = self.txn.get::<RemovedRecord>(Family::Removed, &key)?;
        let reply = self.dispatch()?;
        let target = self.target(removed.ok_or_else(outdated)?.inode)?;
        if !crosses(&from, &target) {
            self.push_local(self.op.clone(), None);
            return Ok(reply);
        }
        let Target { inode, shadows, .. } = target;
        if !shadows.is_empty() {
            if self.txn.referred_inode(inode)?.links > 0 {
                let change = TreeChange::Purge { from, at };
                self.steps.push(Step::Tree { target, change });
                return Ok(reply);
            }
            self.steps.push(Step::Shadowed {
                dir: inode,
                shadows,
                change: DirectoryChange::DropShadows,
            });
        }
        self.steps.push(Step::Purge { from, at, inode });
        Ok(reply)
    }

    fn change_directory(&mut self, dir: InodeId, change: DirectoryChange) -> OpResult<OpReply> {
        let reply = self.dispatch()?;
        self.steps.push(Step::Shadowed {
            dir,
            shadows: self.txn.referred_inode(dir)?.shadowed_by(),
            change,
        });
        Ok(reply)
    }

    fn dispatch(&mut self) -> OpResult<OpReply> {
        dispatch::dispatch(self.txn, self.actor, self.op)
    }

    fn dentry(&self, at: &Entry) -> OpResult<Option<DentryRecord>> {
        self.txn.dentry(at.parent, &at.name)
    }

    fn target(&self, inode: InodeId) -> OpResult<Target> {
        Ok(Target::of(inode, &self.txn.referred_inode(inode)?))
    }

    /// The attributes that the operation has given an inode, with these extended attributes.
    fn attributes(
        &self,
        inode: InodeId,
        names: BTreeSet<&[u8]>,
        mtime: Option<Nanos>,
    ) -> OpResult<Attributes> {
        let record = self.txn.referred_inode(inode)?;
        let mut xattrs = Vec::with_capacity(names.len());
        for name in names {
            let found: Option<XattrRecord> = match record.xattr_names_len {
                0 => None,
                _ => self.txn.get(Family::Xattrs, &keys::xattr(inode, name))?,
            };
            xattrs.push((name.to_vec(), found.map(|found| found.value)));
        }
        Ok(Attributes {
            mode: record.mode,
            uid: record.uid,
            gid: record.gid,
            mtime,
            xattrs,
        })
    }

    fn push_local(&mut self, op: Op, new_inode: Option<InodeId>) {
        self.steps.push(Step::Local {
            shard: op.main_inode().map_or(ShardId::FIRST, InodeId::shard),
            session: self.actor.session,
            op: Box::new(op),
            new_inode,
        });
    }

    fn push_removal(&mut self, at: &Entry, old: &DentryRecord, is_replaced: bool) -> OpResult<()> {
        let kept_until = match old.kind {
            FileKind::Directory => undelete::until_empty(self.txn, old.inode)?,
            _ => None,
        };
        let target = self.target(old.inode)?;
        self.steps.push(Step::Remove {
            at: at.clone(),
            target,
            named_at: old.modified_at,
            kept_until,
            is_replaced,
        });
        Ok(())
    }

    /// Adds the steps after which each of the shards holds `dir`. Later operations of the dry run see the new shadows.
    fn push_shadows(&mut self, dir: InodeId, shards: ShardSet) -> OpResult<()> {
        for shard in shards.iter() {
            let ancestors = self.missing_shadows(dir, shard)?;
            for ancestor in &ancestors {
                shadows::note_shadow(self.txn, ancestor, shard)?;
            }
            if !ancestors.is_empty() {
                self.steps.push(Step::Shadow { shard, ancestors });
            }
        }
        Ok(())
    }

    /// The directories down to `dir` that a shard does not hold, from the top.
    fn missing_shadows(&mut self, dir: InodeId, shard: ShardId) -> OpResult<Vec<Ancestor>> {
        let mut missing = Vec::new();
        let mut at = dir;
        while at.shard() != shard {
            let record = self.txn.referred_ancestor(at)?;
            if record.shadowed_by().contains(shard) {
                break;
            }
            self.txn.see_names(1);
            missing.push(Ancestor {
                dir: at,
                at: Entry::new(record.parent, &record.name),
                undelete: record.undelete,
                quota: record.quota(),
            });
            if at == InodeId::ROOT {
                break;
            }
            if record.parent == at {
                // A removed tree gains no shards, because a hidden directory has no shadows.
                return Err(OpError::from(Refusal::MoveIntoRemoved { dir }));
            }
            at = record.parent;
        }
        missing.reverse();
        Ok(missing)
    }
}
