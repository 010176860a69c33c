//! Passes each operation to its handler.
//!
//! Lists, transactions, delegated batches and dry runs are here too, because they dispatch the operations in them.

pub mod delegation;
#[doc(hidden)]
pub mod dismantling;
pub mod list;
pub mod lowering;
pub mod once;
pub mod planning;
pub mod transaction;

use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::format::place::Place;
use crate::namespace::{confinement, fences};
use crate::ops::entries::{
    create, link, make_node, mkdir, remove_tree, rename, rmdir, symlink, unlink,
};
use crate::ops::files::{
    append, clone, commit_extents, create_unnamed, grant_range, publish, release_unnamed,
};
use crate::ops::history::{purge_removed, schedules, snapshot, undelete};
use crate::ops::{lock, set_attr, xattrs};
use quarry_common::wire::meta::{LeaseOp, Op, OpReply, SnapshotChange};

/// Runs one operation.
pub fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    fences::enforce(txn, actor.caller, op, |txn| {
        if txn.is_planning() {
            planning::run(txn, actor, op)
        } else {
            dispatch(txn, actor, op)
        }
    })
}

/// Runs one operation without recording it in the plan of a transaction across shards.
pub fn dispatch(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    confinement::check_op(txn, actor.caller, op)?;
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
        Op::PublishPath(publish) => transaction::publish_path(txn, actor, publish),
        Op::Object(op) => transaction::change_object(txn, actor, op),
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
        // The leader queues waiters, so the state machine ignores `waits`.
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
            crossing::check_directory_unshadowed(txn, *dir).map(|()| reply)
        }
        Op::ChangeSnapshot { dir, at, change } => {
            let reply = snapshot::change(txn, actor, *dir, *at, change)?;
            // Only the directory's owner stores the name, the holds and the lock of a snapshot.
            if matches!(change, SnapshotChange::Delete) {
                crossing::check_directory_unshadowed(txn, *dir)?;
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
            crossing::check_directory_unshadowed(txn, *dir).map(|()| reply)
        }
        Op::SetQuota { dir, change } => {
            crate::namespace::quota::set(txn, actor, *dir, *change)?;
            crossing::check_directory_unshadowed(txn, *dir).map(|()| OpReply::Nothing)
        }
        Op::AddSchedule { dir, plan } => schedules::add(txn, actor, *dir, plan),
        Op::SetSchedule { dir, number, plan } => schedules::set(txn, actor, (*dir, *number), plan),
        Op::ChangeSchedule {
            dir,
            number,
            change,
        } => schedules::change(txn, actor, (*dir, *number), *change),
        Op::Transact(transaction) => {
            transaction::run(txn, actor, transaction).map(OpReply::Transacted)
        }
        Op::Direct(op) => transaction::run_direct(txn, actor, op),
        Op::Delegation(op) => delegation::run(txn, actor, op),
        Op::Lease(LeaseOp::CreatePath {
            path,
            mode,
            replace,
            layout,
            holder,
            call,
        }) => transaction::run_at_path(txn, actor, path, |parent, name| {
            Op::Lease(LeaseOp::Create {
                parent,
                name,
                mode: *mode,
                replace: *replace,
                layout: *layout,
                holder: holder.clone(),
                call: *call,
            })
        }),
        Op::Lease(op) => crate::ops::gateway::leases::run(txn, actor, op),
        Op::Once {
            key,
            expectations,
            ops,
        } => once::once(txn, actor, *key, expectations, ops),
        Op::ReleaseUnnamed { inode } => release_unnamed::release_unnamed(txn, actor, *inode),
        Op::PurgeRemoved { dir, name, at } => {
            purge_removed::purge_removed(txn, actor, Place { parent: *dir, name }, *at)
        }
    }
}
