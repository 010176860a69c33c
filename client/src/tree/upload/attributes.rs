//! Gives an uploaded entry the metadata of its local original, and reports what the cluster does not accept.

use crate::client::Client;
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::naming::{set_owner, set_xattrs};
use crate::tree::xattrs::{Xattrs, without_lists};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::error::{Code, Result};
use quarry_common::ids::{Gid, Uid};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, SetAttr, SetTime};
use rustix::process::{getegid, geteuid};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

const SET_UID: u16 = 0o4000;
const SET_GID: u16 = 0o2000;

pub(super) fn mode_of(meta: &Metadata) -> u16 {
    (meta.mode() & 0o7777) as u16
}

/// The mode of a new file, which must not run as anybody before it has its owner.
pub(super) fn initial_mode(meta: &Metadata) -> u16 {
    mode_of(meta) & !(SET_UID | SET_GID)
}

pub(super) fn mtime_of(meta: &Metadata) -> Nanos {
    Nanos::from_parts(meta.mtime(), meta.mtime_nsec() as u32)
}

/// The mode of `copy`. A program keeps a set-ID bit only if it runs as the same user or group as before. Without
/// `owners`, the local user and the cluster user who uploads count as the same.
fn final_mode(meta: &Metadata, copy: &Attr, owners: bool) -> u16 {
    let same_user = copy.uid.0 == meta.uid() || !owners && meta.uid() == geteuid().as_raw();
    let same_group = copy.gid.0 == meta.gid() || !owners && meta.gid() == getegid().as_raw();
    match (same_user, same_group) {
        _ if meta.is_dir() => mode_of(meta),
        (true, true) => mode_of(meta),
        (true, false) => mode_of(meta) & !SET_GID,
        (false, _) => initial_mode(meta),
    }
}

/// Sets the owner, ACLs, mode, time and privileged attributes of `copy`, in this order, as far as they differ. `xattrs`
/// are the preserved attributes outside the `user.` namespace. Returns the new attributes and the differences.
pub(super) async fn apply(
    client: &Client,
    mut copy: Attr,
    meta: &Metadata,
    xattrs: Xattrs,
    owners: bool,
) -> Result<(Attr, Vec<Mismatch>)> {
    let (inode, mut mismatches) = (copy.inode, Vec::new());
    let (acls, privileged) = without_lists(xattrs);
    if owners {
        let refused;
        (copy, refused) = set_owner(client, copy, (Uid(meta.uid()), Gid(meta.gid()))).await?;
        mismatches.extend(refused);
    }
    if owners && copy.has_acl {
        let is_inherited = |name: &&[u8]| acls.iter().all(|(own, _)| own != name);
        let kinds: &[&[u8]] = if meta.is_dir() {
            &[ACCESS, DEFAULT]
        } else {
            &[ACCESS]
        };
        for name in kinds {
            if is_inherited(name) {
                client.remove_xattr_inode(inode, name).await?;
            }
        }
    }
    let has_own_acl = !acls.is_empty();
    mismatches.extend(set_xattrs(client, inode, acls).await?);
    let mode = (!meta.is_symlink()).then(|| final_mode(meta, &copy, owners));
    let differs = mode.is_some_and(|mode| mode != copy.mode) || copy.mtime != mtime_of(meta);
    // The attributes in `copy` are out of date for a directory that has been filled.
    if differs || has_own_acl || meta.is_dir() {
        let set = SetAttr {
            mode,
            mtime: Some(SetTime::To(mtime_of(meta))),
            ..SetAttr::default()
        };
        match client.set_attr_inode(inode, set).await {
            Err(error) if error.code == Code::NotPermitted => {
                let text = "keeps its mode and time, because it belongs to another user";
                mismatches.push(Mismatch::new(Aspect::Mode, text));
                return Ok((copy, mismatches));
            }
            set => copy = set?,
        }
    }
    mismatches.extend(set_xattrs(client, inode, privileged).await?);
    mismatches.extend(compare(&copy, meta));
    Ok((copy, mismatches))
}

/// Compares the mode and time of a finished copy with its original.
pub(super) fn compare(copy: &Attr, meta: &Metadata) -> Vec<Mismatch> {
    let mut mismatches = Vec::new();
    if copy.mode != mode_of(meta) && !meta.is_symlink() {
        mismatches.push(Mismatch::set_ids(copy.mode.into(), mode_of(meta).into()));
    }
    if mtime_of(meta).parts() != (meta.mtime(), meta.mtime_nsec() as u32) {
        let text = "has another modification time, because the cluster stores only times from 1677 to 2262";
        mismatches.push(Mismatch::new(Aspect::Time, text));
    }
    mismatches
}
