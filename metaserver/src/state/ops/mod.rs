//! The namespace operations, one per file. Each runs its checks in POSIX order, and then writes.
//!
//! A refused operation may already have written. The caller rolls those writes back.

pub mod append;
pub mod clone;
pub mod commit_extents;
pub mod contents;
pub mod create;
pub mod create_unnamed;
pub mod grant_range;
pub mod link;
pub mod list;
pub mod lock;
pub mod make;
pub mod make_node;
pub mod mkdir;
pub mod names;
pub mod publish;
pub mod purge_removed;
pub mod release_unnamed;
pub mod remove_tree;
pub mod rename;
pub mod rmdir;
pub mod set_attr;
pub mod snapshot;
pub mod symlink;
pub mod undelete;
pub mod unlink;
pub mod xattrs;

use super::op_error::OpResult;
use super::txn::{Actor, Txn};
use super::{border, schedules};
use names::Place;
use quarry_common::wire::meta::{Op, OpReply, SnapshotChange};

/// Runs one operation.
pub fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    match txn.is_planning() {
        true => super::planning::run(txn, actor, op),
        false => dispatch(txn, actor, op),
    }
}

/// Runs one operation without recording it in the plan of a transaction across shards.
pub fn dispatch(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    match op {
        Op::Create {
            parent,
            name,
            mode,
            exclusive,
        } => create::create(txn, actor, *parent, name, *mode, *exclusive),
        Op::Mkdir { parent, name, mode } => mkdir::mkdir(txn, actor, *parent, name, *mode),
        Op::MkdirInShard {
            parent,
            name,
            mode,
            shard,
        } => mkdir::mkdir_in_shard(txn, actor, *parent, name, *mode, *shard),
        Op::MakeNode {
            parent,
            name,
            mode,
            kind,
        } => make_node::make_node(txn, actor, *parent, name, *mode, *kind),
        Op::Symlink {
            parent,
            name,
            target,
            mtime,
        } => symlink::symlink(txn, actor, *parent, name, target, *mtime),
        Op::Link {
            inode,
            parent,
            name,
        } => link::link(txn, actor, *inode, *parent, name),
        Op::Unlink { parent, name } => unlink::unlink(txn, actor, *parent, name),
        Op::Rmdir { parent, name } => rmdir::rmdir(txn, actor, *parent, name),
        Op::RemoveTree {
            parent,
            name,
            snapshots,
        } => remove_tree::remove_tree(txn, actor, *parent, name, *snapshots),
        Op::Rename {
            from,
            from_name,
            to,
            to_name,
            mode,
        } => {
            let from = Place {
                parent: *from,
                name: from_name,
            };
            let to = Place {
                parent: *to,
                name: to_name,
            };
            rename::rename(txn, actor, from, to, *mode)
        }
        Op::SetAttr { inode, set } => set_attr::set_attr(txn, actor, *inode, set),
        Op::SetXattr {
            inode,
            name,
            value,
            mode,
        } => xattrs::set_xattr(txn, actor, *inode, name, value, *mode),
        Op::RemoveXattr { inode, name } => xattrs::remove_xattr(txn, actor, *inode, name),
        Op::Publish(publish) => publish::publish(txn, actor, publish),
        Op::PublishPath(publish) => super::transaction::publish_path(txn, actor, publish),
        Op::Object(op) => super::transaction::change_object(txn, actor, op),
        Op::CreateUnnamed { parent, mode } => {
            create_unnamed::create_unnamed(txn, actor, *parent, *mode)
        }
        Op::CommitExtents {
            inode,
            extents,
            receipts,
            size,
            mtime,
        } => commit_extents::commit_extents(txn, actor, *inode, extents, receipts, *size, *mtime),
        Op::Append {
            inode,
            extents,
            receipts,
            len,
        } => append::append(txn, actor, *inode, extents, receipts, *len),
        Op::Clone(range) => clone::clone(txn, actor, range),
        Op::GrantRange { pool, count } => grant_range::grant_range(txn, actor, *pool, *count),
        Op::List { expectations, ops } => list::list(txn, actor, expectations, ops),
        // Who waits is the leader's to know.
        Op::Lock { inode, lock, .. } => lock::lock(txn, actor, *inode, lock),
        Op::Unlock {
            inode,
            kind,
            owner,
            start,
            end,
        } => lock::unlock(txn, actor, *inode, (*kind, *owner), *start..*end),
        Op::TakeSnapshot { dir, name } => {
            let reply = snapshot::take(txn, actor, *dir, name)?;
            border::check_directory_unshadowed(txn, *dir).map(|()| reply)
        }
        Op::ChangeSnapshot { dir, at, change } => {
            let reply = snapshot::change(txn, actor, *dir, *at, change)?;
            // Only the directory's owner stores the name, the holds and the lock of a snapshot.
            if matches!(change, SnapshotChange::Delete) {
                border::check_directory_unshadowed(txn, *dir)?;
            }
            Ok(reply)
        }
        Op::Undelete {
            dir,
            name,
            at,
            to,
            to_name,
        } => {
            let from = Place { parent: *dir, name };
            let to = Place {
                parent: *to,
                name: to_name,
            };
            undelete::undelete(txn, actor, (from, *at), to)
        }
        Op::SetUndelete { dir, seconds } => {
            let reply = undelete::set_period(txn, actor, *dir, *seconds)?;
            border::check_directory_unshadowed(txn, *dir).map(|()| reply)
        }
        Op::SetQuota { dir, change } => {
            super::quota::set(txn, actor, *dir, *change)?;
            border::check_directory_unshadowed(txn, *dir).map(|()| OpReply::Nothing)
        }
        Op::AddSchedule { dir, plan } => schedules::add(txn, actor, *dir, plan),
        Op::ChangeSchedule {
            dir,
            number,
            change,
        } => schedules::change(txn, actor, (*dir, *number), *change),
        Op::Transact(transaction) => {
            super::transaction::run(txn, actor, transaction).map(OpReply::Transacted)
        }
        Op::Delegation(op) => super::delegation::run(txn, actor, op),
        Op::Lease(op) => super::gateway::leases::run(txn, actor, op),
        Op::Once {
            key,
            expectations,
            ops,
        } => super::gateway::calls::once(txn, actor, *key, expectations, ops),
        Op::ReleaseUnnamed { inode } => release_unnamed::release_unnamed(txn, actor, *inode),
        Op::PurgeRemoved { dir, name, at } => {
            purge_removed::purge_removed(txn, actor, Place { parent: *dir, name }, *at)
        }
    }
}
