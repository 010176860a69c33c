//! Lists what may differ between two snapshots of a directory, or between a snapshot and the live tree: the records of
//! the older one that were replaced before the newer one.

use super::find;
use crate::format::history_records::{CoverId, CoverRecord};
use crate::format::keys::{self, CoverKey};
use crate::format::records::Record;
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{ReadReply, Touched};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use std::ops::ControlFlow;

/// The limit on the history records and covers scanned for one page, which takes a few milliseconds.
const SCANNED_MAX: usize = if cfg!(test) { 5 } else { 4_096 };

/// Returns one page of the diff. Every record that was replaced between the two snapshots is indexed under a cover that
/// was created between them and contains the older one, so only those covers are scanned.
pub fn touched(
    state: &dyn KvRead,
    dir: InodeId,
    (older, newer): (Version, Option<Version>),
    after: Option<&[u8]>,
) -> Result<ReadReply> {
    for at in [Some(older), newer].into_iter().flatten() {
        find(state, dir, at)?;
    }
    let newer = newer.unwrap_or(Version(u64::MAX));
    if older > newer {
        let text = format!("snapshot {older} is newer than {newer}: give the older one first");
        return Err(Error::new(Code::Invalid, text));
    }
    let mut touched = Vec::new();
    let mut scanned = 0;
    let mut next = None;
    let resumed = after.map(|after| keys::parse_dead(after).map(|(id, ..)| id));
    let mut from = match resumed.transpose()? {
        Some(id) => keys::cover(CoverKey::Record(id)),
        None => keys::covers_since(older),
    };
    let end = keys::covers_since(newer);
    while let Some((id, cover)) = first(state, &from, &end)? {
        if scanned >= SCANNED_MAX {
            next = Some(keys::dead_since(id, Version(0)));
            break;
        }
        from = keys::cover(CoverKey::Record(id));
        from.push(0);
        scanned += 1;
        if !cover.snapshots.contains(&older) {
            continue;
        }
        let begin = match after.filter(|after| after.starts_with(&keys::dead_of(id))) {
            Some(after) => [after, &[0]].concat(),
            None => keys::dead_of(id),
        };
        let to = keys::dead_since(id, Version(older.0.saturating_add(1)));
        try_scan(state, Family::Dead, &begin, Some(&to), |key, _| {
            scanned += 1;
            touched.extend(changed_item(key, newer)?);
            if scanned < SCANNED_MAX {
                return Ok(ControlFlow::Continue(()));
            }
            next = Some(key.to_vec());
            Ok(ControlFlow::Break(()))
        })?;
        if next.is_some() {
            break;
        }
    }
    Ok(ReadReply::Touched { touched, next })
}

/// The first cover from a key on.
fn first(state: &dyn KvRead, from: &[u8], to: &[u8]) -> Result<Option<(CoverId, CoverRecord)>> {
    let mut found = None;
    state.scan(Family::Covers, from, Some(to), &mut |key, value| {
        found =
            Some(keys::parse_cover(key).and_then(|key| Ok((key, CoverRecord::from_bytes(value)?))));
        ControlFlow::Break(())
    })?;
    match found.transpose()? {
        Some((CoverKey::Record(id), cover)) => Ok(Some((id, cover))),
        _ => Ok(None),
    }
}

/// The inode or name that a key of `dead` refers to, if it changed before `newer`. Extents and extended attributes are
/// skipped, because their inode always changes with them.
fn changed_item(dead: &[u8], newer: Version) -> Result<Option<Touched>> {
    let (_, _, what) = keys::parse_dead(dead)?;
    let (family, key, changed_at) = match keys::parse_new_name(what)? {
        Some((key, made_at)) => (Family::Dentries, key, made_at),
        None => keys::parse_history(what)?,
    };
    Ok(match family {
        Family::Inodes if changed_at < newer => Some(Touched::Inode(keys::parse_inode(key)?)),
        Family::Dentries if changed_at < newer => {
            let (parent, name) = keys::parse_dentry(key)?;
            Some(Touched::Name(parent, name.to_vec()))
        }
        _ => None,
    })
}
