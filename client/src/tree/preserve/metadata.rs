//! The metadata of one entry, and the access that it grants.

use super::{Options, Refused, Stage, Step, exposure, plan};
use crate::tree::local::{Aspect, Mismatch, kind_of};
use crate::tree::xattrs::{Xattrs, is_acl, is_s3_setting, read_at};
use quarry_common::acl::{ACCESS, Acl, Whose};
use quarry_common::ids::{Gid, Uid};
use quarry_common::permissions::CAPABILITIES;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind};
use std::os::unix::fs::MetadataExt;

/// The metadata of a source or a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    pub(crate) kind: FileKind,
    /// The permission bits.
    pub mode: u16,
    /// The owner.
    pub uid: Uid,
    /// The group.
    pub gid: Gid,
    /// `None` if the time of a source is not preserved, or that of a copy is unknown.
    pub(crate) mtime: Option<Nanos>,
    /// An ACL that has not been read has an empty value.
    pub xattrs: Xattrs,
}

impl Metadata {
    /// Describes an inode. If it has an ACL that `xattrs` lacks, plans assume the worst about that.
    pub fn new(attr: &Attr, mut xattrs: Xattrs) -> Metadata {
        if attr.has_acl && !xattrs.iter().any(|(name, _)| is_acl(name)) {
            xattrs.push((ACCESS.to_vec(), Vec::new()));
        }
        Metadata {
            kind: attr.kind,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            mtime: Some(attr.mtime),
            xattrs,
        }
    }

    /// Reads the permissions of a local entry.
    ///
    /// # Errors
    /// It cannot be examined.
    pub fn read_local(path: &std::path::Path) -> std::io::Result<Metadata> {
        Ok(Metadata::local(&path.metadata()?, read_at(path, is_acl)?))
    }

    /// Describes a local entry.
    pub(crate) fn local(meta: &std::fs::Metadata, xattrs: Xattrs) -> Metadata {
        Metadata {
            kind: kind_of(meta).0,
            mode: (meta.mode() & 0o7777) as u16,
            uid: Uid(meta.uid()),
            gid: Gid(meta.gid()),
            mtime: Some(Nanos::from_parts(meta.mtime(), meta.mtime_nsec() as u32)),
            xattrs,
        }
    }

    pub(crate) fn xattr(&self, name: &[u8]) -> Option<&[u8]> {
        let found = self.xattrs.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| &value[..])
    }

    pub(super) fn has_acl(&self) -> bool {
        self.xattr(ACCESS).is_some()
    }

    /// The access ACL, or the equivalent of the mode. `None` if it is unknown or invalid.
    pub(super) fn acl(&self) -> Option<Acl> {
        match self.xattr(ACCESS).map(Acl::decode) {
            None => Some(Acl::of_mode(self.mode)),
            Some(Ok(Some(acl))) => Some(acl.with_mode(self.mode)),
            Some(_) => None,
        }
    }

    /// Whether a change of mode is enough to give this entry `acl`.
    pub(super) fn has_entries_of(&self, acl: &Acl) -> bool {
        self.acl() == Some(acl.with_mode(self.mode))
    }

    /// The `rwx` bits that all selected entries of the ACL grant.
    pub(super) fn least(&self, is_selected: fn(Whose) -> bool) -> u16 {
        let Some(acl) = self.acl() else { return 0 };
        let mask = acl.mask();
        let entries = acl.entries().iter();
        let selected = entries.filter(|entry| is_selected(entry.whose));
        selected.fold(7, |least, entry| match entry.whose {
            Whose::Owner | Whose::Other => least & entry.may,
            _ => least & entry.may & mask,
        })
    }

    /// Permission bits that grant no more than this entry does, with any group and any ACL.
    pub(super) fn safe_mode(&self) -> u16 {
        (self.mode & 0o700) | (self.least(|whose| whose != Whose::Owner) * 0o011)
    }

    /// The bits that let the group and others see the contents.
    pub(super) fn read_bits(&self) -> u16 {
        match self.kind {
            FileKind::Directory => 0o055,
            _ => 0o044,
        }
    }

    /// Whether all users can read the contents.
    pub fn is_public(&self) -> bool {
        self.safe_mode() & self.read_bits() == self.read_bits()
    }

    /// The warnings for a directory whose entries go into a shared one, which keeps its own metadata.
    pub fn unapplied(&self) -> Vec<Mismatch> {
        let text = "is not readable by all users, but its entries went into a shared directory, which keeps its own permissions";
        let private = (!self.is_public()).then(|| Mismatch::new(Aspect::Acl, text));
        let settings = self.xattrs.iter().filter(|(name, _)| is_s3_setting(name));
        settings
            .map(|(name, _)| Mismatch::left_out(name))
            .chain(private)
            .collect()
    }

    /// If restoring this metadata would let more users into an existing directory, returns what to restore instead. That
    /// has the directory's own group and ACLs, and grants only what both grant.
    pub fn without_opening(&self, present: &Metadata) -> Option<Metadata> {
        // A later owner must not get the entries of a private directory, so only root keeps that.
        let uid = if self.is_public() || present.uid == Uid(0) { present.uid } else { self.uid };
        let excludes_owner = uid != self.uid && self.uid != Uid(0);
        if present.is_public() || !excludes_owner && exposure(present, self).is_none() {
            return None;
        }
        let narrowed = plan(
            self,
            present,
            Options::default(),
            Stage::Updating,
            &Refused::default(),
        )
        .result;
        let saved = self.xattrs.iter().filter(|(name, _)| !is_acl(name));
        let acls = present.xattrs.iter().filter(|(name, _)| is_acl(name));
        Some(Metadata {
            mode: (narrowed.mode & present.mode & !0o700) | (self.mode & 0o700),
            uid,
            gid: present.gid,
            xattrs: saved.chain(acls).cloned().collect(),
            ..*self
        })
    }

    /// Records a step that has succeeded.
    pub(crate) fn apply(&mut self, step: &Step) {
        match step {
            Step::Mode(mode) => self.mode = *mode,
            Step::Time(time) => self.mtime = Some(*time),
            Step::Owner(uid, gid) => {
                (self.uid, self.gid) = (uid.unwrap_or(self.uid), gid.unwrap_or(self.gid));
                if self.kind != FileKind::Directory {
                    self.xattrs.retain(|(name, _)| name != CAPABILITIES);
                }
            }
            Step::Xattr(name, value) => {
                self.xattrs.retain(|(other, _)| other != name);
                let Some(value) = value else { return };
                if name == ACCESS
                    && let Ok(Some(acl)) = Acl::decode(value)
                {
                    self.mode = (self.mode & 0o7000) | acl.mode();
                }
                self.xattrs.push((name.clone(), value.clone()));
            }
        }
    }
}
