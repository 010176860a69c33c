//! Validates, inserts, moves and removes names in directories.
//!
//! These functions maintain the invariants that every operation relies on: one dentry per name; the counts and times of
//! directories; an inode's link count, primary name and entries in the `names` family; usage; and orphans. The caller
//! checks permissions first, and writes the inode records.

use crate::kv::{Family, after_prefix};
use crate::state::access::{self, AccessMask};
use crate::state::acls;
use crate::state::history;
use crate::state::keys;
use crate::state::op_error::{OpError, OpResult};
use crate::state::records::{DentryRecord, InodeRecord, NameRecord};
use crate::state::refusal::{Name, Refusal, Subject};
use crate::state::txn::{Actor, HIDDEN_DIRECTORY, Txn};
use crate::state::undelete;
use crate::state::usage::{self, UsageChange};
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::{LINKS_MAX, NAME_LEN_MAX};
use quarry_common::wire::meta::FileKind;
use quarry_common::{Error, Result};
use std::ops::ControlFlow;

/// The name under which the snapshots of every directory appear.
const RESERVED: &[u8] = b".snapshot";

/// Refuses what can not be a name: `NameTooLong`, `Invalid`.
pub fn check_name(name: &[u8]) -> Result<()> {
    let refusal = match name {
        _ if name.len() > NAME_LEN_MAX => Refusal::NameTooLong {
            start: Name::of(&name[..32]),
            len: name.len(),
        },
        b"" => Refusal::NameEmpty,
        b"." | b".." => Refusal::NameIsDots {
            name: Name::of(name),
        },
        RESERVED => Refusal::NameReserved {
            name: Name::of(name),
        },
        _ if name.contains(&b'/') => Refusal::NameHasSlash {
            name: Name::of(name),
        },
        _ if name.contains(&0) => Refusal::NameHasNul {
            name: Name::of(name),
        },
        _ => return Ok(()),
    };
    Err(refusal.into())
}

/// That a directory has no such name.
pub fn not_found(record: &InodeRecord, name: &[u8]) -> Error {
    let name = Name::of(name);
    let dir = Subject::of(record);
    Refusal::NameMissing { name, dir }.into()
}

/// That a directory has such a name already.
pub fn exists(record: &InodeRecord, name: &[u8]) -> Error {
    let name = Name::of(name);
    let dir = Subject::of(record);
    Refusal::NameExists { name, dir }.into()
}

/// A directory in which the caller may look up names, and what `name` leads to.
pub fn look_up(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
) -> OpResult<(InodeRecord, Option<DentryRecord>)> {
    check_name(name)?;
    let record = txn.directory(parent)?;
    acls::check(txn, actor, parent, &record, AccessMask::SEARCH)?;
    let dentry = txn.dentry(parent, name)?;
    Ok((record, dentry))
}

/// Refuses a new name in a directory that the caller may not change, or that was removed.
pub fn check_may_add(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    record: &InodeRecord,
) -> OpResult<()> {
    acls::check(txn, actor, parent, record, AccessMask::CHANGE_NAMES)?;
    if record.links == 0 {
        return Err(Refusal::CreateInRemoved { dir: parent }.into());
    }
    Ok(())
}

/// Refuses the removal of a name from a directory that the caller may not change.
pub fn check_may_remove(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    record: &InodeRecord,
    victim: &InodeRecord,
) -> OpResult<()> {
    acls::check(txn, actor, parent, record, AccessMask::CHANGE_NAMES)?;
    Ok(access::check_sticky(actor.caller, record, victim)?)
}

/// Gives an inode a name, its first or another one. `TooManyLinks` beyond the limit.
pub fn insert(
    txn: &mut Txn<'_>,
    parent: InodeId,
    parent_record: &mut InodeRecord,
    name: &[u8],
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    if record.links >= LINKS_MAX {
        let file = Subject::of(record);
        return Err(Refusal::TooManyLinks { file }.into());
    }
    count(txn, parent, parent_record, record.kind, 1)?;
    put_dentry(txn, parent, name, inode, record.kind)?;
    let linked_at = txn.version();
    if record.links == 0 {
        undelete::make_spare(txn, inode, record)?;
        record.parent = parent;
        record.name = name.to_vec();
        record.linked_at = linked_at;
        txn.usage().note(parent, own_usage(record));
    } else {
        if record.links == 1 {
            let first = keys::name(inode, record.parent, &record.name);
            let linked_at = record.linked_at;
            txn.put(Family::Names, first, &NameRecord { linked_at });
        }
        let name = keys::name(inode, parent, name);
        txn.put(Family::Names, name, &NameRecord { linked_at });
    }
    record.links += 1;
    record.ctime = txn.time();
    Ok(())
}

/// Takes a name from an inode; one that has no other becomes an orphan, unless it is kept for a while. A directory is empty, and
/// `NotEmpty` if it has snapshots.
pub fn remove(
    txn: &mut Txn<'_>,
    parent: InodeId,
    parent_record: &mut InodeRecord,
    name: &[u8],
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    if record.is_directory()
        && let Some(own) = txn.snapshots()?.of(inode)
    {
        return Err(history::has_snapshots(name, own.len()).into());
    }
    count(txn, parent, parent_record, record.kind, -1)?;
    let named_at = remove_dentry(txn, parent, name)?;
    let linked_at = linked_at(txn, inode, record, parent, name)?;
    history::leave(txn, parent, linked_at, record)?;
    let mut until = undelete::until(txn, parent)?;
    // Removed trees go, whatever was removed from them before.
    if record.is_directory() && parent != HIDDEN_DIRECTORY {
        until = until.max(undelete::until_empty(txn, inode)?);
    }
    record.ctime = txn.time();
    record.links = record
        .links
        .checked_sub(1)
        .ok_or_else(|| miscounted(inode))?;
    if record.links == 0 {
        let bytes = if record.is_directory() {
            txn.handle_moved(inode);
            usage::remove_directory(txn, inode, parent)?;
            usage::kept_for(txn, inode)?
        } else {
            txn.usage().note(parent, own_usage(record).negated());
            record.size.into()
        };
        record.parent = inode;
        record.name.clear();
        record.orphaned_at = Some(txn.version());
        match until {
            Some(until) => {
                let (from, times) = (Place { parent, name }, (named_at, until));
                record.name = undelete::keep(txn, from, (inode, record), times, Some(bytes));
            }
            // Another name that it lost can be had back.
            None if record.removed_names > 0 => undelete::count_for_spare(txn, inode, record)?,
            None => txn.make_orphan(inode, record),
        }
        return Ok(());
    }
    if let Some(until) = until {
        let times = (named_at, until);
        undelete::keep(txn, Place { parent, name }, (inode, record), times, None);
    }
    txn.delete(Family::Names, keys::name(inode, parent, name));
    let was_primary = record.parent == parent && record.name == name;
    if was_primary || record.links == 1 {
        let (other_parent, other_name, linked_at) = first_name(txn, inode)?;
        if record.links == 1 {
            txn.delete(Family::Names, keys::name(inode, other_parent, &other_name));
        }
        if was_primary {
            move_usage(txn, record, parent, other_parent);
            record.parent = other_parent;
            record.name = other_name;
            record.linked_at = linked_at;
        }
    }
    Ok(())
}

/// Where a name is, or is to be.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The directory.
    pub parent: InodeId,
    /// The name in it.
    pub name: &'a [u8],
}

/// Moves the name of an inode to a place that is free, and writes both directories. Within one directory snapshots hold the
/// inode as before.
pub fn relocate(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    to: Place<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    let mut source = txn.referred_inode(from.parent)?;
    count(txn, from.parent, &mut source, record.kind, -1)?;
    txn.put_inode(from.parent, &mut source)?;
    let mut target = txn.referred_inode(to.parent)?;
    count(txn, to.parent, &mut target, record.kind, 1)?;
    txn.put_inode(to.parent, &mut target)?;

    remove_dentry(txn, from.parent, from.name)?;
    put_dentry(txn, to.parent, to.name, inode, record.kind)?;
    let mut linked_at = linked_at(txn, inode, record, from.parent, from.name)?;
    if from.parent != to.parent {
        history::leave(txn, from.parent, linked_at, record)?;
        linked_at = txn.version();
    }
    if record.links > 1 {
        txn.delete(Family::Names, keys::name(inode, from.parent, from.name));
        let name = keys::name(inode, to.parent, to.name);
        txn.put(Family::Names, name, &NameRecord { linked_at });
    }
    if record.parent == from.parent && record.name == from.name {
        if record.is_directory() {
            txn.handle_moved(inode);
            usage::move_directory(txn, inode, from.parent, to.parent)?;
        } else {
            move_usage(txn, record, from.parent, to.parent);
        }
        record.parent = to.parent;
        record.name = to.name.to_vec();
        record.linked_at = linked_at;
    }
    record.ctime = txn.time();
    Ok(())
}

fn put_dentry(
    txn: &mut Txn<'_>,
    parent: InodeId,
    name: &[u8],
    inode: InodeId,
    kind: FileKind,
) -> OpResult<()> {
    let dentry = DentryRecord {
        inode,
        kind,
        modified_at: txn.version(),
        filed: history::name_made(txn, parent, name)?,
    };
    txn.put(Family::Dentries, keys::dentry(parent, name), &dentry);
    Ok(())
}

/// Returns since when the name led to what it led to.
fn remove_dentry(txn: &mut Txn<'_>, parent: InodeId, name: &[u8]) -> OpResult<Version> {
    let dentry = txn.dentry(parent, name)?;
    if let Some(dentry) = &dentry {
        history::name_removed(txn, parent, name, dentry)?;
    }
    txn.delete(Family::Dentries, keys::dentry(parent, name));
    Ok(dentry.map_or(Version(0), |dentry| dentry.modified_at))
}

/// When an inode came into a directory by one of its names.
fn linked_at(
    txn: &Txn<'_>,
    inode: InodeId,
    record: &InodeRecord,
    parent: InodeId,
    name: &[u8],
) -> OpResult<Version> {
    if record.links <= 1 {
        return Ok(record.linked_at);
    }
    let found: Option<NameRecord> = txn.get(Family::Names, &keys::name(inode, parent, name))?;
    Ok(found.ok_or_else(|| miscounted(inode))?.linked_at)
}

/// A directory has one name more or less: its counts, its times, its contents.
fn count(
    txn: &Txn<'_>,
    directory: InodeId,
    record: &mut InodeRecord,
    kind: FileKind,
    change: i64,
) -> OpResult<()> {
    let changed = |number: u64| {
        number
            .checked_add_signed(change)
            .ok_or_else(|| miscounted(directory))
    };
    record.entries = changed(record.entries)?;
    if kind == FileKind::Directory {
        record.subdirectories = changed(record.subdirectories)?;
    }
    record.mtime = txn.time();
    record.ctime = txn.time();
    record.data_version = txn.version();
    Ok(())
}

fn miscounted(inode: InodeId) -> OpError {
    OpError::Broken(Error::bug(format!(
        "inode {inode} has more names or entries than its record counts"
    )))
}

/// What an inode adds to the usage of the directory of its primary name.
fn own_usage(record: &InodeRecord) -> UsageChange {
    match record.kind {
        FileKind::Directory => UsageChange::DIRECTORY,
        _ => UsageChange::file(record.size),
    }
}

fn move_usage(txn: &mut Txn<'_>, record: &InodeRecord, from: InodeId, to: InodeId) {
    if from != to {
        txn.usage().note(from, own_usage(record).negated());
        txn.usage().note(to, own_usage(record));
    }
}

/// The first name of an inode that has several, or had until now, and when it came there.
fn first_name(txn: &Txn<'_>, inode: InodeId) -> OpResult<(InodeId, Vec<u8>, Version)> {
    let prefix = keys::inode(inode);
    let mut found = None;
    txn.scan::<NameRecord>(
        Family::Names,
        &prefix,
        after_prefix(&prefix).as_deref(),
        |key, record| {
            let (_, parent, name) = keys::parse_name(key)?;
            found = Some((parent, name.to_vec(), record.linked_at));
            Ok(ControlFlow::Break(()))
        },
    )?;
    found.ok_or_else(|| miscounted(inode))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::{World, refusal, root};
    use crate::state::text::quoted;
    use quarry_common::Code;

    #[test]
    fn names_that_can_not_be_are_refused_with_the_name() {
        for (name, code) in [
            (&b""[..], Code::Invalid),
            (b".", Code::Invalid),
            (b"..", Code::Invalid),
            (b"a/b", Code::Invalid),
            (b"a\0b", Code::Invalid),
            (b".snapshot", Code::Invalid),
            (&[b'x'; 256], Code::NameTooLong),
        ] {
            assert_eq!(refusal(check_name(name)), code, "{}", quoted(name));
        }
        for name in [&b"a"[..], b"...", b"\xff\xfe", b".snapshots", &[b'x'; 255]] {
            assert_eq!(check_name(name), Ok(()));
        }
        assert!(
            check_name(b"a/\xff")
                .unwrap_err()
                .text
                .contains("'a/\\xff'")
        );
    }

    #[test]
    fn a_missing_name_is_told_with_its_directory() {
        let mut world = World::in_memory();
        let dir = world
            .mkdir(&root(), InodeId::ROOT, "d", 0o755)
            .unwrap()
            .inode;
        let error = world.unlink(&root(), dir, "b").unwrap_err();
        assert_eq!(error.text, "there is no 'b' in directory 'd'");
        let error = world.mkdir(&root(), InodeId::ROOT, "d", 0o755).unwrap_err();
        assert_eq!(error.text, "'d' already exists in directory '/'");
        let error = world.unlink(&root(), InodeId::ROOT, "b").unwrap_err();
        assert_eq!(error.text, "there is no 'b' in directory '/'");
    }
}
