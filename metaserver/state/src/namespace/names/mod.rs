//! Validates, inserts, moves and removes names in directories.
//!
//! These functions maintain the invariants that every operation relies on: one dentry per name; the counts and times of
//! directories; an inode's link count, primary name and entries in the `names` family; usage; and orphans. The caller
//! checks permissions first, and writes the inode records.
//!
//! Each change has a half for the directory ([`entry`]) and one for the inode ([`links`]). The functions here run both.
//! A [transaction across shards](crate::shards::border) runs each in its own shard.

pub mod entry;
pub mod links;
pub(crate) mod primary;

use super::{access, acls, undelete};
use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::engine::usage;
use crate::format::access_mask::AccessMask;
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::{DentryRecord, InodeRecord};
use crate::format::refusal::{Name, Refusal, Subject};
use crate::namespace::subtrees;
use quarry_common::ids::InodeId;
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::{Error, Result};

/// The name under which the snapshots of every directory appear.
const RESERVED: &[u8] = b".snapshot";

/// Fails with `NameTooLong` or `Invalid` for an invalid name.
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

/// The error for a name that a directory lacks.
pub fn not_found(record: &InodeRecord, name: &[u8]) -> Error {
    let name = Name::of(name);
    let dir = Subject::of(record);
    Refusal::NameMissing { name, dir }.into()
}

/// The error for a name that already exists in a directory.
pub fn exists(record: &InodeRecord, name: &[u8]) -> Error {
    let name = Name::of(name);
    let dir = Subject::of(record);
    Refusal::NameExists { name, dir }.into()
}

/// Checks that the caller may search a directory, and returns it with the entry of `name`, if any.
pub fn look_up(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
) -> OpResult<(InodeRecord, Option<DentryRecord>)> {
    check_name(name).map_err(OpError::Refused)?;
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
    check_reachable(txn, parent, record)
}

/// From feature level 5 on, refuses a directory in a tree that was removed in one step. New entries of a program that
/// still works there would be unreachable.
pub(crate) fn check_reachable(txn: &Txn<'_>, dir: InodeId, record: &InodeRecord) -> OpResult<()> {
    let mut above = (txn.level() >= FeatureLevel::V5).then_some(record.parent);
    while let Some(ancestor) = above {
        if ancestor.holds_removed_trees() {
            return Err(Refusal::CreateInRemoved { dir }.into());
        }
        above = usage::parent_of(txn, ancestor)?;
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
    let caller = subtrees::effective(txn, actor.caller, parent)?;
    access::check_sticky(&caller, record, victim).map_err(OpError::Refused)
}

/// Gives an inode its first name or another one, as [`links::add`] describes.
pub fn insert(
    txn: &mut Txn<'_>,
    parent: InodeId,
    parent_record: &mut InodeRecord,
    name: &[u8],
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    crossing::check_unshadowed(txn, record)?;
    let at = Place { parent, name };
    entry::add(txn, at, parent_record, inode, record.kind)?;
    links::add(txn, at, inode, record)
}

/// Takes a name from a file or an empty directory, as [`links::remove`] describes.
pub fn remove(
    txn: &mut Txn<'_>,
    parent: InodeId,
    parent_record: &mut InodeRecord,
    name: &[u8],
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    let from = Place { parent, name };
    let kept_until = undelete::until_without_period(txn, from)?;
    remove_until(txn, from, parent_record, (inode, record), kept_until)
}

/// Like [`remove`], and keeps the name at least until `kept_until`, whatever earlier versions it has.
pub(crate) fn remove_until(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    parent_record: &mut InodeRecord,
    (inode, record): (InodeId, &mut InodeRecord),
    kept_until: Option<Nanos>,
) -> OpResult<()> {
    crossing::check_unshadowed(txn, record)?;
    let named_at = entry::remove(txn, from, parent_record, record.kind)?;
    links::remove(txn, from, inode, record, named_at, kept_until)
}

/// Moves a name of an inode to a free place, and writes both directories.
pub fn relocate(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    to: Place<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
) -> OpResult<()> {
    crossing::check_unshadowed(txn, record)?;
    entry::relocate(txn, from, to, inode, record.kind)?;
    links::relocate(txn, from, to, inode, record)
}

fn miscounted(inode: InodeId) -> OpError {
    OpError::Broken(Error::bug(format!(
        "inode {inode} has more names or entries than its record counts"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::text::quoted;
    use crate::testing::{World, refusal, root};
    use quarry_common::Code;

    #[test]
    fn invalid_names_are_refused_with_the_name() {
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
    fn a_missing_name_is_reported_with_its_directory() {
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
