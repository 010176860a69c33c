//! Predicts what the metaserver will do with an inode, so that the holder of a delegation can answer before it commits.
//!
//! The rules come from [`crate::permissions`], which the metaserver uses too, and errors have the metaserver's codes. A
//! call that fails changes nothing. Names and file contents are the caller's business, and versions cannot be predicted.

mod xattrs;

use crate::acl::{ACCESS, Acl, DEFAULT};
use crate::ids::InodeId;
use crate::limits::{LINKS_MAX, NAME_LEN_MAX, PATH_LEN_MAX};
use crate::permissions::{CAPABILITIES, Ownership, SetAttrFault};
use crate::time::Nanos;
use crate::wire::meta::delegation::Grant;
use crate::wire::meta::{Attr, Caller, FileKind, NewMode, NodeKind, SetAttr, SetTime};
use crate::{Code, Error, Result};
use std::collections::BTreeMap;

/// The access bits needed to add or remove a name.
const CHANGE_NAMES: u16 = 3;

/// An inode in a delegated tree, as it will be once its changes are committed.
#[derive(Clone, Debug)]
pub struct Inode {
    /// The inode's attributes. `stored` is left to the caller.
    pub attr: Attr,
    /// The inode's extended attributes, including ACLs. Every ACL among them is valid.
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The kind of inode to create.
#[derive(Clone, Copy, Debug)]
pub enum New<'a> {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link to this target.
    Symlink(&'a [u8]),
    /// A pipe, a socket or a device.
    Node(NodeKind),
}

/// Checks that a directory can have an entry with this name.
///
/// # Errors
/// `NameTooLong`, `Invalid`.
pub fn check_name(name: &[u8]) -> Result<()> {
    let (code, reason) = match name {
        _ if name.len() > NAME_LEN_MAX => (Code::NameTooLong, "it is too long"),
        b"" | b"." | b".." | b".snapshot" => (Code::Invalid, "it is reserved"),
        _ if name.contains(&b'/') || name.contains(&0) => {
            (Code::Invalid, "it contains a '/' or a NUL byte")
        }
        _ => return Ok(()),
    };
    let text = format!("invalid name '{}': {reason}", name.escape_ascii());
    Err(Error::new(code, text))
}

impl New<'_> {
    /// The type, the size and the device number of the new inode, if the caller may create it.
    fn parts(self, caller: &Caller) -> Result<(FileKind, u64, u64)> {
        let refuse = |code, text: &str| Err(Error::new(code, text));
        match self {
            New::File => Ok((FileKind::File, 0, 0)),
            New::Directory => Ok((FileKind::Directory, 0, 0)),
            New::Symlink([]) => refuse(Code::NotFound, "a symbolic link needs a target"),
            New::Symlink(target) if target.len() >= PATH_LEN_MAX => {
                refuse(Code::NameTooLong, "the target of the link is too long")
            }
            New::Symlink(target) if target.contains(&0) => {
                refuse(Code::Invalid, "the target of the link contains a NUL byte")
            }
            New::Symlink(target) => Ok((FileKind::Symlink, target.len() as u64, 0)),
            New::Node(NodeKind::Fifo) => Ok((FileKind::Fifo, 0, 0)),
            New::Node(NodeKind::Socket) => Ok((FileKind::Socket, 0, 0)),
            New::Node(_) if !caller.superuser => {
                refuse(Code::NotPermitted, "only a superuser may create a device")
            }
            New::Node(NodeKind::CharDevice(device)) => Ok((FileKind::CharDevice, 0, device)),
            New::Node(NodeKind::BlockDevice(device)) => Ok((FileKind::BlockDevice, 0, device)),
        }
    }
}

impl Inode {
    /// The root of a new delegation.
    ///
    /// # Errors
    /// `Invalid` or `NotSupported` if the grant's ACL cannot be decoded.
    pub fn root(attr: Attr, grant: &Grant) -> Result<Inode> {
        let acl = Acl::parse(grant.default_acl.as_deref().unwrap_or_default())?;
        Ok(Inode::inheriting(attr, acl.as_ref()))
    }

    /// An inode that exists.
    pub fn existing(attr: Attr, xattrs: Vec<(Vec<u8>, Vec<u8>)>) -> Inode {
        let xattrs = xattrs.into_iter().collect();
        Inode { attr, xattrs }
    }

    fn inheriting(attr: Attr, default_acl: Option<&Acl>) -> Inode {
        let xattrs = BTreeMap::new();
        let mut inode = Inode { attr, xattrs };
        if let Some(acl) = default_acl.filter(|_| inode.attr.kind != FileKind::Symlink) {
            if !acl.is_a_mode() {
                inode.put_xattr(ACCESS, &acl.to_bytes());
            }
            if inode.is_directory() {
                inode.put_xattr(DEFAULT, &acl.to_bytes());
            }
        }
        inode
    }

    fn ownership(&self) -> Ownership {
        Ownership::from(&self.attr)
    }

    fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }

    fn acl(&self, name: &[u8]) -> Option<Acl> {
        Acl::decode(self.xattrs.get(name)?).ok().flatten()
    }

    fn error(&self, code: Code, reason: &str) -> Error {
        Error::new(code, format!("inode {}: {reason}", self.attr.inode))
    }

    /// Checks the `rwx` bits in `want`, as open(2) and access(2) do.
    ///
    /// # Errors
    /// `AccessDenied`.
    pub fn check(&self, caller: &Caller, want: u16) -> Result<()> {
        // Even a superuser cannot execute a file that has no execute bit.
        let runs = want & 1 == 0 || self.is_directory() || self.attr.mode & 0o111 != 0;
        let acl = self.acl(ACCESS);
        if runs && self.ownership().permits(caller, acl.as_ref(), want) {
            Ok(())
        } else {
            Err(self.error(Code::AccessDenied, "permission denied"))
        }
    }

    fn check_change_names(&self, caller: &Caller) -> Result<()> {
        if !self.is_directory() {
            return Err(self.error(Code::NotDirectory, "it is not a directory"));
        }
        self.check(caller, CHANGE_NAMES)
    }

    /// Checks that the caller may add a name to this directory.
    ///
    /// # Errors
    /// `NotDirectory`, `AccessDenied`; `NotFound` if it was removed.
    pub fn check_add(&self, caller: &Caller) -> Result<()> {
        self.check_change_names(caller)?;
        match self.attr.links {
            0 => Err(self.error(Code::NotFound, "the directory was removed")),
            _ => Ok(()),
        }
    }

    /// Checks that the caller may remove or rename a name of `victim` in this directory.
    ///
    /// # Errors
    /// `NotDirectory`, `AccessDenied`; `NotPermitted` because of the sticky bit.
    pub fn check_remove(&self, caller: &Caller, victim: &Inode) -> Result<()> {
        self.check_change_names(caller)?;
        if self.ownership().is_sticky_for(caller) && !victim.ownership().is_owned_by(caller) {
            Err(victim.error(Code::NotPermitted, "its directory is sticky"))
        } else {
            Ok(())
        }
    }

    /// A new inode with one name in this directory. [`Inode::entry_added`] follows.
    ///
    /// # Errors
    /// As [`Inode::check_add`], symlink(2) and mknod(2).
    pub fn child(
        &self,
        caller: &Caller,
        id: InodeId,
        new: New<'_>,
        mode: NewMode,
        time: Nanos,
    ) -> Result<Inode> {
        let (kind, size, device) = new.parts(caller)?;
        self.check_add(caller)?;
        let bits = match kind {
            FileKind::Symlink => 0o777,
            _ => mode.bits,
        };
        let ownership = self.ownership().child(caller, kind, bits);
        let default_acl = self.acl(DEFAULT);
        let attr = Attr {
            inode: id,
            kind,
            mode: ownership.masked(default_acl.as_ref(), mode.umask),
            uid: ownership.uid,
            gid: ownership.gid,
            size,
            links: 1 + u32::from(kind == FileKind::Directory),
            device,
            mtime: time,
            ctime: time,
            atime: time,
            btime: time,
            parent: self.attr.inode,
            ..Attr::default()
        };
        Ok(Inode::inheriting(attr, default_acl.as_ref()))
    }

    /// Updates this directory's size, link count and times for a new entry of type `kind`.
    pub fn entry_added(&mut self, kind: FileKind, time: Nanos) {
        self.count_entry(kind, 1, time);
    }

    /// Updates this directory's size, link count and times for a removed entry of type `kind`.
    pub fn entry_removed(&mut self, kind: FileKind, time: Nanos) {
        self.count_entry(kind, -1, time);
    }

    fn count_entry(&mut self, kind: FileKind, change: i32, time: Nanos) {
        let attr = &mut self.attr;
        attr.size = attr.size.saturating_add_signed(change.into());
        if kind == FileKind::Directory {
            attr.links = attr.links.saturating_add_signed(change);
        }
        (attr.mtime, attr.ctime) = (time, time);
    }

    /// The inode gets another name.
    ///
    /// # Errors
    /// `NotPermitted` for a directory, `NotFound` if it has no name left, `TooManyLinks`.
    pub fn linked(&mut self, time: Nanos) -> Result<()> {
        let (code, reason) = match self.attr.links {
            _ if self.is_directory() => (Code::NotPermitted, "a directory cannot have hard links"),
            0 => (Code::NotFound, "it has no names left"),
            LINKS_MAX.. => (Code::TooManyLinks, "it has too many hard links"),
            _ => {
                self.attr.links += 1;
                self.attr.ctime = time;
                return Ok(());
            }
        };
        Err(self.error(code, reason))
    }

    /// The inode loses a name. A directory must be empty.
    pub fn unlinked(&mut self, time: Nanos) {
        self.attr.links = if self.is_directory() { 0 } else { self.attr.links.saturating_sub(1) };
        if self.attr.links == 0 {
            self.attr.parent = self.attr.inode;
        }
        self.attr.ctime = time;
    }

    /// The inode was renamed, and is now in `parent`.
    pub fn moved(&mut self, parent: InodeId, time: Nanos) {
        (self.attr.parent, self.attr.ctime) = (parent, time);
    }

    /// Sets attributes. `is_open`: the caller has the file open for writing.
    ///
    /// # Errors
    /// As chown(2), chmod(2), utimensat(2) and truncate(2).
    pub fn set_attr(
        &mut self,
        caller: &Caller,
        set: &SetAttr,
        is_open: bool,
        time: Nanos,
    ) -> Result<()> {
        if *set == SetAttr::default() {
            return Ok(());
        }
        let before = self.ownership();
        let checked = before.check_set_attr(caller, self.acl(ACCESS).as_ref(), set, is_open);
        checked.map_err(|fault| self.refuse_set_attr(fault))?;
        if before.loses_capabilities(set) {
            self.forget_xattr(CAPABILITIES);
        }
        let Ownership { mode, uid, gid, .. } = before.after_set_attr(caller, set);
        let attr = &mut self.attr;
        (attr.mode, attr.uid, attr.gid, attr.ctime) = (mode, uid, gid, time);
        if let Some(size) = set.size {
            (attr.size, attr.mtime) = (size, time);
        }
        let point = |set| match set {
            SetTime::Now => time,
            SetTime::To(time) => time,
        };
        attr.mtime = set.mtime.map_or(attr.mtime, point);
        attr.atime = set.atime.map_or(attr.atime, point);
        Ok(())
    }

    fn refuse_set_attr(&self, fault: SetAttrFault) -> Error {
        let (code, reason) = match fault {
            SetAttrFault::ChownByOther
            | SetAttrFault::ChmodByOther
            | SetAttrFault::TimesByOther => (Code::NotPermitted, "only its owner may change that"),
            SetAttrFault::ChownNeedsSuperuser | SetAttrFault::NotInNewGroup => {
                (Code::NotPermitted, "only a superuser may give it away")
            }
            SetAttrFault::ModeOfSymlink => (Code::NotSupported, "a symbolic link has no mode"),
            SetAttrFault::NotWritable => (Code::AccessDenied, "permission denied"),
            SetAttrFault::TruncateDirectory => (Code::IsDirectory, "it is a directory"),
            SetAttrFault::TruncateSpecialFile => (Code::Invalid, "it is not a regular file"),
            SetAttrFault::SizeTooBig(_) => (Code::FileTooBig, "the size is too large"),
        };
        self.error(code, reason)
    }

    /// The caller has written to this file, up to the offset `end`.
    pub fn written(&mut self, caller: &Caller, end: u64, time: Nanos) {
        if !caller.superuser {
            self.attr.mode = self.ownership().mode_without_privileges(caller);
        }
        self.forget_xattr(CAPABILITIES);
        self.attr.size = self.attr.size.max(end);
        (self.attr.mtime, self.attr.ctime) = (time, time);
    }
}
