//! Gives a local file its saved metadata, reads the result back, and reports every difference.

use crate::tree::local_error;
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::preserve::{self, Options, Refused, Stage, Step, plan, set_ids};
use crate::tree::xattrs::{Xattrs, is_acl, is_portable, is_unsupported};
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
pub(crate) enum Selection {
    /// The attributes that the options of [`Saved`] select.
    Preserved,
    /// The attributes that the options of [`Saved`] select. The entry loses its other attributes of those kinds.
    Synced,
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

pub(crate) fn apply_with(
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

/// Revokes the access that `saved` does not grant, before an existing directory gets new entries. Another user's
/// directory stays as it is, which [`apply`] reports.
///
/// # Errors
/// The directory cannot be examined, or the file system fails.
#[doc(hidden)]
pub fn restrict(path: &Path, saved: &Saved) -> Result<()> {
    // The empty name adds a slash, which follows a symbolic link.
    let taken = take_steps(
        Node::Path(&path.join("")),
        saved,
        Selection::Preserved,
        Stage::Updating,
    );
    taken
        .map(drop)
        .map_err(|error| local_error(path, "set the mode", error))
}

/// The options for a local copy in the group `gid`. Without `owners`, the caller's group stands for the source's.
pub(crate) fn download_options(gid: u32, owners: bool) -> Options {
    Options {
        same_group: !owners && gid == rustix::process::getegid().as_raw(),
        strips_directories: true,
        ..Options::new(owners)
    }
}

fn set(node: Node<'_>, saved: &Saved, selection: Selection) -> io::Result<Vec<Mismatch>> {
    let Taken {
        mut mismatches,
        mode,
        mode_refusal,
    } = take_steps(node, saved, selection, Stage::Complete)?;
    let time_refusal = refusal(node.set_times(&saved.attr))?;
    let after = node.metadata()?;
    let found = after.mode() & 0o7777;
    if (found != u32::from(mode) || mode_refusal.is_some()) && found != u32::from(saved.attr.mode) {
        mismatches.retain(|one| one.aspect != Aspect::Mode);
        mismatches.push(Mismatch::mode(
            found,
            saved.attr.mode.into(),
            cause(mode_refusal),
        ));
    }
    let mtime = (after.mtime(), after.mtime_nsec());
    mismatches.extend(compare_time(saved.attr.mtime, mtime, time_refusal));
    Ok(mismatches)
}

/// The result of [`take_steps`].
struct Taken {
    mismatches: Vec<Mismatch>,
    /// The mode that the entry should have now.
    mode: u16,
    mode_refusal: Option<io::Error>,
}

/// Sets everything but the times, and plans again after each refusal.
fn take_steps(
    node: Node<'_>,
    saved: &Saved,
    selection: Selection,
    stage: Stage,
) -> io::Result<Taken> {
    let before = node.metadata()?;
    let is_all = selection == Selection::All;
    let mut wanted = preserve::Metadata::new(&saved.attr, saved.xattrs.clone());
    wanted
        .xattrs
        .retain(|(name, _)| is_all || is_portable(name));
    wanted.mtime = None;
    let options = Options {
        acls: saved.acls || is_all && saved.xattrs.iter().any(|(name, _)| is_acl(name)),
        privileged: saved.owners || is_all,
        prune: selection == Selection::Synced,
        ..download_options(before.gid(), saved.owners)
    };
    let mut present = preserve::Metadata::local(&before, node.xattrs()?);
    let mut refused = Refused::default();
    let mut mismatches = Vec::new();
    let mut mode_refusal = None;
    let mut owner_refusal = None;
    let warnings = 'plans: loop {
        let plan = plan(&wanted, &present, options, stage, &refused);
        for step in &plan.steps {
            let Some(error) = node.take(step)? else {
                present.apply(step);
                continue;
            };
            match step {
                Step::Owner(..) => owner_refusal = Some(error),
                Step::Mode(_) | Step::Time(_) => mode_refusal = Some(error),
                Step::Xattr(name, value) => {
                    mismatches.push(xattr_mismatch(name, value.is_some(), &error))
                }
            }
            refused.add(step);
            continue 'plans;
        }
        break plan.warnings;
    };
    mismatches.dedup();
    let [found, owner] = [&present, &wanted].map(|one| (one.uid.0, one.gid.0));
    mismatches.extend(owner_refusal.map(|error| Mismatch::owner(found, owner, error)));
    if !options.acls
        && present
            .xattrs
            .iter()
            .any(|(name, _)| is_acl(name) && wanted.xattr(name).is_none())
    {
        let text = "has an ACL that the original does not have: inherited ACLs are removed only if owners are preserved";
        mismatches.push(Mismatch::new(Aspect::Acl, text));
    }
    mismatches.extend(warnings);
    Ok(Taken {
        mismatches,
        mode: present.mode,
        mode_refusal,
    })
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

fn xattr_mismatch(name: &[u8], is_wanted: bool, error: &io::Error) -> Mismatch {
    if !is_unsupported(error) {
        Mismatch::unchanged(name, is_wanted, error)
    } else if is_acl(name) {
        Mismatch {
            refused: false,
            ..Mismatch::rejected(name, "the file system does not support ACLs")
        }
    } else {
        Mismatch::new(
            Aspect::XattrSupport,
            "the file system does not support extended attributes; skipping them",
        )
    }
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
    let wanted = preserve::Metadata::new(attr, Xattrs::new());
    let present = preserve::Metadata::local(copy, Xattrs::new());
    let ids = set_ids(&wanted, &present, download_options(copy.gid(), true));
    Permissions::from_mode(((attr.mode & 0o1777) | ids).into())
}

/// The entry that is changed. A descriptor is preferred, because another process can replace a name.
#[derive(Clone, Copy)]
enum Node<'a> {
    Open(&'a File),
    /// A symbolic link at this path is not followed.
    Path(&'a Path),
}

impl Node<'_> {
    /// Takes a step, and returns the error if the file system refuses it.
    fn take(self, step: &Step) -> io::Result<Option<io::Error>> {
        match step {
            Step::Mode(mode) => refusal(self.set_mode((*mode).into())),
            Step::Owner(uid, gid) => {
                let uid = uid.map(|uid| uid.0);
                let gid = gid.map(|gid| gid.0);
                let refused = refusal(self.set_owner(uid, gid))?;
                // Some file systems ignore the change.
                let now = self.metadata()?;
                let is_set = uid.is_none_or(|uid| uid == now.uid())
                    && gid.is_none_or(|gid| gid == now.gid());
                Ok((!is_set).then(|| io::Error::other(cause(refused))))
            }
            Step::Xattr(name, Some(value)) => Ok(self.set_xattr(name, value).err()),
            Step::Xattr(name, None) => Ok(self.remove_xattr(name).err()),
            // Both times are set together afterwards.
            Step::Time(_) => Ok(None),
        }
    }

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

    fn set_owner(self, uid: Option<u32>, gid: Option<u32>) -> io::Result<()> {
        match self {
            Node::Open(file) => std::os::unix::fs::fchown(file, uid, gid),
            Node::Path(path) => std::os::unix::fs::lchown(path, uid, gid),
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

    fn xattrs(self) -> io::Result<Xattrs> {
        let names = match self {
            Node::Open(file) => file.list_xattr(),
            Node::Path(path) => xattr::list(path),
        };
        let names = match names {
            Ok(names) => names,
            Err(error) => return refusal(Err(error)).map(|_| Xattrs::new()),
        };
        let read = names
            .filter(|name| is_portable(name.as_bytes()))
            .filter_map(|name| {
                // The owner can still replace or remove a value that they cannot read.
                let value = self
                    .xattr(name.as_bytes())
                    .unwrap_or_else(|_| Some(vec![0]))?;
                Some((name.as_bytes().to_vec(), value))
            });
        Ok(read.collect())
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
