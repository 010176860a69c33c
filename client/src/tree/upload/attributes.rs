//! Describes the metadata that an uploaded entry should get.

use crate::tree::Transfer;
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::naming::OWNER_ALL;
use crate::tree::preserve::{self, Options};
use crate::tree::xattrs::{Xattrs, is_acl, read_at};
use quarry_common::time::Nanos;
use rustix::process::{getegid, geteuid};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub(super) fn mtime_of(meta: &Metadata) -> Nanos {
    Nanos::from_parts(meta.mtime(), meta.mtime_nsec() as u32)
}

/// The options for a local entry with this owner and group. The local user and the cluster user who uploads count as
/// the same, and so do their groups.
pub(crate) fn upload_options((uid, gid): (u32, u32), owners: bool) -> Options {
    Options {
        same_user: !owners && uid == geteuid().as_raw(),
        same_group: gid == getegid().as_raw(),
        ..Options::new(owners)
    }
}

pub(super) fn wanted(
    meta: &Metadata,
    xattrs: Xattrs,
    transfer: &Transfer,
) -> (preserve::Metadata, Options) {
    let options = upload_options((meta.uid(), meta.gid()), transfer.options.owners);
    (preserve::Metadata::local(meta, xattrs), options)
}

/// The mode of a new directory while it is filled.
pub(super) fn directory_mode(path: &Path, meta: &Metadata, transfer: &Transfer) -> u16 {
    // The dot follows a symbolic link. The listing reports a directory that cannot be read.
    let Ok(acls) = read_at(&path.join("."), is_acl) else {
        return OWNER_ALL;
    };
    let (wanted, options) = wanted(meta, acls, transfer);
    preserve::initial(&wanted, None, options).0 | OWNER_ALL
}

/// Warns about a time that the cluster cannot store.
pub(super) fn clamped_time(meta: &Metadata) -> Option<Mismatch> {
    let text =
        "has another modification time, because the cluster stores only times from 1677 to 2262";
    let is_clamped = mtime_of(meta).parts() != (meta.mtime(), meta.mtime_nsec() as u32);
    is_clamped.then(|| Mismatch::new(Aspect::Time, text))
}
