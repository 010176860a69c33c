//! Gives a local file its saved metadata, reads the result back, and reports every difference.

use crate::tree::local_error;
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::xattrs::{Xattrs, is_acl, is_kept, is_unsupported, is_user};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::error::Result;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use xattr::FileExt;

const SET_UID: u32 = 0o4000;
const SET_GID: u32 = 0o2000;
const OWNER_WRITES: u32 = 0o200;

/// The coarsest resolution of timestamps, which FAT has, in nanoseconds.
const RESOLUTION_MAX: u128 = 2_000_000_000;

/// The saved metadata of a file, and how much of it to restore.
#[derive(Clone, Debug)]
pub struct Saved {
    /// The kind, mode, owner and times.
    pub attr: Attr,
    /// All saved extended attributes, including ACLs. Those that are not restored are reported.
    pub xattrs: Xattrs,
    /// Whether to restore the owner, the group, and `security.` and `trusted.` attributes.
    pub owners: bool,
    /// Whether to restore the saved ACLs and remove all others, such as inherited ones.
    pub acls: bool,
}

/// Which of the saved extended attributes are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Those that the options of [`Saved`] select.
    Preserved,
    /// All of them, because the caller has already selected.
    All,
}

/// Sets the metadata of an existing entry of any kind, and returns how the result differs from `saved`. A symbolic link
/// at `path` is followed only if `saved` describes a directory, whose contents should be complete by now.
///
/// # Errors
/// The entry cannot be examined, or the file system fails. A value that is refused or unsupported is not an error.
pub fn apply(path: &Path, saved: &Saved) -> Result<Vec<Mismatch>> {
    apply_with(path, saved, Selection::Preserved)
}

pub(super) fn apply_with(
    path: &Path,
    saved: &Saved,
    selection: Selection,
) -> Result<Vec<Mismatch>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = |more| rustix::fs::open(path, flags | more, Mode::empty()).map(File::from);
    let by_path = |path: &Path| set(Node::Path(path), saved, selection);
    let by_file = |file: File| apply_to_file(&file, saved, selection);
    // The owner cannot open a file or directory that lacks read permission, but can still change it.
    let applied = match saved.attr.kind {
        FileKind::Directory => match open(OFlags::DIRECTORY) {
            Err(Errno::ACCESS) => path.canonicalize().and_then(|path| by_path(&path)),
            opened => opened.map_err(io::Error::from).and_then(by_file),
        },
        FileKind::File => match open(OFlags::NOFOLLOW) {
            Err(Errno::ACCESS) => by_path(path),
            opened => opened.map_err(io::Error::from).and_then(by_file),
        },
        _ => by_path(path),
    };
    applied.map_err(|error| local_error(path, "set the mode and times", error))
}

pub(super) fn apply_to_file(
    file: &File,
    saved: &Saved,
    selection: Selection,
) -> io::Result<Vec<Mismatch>> {
    set(Node::Open(file), saved, selection)
}

/// The order matters. `user.` attributes need write permission, which the owner, the ACL or the mode may take away. A
/// change of owner clears set-ID bits and file capabilities. An ACL changes the mode.
fn set(node: Node<'_>, saved: &Saved, selection: Selection) -> io::Result<Vec<Mismatch>> {
    let attr = &saved.attr;
    let mut mismatches = Vec::new();
    let (mut user, mut acls, mut privileged) = (Vec::new(), Vec::new(), Vec::new());
    for (name, value) in &saved.xattrs {
        let (group, is_asked) = match name {
            _ if is_user(name) => (&mut user, true),
            _ if is_acl(name) => (&mut acls, saved.acls),
            _ => (&mut privileged, is_kept(name, saved.owners)),
        };
        if is_asked || selection == Selection::All {
            group.push((&name[..], &value[..]));
        } else if is_kept(name, true) {
            mismatches.push(Mismatch::left_out(name));
        }
    }

    let before = node.metadata()?;
    user.retain(|(name, value)| !node.has_xattr(name, value));
    if !user.is_empty() && before.mode() & OWNER_WRITES == 0 && !before.is_symlink() {
        refusal(node.set_mode(before.mode() | OWNER_WRITES))?;
    }
    write_xattrs(node, &user, &mut mismatches);
    if saved.owners {
        mismatches.extend(set_owner(node, attr, &before)?);
    }
    let mut mode_refusal = None;
    if !before.is_symlink() {
        mismatches.extend(remove_other_acls(node, saved));
        write_xattrs(node, &acls, &mut mismatches);
        let now = node.metadata()?;
        let mode = permissions(attr, &now).mode();
        if now.mode() & 0o7777 != mode {
            mode_refusal = refusal(node.set_mode(mode))?;
        }
    }
    write_xattrs(node, &privileged, &mut mismatches);
    let time_refusal = refusal(node.set_times(attr))?;

    let after = node.metadata()?;
    mismatches.extend(compare_mode(attr, &after, mode_refusal));
    let mtime = (after.mtime(), after.mtime_nsec());
    mismatches.extend(compare_time(attr.mtime, mtime, time_refusal));
    Ok(mismatches)
}

/// Separates a refused or unsupported change, which is returned as a value, from a failure of the file system.
fn refusal(changed: io::Result<()>) -> io::Result<Option<io::Error>> {
    let Err(error) = changed else {
        return Ok(None);
    };
    match Errno::from_io_error(&error) {
        Some(
            Errno::PERM
            | Errno::ACCESS
            | Errno::INVAL
            | Errno::OPNOTSUPP
            | Errno::NOSYS
            | Errno::OVERFLOW
            | Errno::RANGE,
        ) => Ok(Some(error)),
        _ => Err(error),
    }
}

fn cause(refusal: Option<io::Error>) -> String {
    match refusal {
        Some(error) => error.to_string(),
        None => "the file system cannot store it".to_owned(),
    }
}

fn write_xattrs(node: Node<'_>, xattrs: &[(&[u8], &[u8])], mismatches: &mut Vec<Mismatch>) {
    for (name, value) in xattrs {
        let mismatch = match node.set_xattr(name, value) {
            Ok(()) => continue,
            Err(_) if node.has_xattr(name, value) => continue,
            Err(error) if is_unsupported(&error) && is_acl(name) => Mismatch {
                refused: false,
                ..Mismatch::rejected(name, "the file system does not support ACLs")
            },
            Err(error) if is_unsupported(&error) => Mismatch::new(
                Aspect::XattrSupport,
                "the file system does not support extended attributes; skipping them",
            ),
            Err(error) => Mismatch::rejected(name, error),
        };
        if !mismatches.contains(&mismatch) {
            mismatches.push(mismatch);
        }
    }
}

fn set_owner(node: Node<'_>, attr: &Attr, before: &Metadata) -> io::Result<Option<Mismatch>> {
    let wanted = (attr.uid.0, attr.gid.0);
    if (before.uid(), before.gid()) == wanted {
        return Ok(None);
    }
    let refused = refusal(node.set_owner(Some(wanted.0), wanted.1))?;
    if refused.is_some() && before.gid() != wanted.1 {
        // An ordinary user can still choose one of their own groups.
        refusal(node.set_owner(None, wanted.1))?;
    }
    let after = node.metadata()?;
    let found = (after.uid(), after.gid());
    Ok((found != wanted).then(|| Mismatch::owner(found, wanted, cause(refused))))
}

/// Handles ACLs that the original does not have. They usually come from the default ACL of the parent directory.
fn remove_other_acls(node: Node<'_>, saved: &Saved) -> Option<Mismatch> {
    let names: &[&[u8]] = match saved.attr.kind {
        FileKind::Directory => &[ACCESS, DEFAULT],
        _ => &[ACCESS],
    };
    let mut mismatch = None;
    for name in names {
        let is_saved = saved.xattrs.iter().any(|(saved, _)| saved == name);
        if is_saved || !matches!(node.xattr(name), Ok(Some(_))) {
            continue;
        }
        let text = "has an ACL that the original does not have";
        if !saved.acls {
            let text = format!("{text}: inherited ACLs are removed only if owners are preserved");
            mismatch = Some(Mismatch::new(Aspect::Acl, text));
        } else if let Err(error) = node.remove_xattr(name) {
            mismatch = Some(Mismatch::refused(Aspect::Acl, format!("{text}: {error}")));
        }
    }
    mismatch
}

fn compare_mode(attr: &Attr, copy: &Metadata, refusal: Option<io::Error>) -> Option<Mismatch> {
    let (found, wanted) = (copy.mode() & 0o7777, u32::from(attr.mode));
    if found == wanted || copy.is_symlink() {
        return None;
    }
    Some(match found == permissions(attr, copy).mode() {
        true => Mismatch::set_ids(found, wanted),
        false => Mismatch::mode(found, wanted, cause(refusal)),
    })
}

fn compare_time(
    wanted: Nanos,
    (seconds, nanos): (i64, i64),
    refusal: Option<io::Error>,
) -> Option<Mismatch> {
    let ahead = i128::from(seconds) * 1_000_000_000 + i128::from(nanos) - i128::from(wanted.0);
    match ahead.unsigned_abs() {
        0 => None,
        1..=RESOLUTION_MAX if refusal.is_none() => Some(Mismatch::new(
            Aspect::TimePrecision,
            "the file system rounds modification times",
        )),
        distance => {
            let text = format!(
                "has a modification time {} s {} than the original's: {}",
                distance / 1_000_000_000,
                if ahead > 0 { "later" } else { "earlier" },
                cause(refusal)
            );
            Some(Mismatch::new(Aspect::Time, text))
        }
    }
}

/// Returns the mode for a local copy of `attr`. As with `cp`, set-user-ID is kept only if the copy has the original's
/// owner, and set-group-ID only if it also has the original's group.
pub fn permissions(attr: &Attr, copy: &Metadata) -> Permissions {
    let mut mode = u32::from(attr.mode);
    let same_owner = copy.uid() == attr.uid.0;
    if !same_owner {
        mode &= !SET_UID;
    }
    if !same_owner || copy.gid() != attr.gid.0 {
        mode &= !SET_GID;
    }
    Permissions::from_mode(mode)
}

/// The entry that is changed. A descriptor is preferred, because another process can replace a name.
#[derive(Clone, Copy)]
enum Node<'a> {
    Open(&'a File),
    /// A symbolic link at this path is not followed.
    Path(&'a Path),
}

impl Node<'_> {
    fn metadata(self) -> io::Result<Metadata> {
        match self {
            Node::Open(file) => file.metadata(),
            Node::Path(path) => path.symlink_metadata(),
        }
    }

    fn set_mode(self, mode: u32) -> io::Result<()> {
        let mode = Permissions::from_mode(mode & 0o7777);
        match self {
            Node::Open(file) => file.set_permissions(mode),
            Node::Path(path) => std::fs::set_permissions(path, mode),
        }
    }

    fn set_owner(self, uid: Option<u32>, gid: u32) -> io::Result<()> {
        match self {
            Node::Open(file) => std::os::unix::fs::fchown(file, uid, Some(gid)),
            Node::Path(path) => std::os::unix::fs::lchown(path, uid, Some(gid)),
        }
    }

    fn set_times(self, attr: &Attr) -> io::Result<()> {
        let timespec = |time: Nanos| Timespec {
            tv_sec: time.parts().0,
            tv_nsec: time.parts().1.into(),
        };
        let times = Timestamps {
            last_access: timespec(attr.atime),
            last_modification: timespec(attr.mtime),
        };
        Ok(match self {
            Node::Open(file) => rustix::fs::futimens(file, &times),
            Node::Path(path) => rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW),
        }?)
    }

    fn xattr(self, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let name = OsStr::from_bytes(name);
        match self {
            Node::Open(file) => file.get_xattr(name),
            Node::Path(path) => xattr::get(path, name),
        }
    }

    fn has_xattr(self, name: &[u8], value: &[u8]) -> bool {
        matches!(self.xattr(name), Ok(Some(found)) if found == value)
    }

    fn set_xattr(self, name: &[u8], value: &[u8]) -> io::Result<()> {
        let name = OsStr::from_bytes(name);
        match self {
            Node::Open(file) => file.set_xattr(name, value),
            Node::Path(path) => xattr::set(path, name, value),
        }
    }

    fn remove_xattr(self, name: &[u8]) -> io::Result<()> {
        let name = OsStr::from_bytes(name);
        match self {
            Node::Open(file) => file.remove_xattr(name),
            Node::Path(path) => xattr::remove(path, name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rounded_time_is_distinguished_from_a_clamped_one() {
        let aspect = |wanted, found| compare_time(Nanos(wanted), found, None).map(|one| one.aspect);
        assert_eq!(aspect(-1, (-1, 999_999_999)), None);
        assert_eq!(aspect(3_999_999_999, (2, 0)), Some(Aspect::TimePrecision));
        assert_eq!(aspect(0, (315_532_800, 0)), Some(Aspect::Time));
        assert_eq!(aspect(i64::MIN, (i64::MAX, 0)), Some(Aspect::Time));
    }
}
