//! Runs one shard's halves of the steps of a transaction.
//!
//! Permissions were checked when the transaction was planned. Each half verifies the structure that it relies on, so
//! that an outdated plan is refused and can never damage the state. The inode's shard writes the audit record, because
//! it has the paths of both directories.

use super::{directory, tree};
use crate::dispatch;
use crate::engine::audit::{self, Value};
use crate::engine::txn::{Actor, Txn};
use crate::engine::usage;
use crate::format::hidden::{is_kept, kept_directory};
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::InodeRecord;
use crate::format::removed_record::RemovedRecord;
use crate::format::shard_set::ShardSet;
use crate::format::step::{Attributes, Entry, Step, Target};
use crate::namespace::names::primary::{self, Charge};
use crate::namespace::names::{entry, links};
use crate::namespace::quota::Share;
use crate::namespace::shadows::{self, outdated, require};
use crate::namespace::{retired_directories, spanning_trees, undelete, xattr_store};
use crate::ops::entries::rename;
use crate::sessions::session;
use quarry_common::ids::{InodeId, SessionId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, Op, XattrMode};
use quarry_metaserver_store::Family;

/// Runs this shard's halves of the steps, in order.
///
/// # Errors
/// `Changed` if the state no longer fits the plan, or the refusal of an operation that runs with its checks.
pub fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, steps: &[Step]) -> OpResult<()> {
    for step in steps {
        if step.shards().contains(txn.shard()) {
            run_step(txn, actor, step)?;
        }
    }
    Ok(())
}

fn run_step(txn: &mut Txn<'_>, actor: &Actor<'_>, step: &Step) -> OpResult<()> {
    if let Some(share) = Share::of_step(txn, step) {
        require(txn.find_ancestor(share.dir)?.is_some())?;
        share.store(txn);
        return Ok(());
    }
    match step {
        Step::Local {
            session,
            op,
            new_inode,
            ..
        } => {
            let session = *session;
            run_local(txn, &Actor { session, ..*actor }, op, *new_inode)
        }
        Step::Shadow { shard, ancestors } => shadows::add(txn, *shard, ancestors),
        Step::Mkdir {
            at,
            inode,
            attributes,
        } => mkdir(txn, at, *inode, attributes),
        Step::Name {
            at,
            inode,
            holder,
            attributes,
            replaced,
        } => name(txn, at, (*inode, *holder), attributes.as_ref(), *replaced),
        Step::Remove {
            at,
            target,
            named_at,
            kept_until,
            is_replaced,
        } => {
            remove(txn, at, target, *named_at, *kept_until)?;
            if !is_replaced && is_own(txn, target.inode) {
                let op = match target.kind {
                    FileKind::Directory => "rmdir",
                    _ => "unlink",
                };
                txn.audit(op, audit::Target::Name(at.place(), target.inode), &[]);
            }
            Ok(())
        }
        Step::RemoveTree {
            at,
            inode,
            named_at,
            snapshots,
        } => {
            let target = Target {
                inode: *inode,
                kind: FileKind::Directory,
                shadows: ShardSet::EMPTY,
            };
            tree::hide(txn, at, &target, *named_at, *snapshots)
        }
        Step::Tree { target, change } => tree::change(txn, target, change),
        Step::Rename {
            from,
            to,
            target,
            replaced,
        } => {
            check_destination(txn, to, target)?;
            remove_entry(txn, from, target.inode)?;
            add_entry(txn, to, target.inode, target.kind)?;
            relocate(txn, from, to, target)?;
            let replaced = ("replaced", Value::of(*replaced, Value::Inode));
            audit_move(txn, "rename", (from, to), target.inode, replaced);
            entry::record_mover(txn, actor, to.place())
        }
        Step::Exchange { first, second } => {
            exchange(txn, first, second)?;
            entry::record_mover(txn, actor, first.0.place())?;
            entry::record_mover(txn, actor, second.0.place())
        }
        Step::Undelete {
            from,
            at,
            to,
            target,
        } => {
            restore(txn, (from, *at), to, target)?;
            entry::record_mover(txn, actor, to.place())
        }
        Step::Purge { from, at, inode } => {
            let (key, _) = find_removed(txn, (from, *at), *inode)?;
            require(txn.referred_inode(*inode)?.shadowed_by().is_empty())?;
            undelete::release(txn, &key)?;
            txn.audit("purge", audit::Target::Name(from.place(), *inode), &[]);
            Ok(())
        }
        Step::Shadowed {
            dir,
            shadows,
            change,
        } => directory::change(txn, actor, (*dir, *shadows), change),
        Step::Update(update) => crate::dispatch::transaction::run_update(txn, actor, update),
    }
}

fn run_local(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    op: &Op,
    new_inode: Option<InodeId>,
) -> OpResult<()> {
    txn.preset = Some((txn.time(), new_inode));
    let result = dispatch::dispatch(txn, actor, op);
    let unused = txn.preset.take().and_then(|(_, inode)| inode);
    result?;
    require(unused.is_none())
}

fn mkdir(txn: &mut Txn<'_>, at: &Entry, inode: InodeId, attributes: &Attributes) -> OpResult<()> {
    add_entry(txn, at, inode, FileKind::Directory)?;
    if !is_own(txn, inode) {
        return Ok(());
    }
    require(txn.find_inode(inode)?.is_none())?;
    let Attributes { mode, uid, gid, .. } = *attributes;
    let (version, time) = (txn.version(), txn.time());
    let mut record = InodeRecord::new(FileKind::Directory, mode, uid, gid, version, time);
    give_first_name(txn, at, (inode, &mut record), Some(attributes))?;
    let fields = [("mode", Value::Mode(mode))];
    txn.audit("mkdir", audit::Target::Name(at.place(), inode), &fields);
    Ok(())
}

fn name(
    txn: &mut Txn<'_>,
    at: &Entry,
    (inode, holder): (InodeId, SessionId),
    attributes: Option<&Attributes>,
    replaced: Option<InodeId>,
) -> OpResult<()> {
    add_entry(txn, at, inode, FileKind::File)?;
    if !is_own(txn, inode) {
        return Ok(());
    }
    require(session::holds(txn, holder, inode)?)?;
    session::release(txn, holder, inode);
    let mut record = txn.referred_inode(inode)?;
    give_first_name(txn, at, (inode, &mut record), attributes)?;
    let fields = [
        ("mode", Value::Mode(record.mode)),
        ("size", Value::Number(record.size)),
        ("replaced", Value::of(replaced, Value::Inode)),
    ];
    let target = audit::Target::Name(at.place(), inode);
    match attributes {
        Some(_) => txn.audit("put", target, &fields),
        None => txn.audit("link", target, &[]),
    }
    Ok(())
}

fn give_first_name(
    txn: &mut Txn<'_>,
    at: &Entry,
    (inode, record): (InodeId, &mut InodeRecord),
    attributes: Option<&Attributes>,
) -> OpResult<()> {
    shadows::check_held(txn, at.parent)?;
    if let Some(attributes) = attributes {
        (record.mode, record.uid, record.gid) = (attributes.mode, attributes.uid, attributes.gid);
        record.mtime = attributes.mtime.unwrap_or(txn.time());
        for (name, value) in &attributes.xattrs {
            match value {
                Some(value) => xattr_store::keep(txn, inode, record, name, value, XattrMode::Set)?,
                None => xattr_store::forget(txn, inode, record, name).map(drop)?,
            }
        }
    }
    links::add(txn, at.place(), inode, record)?;
    txn.put_inode(inode, record)
}

pub(super) fn remove(
    txn: &mut Txn<'_>,
    at: &Entry,
    target: &Target,
    named_at: Version,
    kept_until: Option<Nanos>,
) -> OpResult<()> {
    let inode = target.inode;
    let named_at = remove_entry(txn, at, inode)?.unwrap_or(named_at);
    if !target.shards().contains(txn.shard()) {
        return Ok(());
    }
    if target.kind == FileKind::Directory && kept_until.is_none() {
        // The directory would not outlive what can still be undeleted from it.
        require(undelete::until_empty(txn, inode)?.is_none())?;
    }
    let Some(mut record) = find_named(txn, at, target)? else {
        return shadows::remove(txn, inode, at, kept_until.is_some());
    };
    require(record.entries == 0)?;
    skip_used_versions(txn, at)?;
    links::remove(txn, at.place(), inode, &mut record, named_at, kept_until)?;
    txn.put_inode(inode, &mut record)
}

fn exchange(
    txn: &mut Txn<'_>,
    (from, first): &(Entry, Target),
    (to, second): &(Entry, Target),
) -> OpResult<()> {
    check_destination(txn, to, first)?;
    check_destination(txn, from, second)?;
    remove_entry(txn, from, first.inode)?;
    remove_entry(txn, to, second.inode)?;
    add_entry(txn, to, first.inode, first.kind)?;
    add_entry(txn, from, second.inode, second.kind)?;
    relocate(txn, from, to, first)?;
    relocate(txn, to, from, second)?;
    let other = ("to_inode", Value::Inode(second.inode));
    audit_move(txn, "exchange", (from, to), first.inode, other);
    Ok(())
}

fn restore(
    txn: &mut Txn<'_>,
    (from, at): (&Entry, Version),
    to: &Entry,
    target: &Target,
) -> OpResult<()> {
    let inode = target.inode;
    check_destination(txn, to, target)?;
    add_entry(txn, to, inode, target.kind)?;
    let is_spanning_tree = !target.shadows.is_empty()
        && target.shards().contains(txn.shard())
        && txn
            .find_ancestor(inode)?
            .is_some_and(|top| is_kept(top.parent));
    relink(txn, (from, at), to, target)?;
    if is_spanning_tree {
        primary::start_sweep(txn, Charge::Checked)?;
    }
    if is_own(txn, inode) {
        let fields = [("from", Value::Path(from.place()))];
        txn.audit("undelete", audit::Target::Name(to.place(), inode), &fields);
    }
    Ok(())
}

/// Moves the inode or the shadow of a removed name to `to`, if this shard has either. The caller adds the entry.
pub(super) fn relink(
    txn: &mut Txn<'_>,
    (from, at): (&Entry, Version),
    to: &Entry,
    target: &Target,
) -> OpResult<()> {
    let inode = target.inode;
    if target.shadows.contains(txn.shard()) {
        return shadows::restore(txn, inode, to);
    }
    let Some(mut record) = find_own(txn, target)? else {
        return Ok(());
    };
    let (key, removed) = find_removed(txn, (from, at), inode)?;
    undelete::forget(txn, &key, &removed, &mut record)?;
    if record.is_directory() && record.links > 0 {
        let kept = Entry::new(kept_directory(inode.shard()), &record.name);
        let mut directory = txn.referred_inode(kept.parent)?;
        entry::remove(txn, kept.place(), &mut directory, record.kind)?;
        txn.put_inode(kept.parent, &mut directory)?;
        links::relocate(txn, kept.place(), to.place(), inode, &mut record)?;
        if !target.shadows.is_empty() {
            retired_directories::unlist(txn, inode);
            spanning_trees::set_bytes_elsewhere(txn, inode, None);
        }
    } else {
        links::add(txn, to.place(), inode, &mut record)?;
        record.orphaned_at = None;
        if record.is_directory() {
            txn.handle_moved(inode);
            usage::return_directory(txn, inode, to.parent)?;
            retired_directories::unlist(txn, inode);
        }
    }
    txn.put_inode(inode, &mut record)
}

pub(super) fn is_own(txn: &Txn<'_>, inode: InodeId) -> bool {
    inode.shard() == txn.shard()
}

/// Adds an entry, if its directory is in this shard.
fn add_entry(txn: &mut Txn<'_>, at: &Entry, inode: InodeId, kind: FileKind) -> OpResult<()> {
    if !is_own(txn, at.parent) {
        return Ok(());
    }
    let mut directory = txn.directory(at.parent)?;
    require(directory.links > 0 && txn.dentry(at.parent, &at.name)?.is_none())?;
    entry::add(txn, at.place(), &mut directory, inode, kind)?;
    txn.put_inode(at.parent, &mut directory)
}

/// Removes an entry, if its directory is in this shard, and then returns since when it has referred to the inode.
pub(super) fn remove_entry(
    txn: &mut Txn<'_>,
    at: &Entry,
    inode: InodeId,
) -> OpResult<Option<Version>> {
    if !is_own(txn, at.parent) {
        return Ok(None);
    }
    let dentry = txn.dentry(at.parent, &at.name)?;
    let dentry = dentry.filter(|dentry| dentry.inode == inode);
    let kind = dentry.ok_or_else(outdated)?.kind;
    let mut directory = txn.directory(at.parent)?;
    let named_at = entry::remove(txn, at.place(), &mut directory, kind)?;
    txn.put_inode(at.parent, &mut directory)?;
    Ok(Some(named_at))
}

/// The record of the target, if this shard owns it. Every shard that shadows it must be part of the step.
pub(super) fn find_own(txn: &Txn<'_>, target: &Target) -> OpResult<Option<InodeRecord>> {
    if !is_own(txn, target.inode) {
        return Ok(None);
    }
    let record = txn.find_inode(target.inode)?.ok_or_else(outdated)?;
    require(record.kind == target.kind && record.shadowed_by() == target.shadows)?;
    Ok(Some(record))
}

/// As [`find_own`], for a target that must have this name.
pub(super) fn find_named(
    txn: &Txn<'_>,
    at: &Entry,
    target: &Target,
) -> OpResult<Option<InodeRecord>> {
    let record = find_own(txn, target)?;
    if let Some(record) = &record {
        // One of several names is in this shard, so the directory's half has verified it.
        require(shadows::is_named(record, at) || (record.links > 1 && is_own(txn, at.parent)))?;
    }
    Ok(record)
}

pub(super) fn find_removed(
    txn: &Txn<'_>,
    (from, at): (&Entry, Version),
    inode: InodeId,
) -> OpResult<(Vec<u8>, RemovedRecord)> {
    let key = keys::removed(from.parent, &from.name, at);
    let removed = txn.get::<RemovedRecord>(Family::Removed, &key)?;
    let removed = removed.filter(|removed| removed.inode == inode);
    Ok((key, removed.ok_or_else(outdated)?))
}

/// Every shard that holds the target must hold its new parent, and so can tell whether the move would form a loop.
fn check_destination(txn: &mut Txn<'_>, to: &Entry, target: &Target) -> OpResult<()> {
    if target.shards().contains(txn.shard()) {
        shadows::check_held(txn, to.parent)?;
        if target.kind == FileKind::Directory {
            rename::check_may_hold(txn, to.parent, target.inode, &to.name)?;
        }
    }
    Ok(())
}

/// Moves the inode or the shadow of the target, if this shard has either.
pub(super) fn relocate(
    txn: &mut Txn<'_>,
    from: &Entry,
    to: &Entry,
    target: &Target,
) -> OpResult<()> {
    if target.shadows.contains(txn.shard()) {
        return shadows::relocate(txn, target.inode, from, to);
    }
    if let Some(mut record) = find_named(txn, from, target)? {
        links::relocate(txn, from.place(), to.place(), target.inode, &mut record)?;
        txn.put_inode(target.inode, &mut record)?;
    }
    Ok(())
}

/// Continues at a version at which no earlier step has removed this name, because the version is part of its key.
pub(super) fn skip_used_versions(txn: &mut Txn<'_>, at: &Entry) -> OpResult<()> {
    loop {
        let key = keys::removed(at.parent, &at.name, txn.version());
        if txn.get_bytes(Family::Removed, &key)?.is_none() {
            return Ok(());
        }
        txn.go_on(Version(txn.version().0.saturating_add(1)));
    }
}

fn audit_move(
    txn: &mut Txn<'_>,
    op: &str,
    (from, to): (&Entry, &Entry),
    inode: InodeId,
    other: (&str, Value<'_>),
) {
    if is_own(txn, inode) {
        let fields = [("to", Value::Path(to.place())), other];
        txn.audit(op, audit::Target::Name(from.place(), inode), &fields);
    }
}
