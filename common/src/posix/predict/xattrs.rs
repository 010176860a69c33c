//! Predicts reads and changes of extended attributes (xattr(7)), including ACLs.

use super::Inode;
use crate::acl::{ACCESS, Acl, DEFAULT};
use crate::limits::{NAME_LEN_MAX, XATTR_LEN_MAX};
use crate::permissions::ACL_LEN_MAX;
use crate::time::Nanos;
use crate::wire::meta::object::OWNER_XATTRS;
use crate::wire::meta::{Caller, FileKind, XattrMode};
use crate::{Code, Error, Result};

const READ: u16 = 4;
const WRITE: u16 = 2;

/// The namespace of an attribute, given by the prefix of its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Namespace {
    User,
    Trusted,
    Security,
    Acl,
}

fn namespace(name: &[u8]) -> Result<Namespace> {
    let (code, reason) = match name {
        _ if name.len() > NAME_LEN_MAX => (Code::OutOfRange, "it is too long"),
        _ if name.contains(&0) => (Code::Invalid, "it contains a NUL byte"),
        ACCESS | DEFAULT => return Ok(Namespace::Acl),
        b"user." | b"trusted." | b"security." => (Code::Invalid, "nothing follows the dot"),
        _ if name.starts_with(b"user.") => return Ok(Namespace::User),
        _ if name.starts_with(b"trusted.") => return Ok(Namespace::Trusted),
        _ if name.starts_with(b"security.") => return Ok(Namespace::Security),
        _ => (Code::NotSupported, "its prefix is not supported"),
    };
    let text = format!("invalid attribute name '{}': {reason}", name.escape_ascii());
    Err(Error::new(code, text))
}

impl Inode {
    /// The value of an extended attribute.
    ///
    /// # Errors
    /// As getxattr(2).
    pub fn get_xattr(&self, caller: &Caller, name: &[u8]) -> Result<Vec<u8>> {
        match namespace(name)? {
            Namespace::Trusted if !caller.superuser => return Err(self.no_attribute()),
            Namespace::User if !self.has_user_namespace() => return Err(self.no_attribute()),
            Namespace::User => self.check(caller, READ)?,
            _ => {}
        }
        let value = match name {
            ACCESS => (self.acl(ACCESS)).map(|acl| acl.with_mode(self.attr.mode).to_bytes()),
            _ => self.xattrs.get(name).cloned(),
        };
        value.ok_or_else(|| self.no_attribute())
    }

    /// The names of the extended attributes that the caller may see, in byte order.
    pub fn list_xattrs(&self, caller: &Caller) -> Vec<Vec<u8>> {
        let names = self.xattrs.keys();
        let visible = names.filter(|name| caller.superuser || !name.starts_with(b"trusted."));
        visible.cloned().collect()
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// As setxattr(2).
    pub fn set_xattr(
        &mut self,
        caller: &Caller,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
        time: Nanos,
    ) -> Result<()> {
        if namespace(name)? == Namespace::Acl {
            return self.set_acl(caller, name, value, time);
        }
        self.check_may_set(caller, name)?;
        if value.len() > XATTR_LEN_MAX {
            return Err(self.error(Code::TooBig, "the attribute's value is too long"));
        }
        match (mode, self.xattrs.contains_key(name)) {
            (XattrMode::Create, true) => {
                return Err(self.error(Code::Exists, "it already has that attribute"));
            }
            (XattrMode::Replace, false) => return Err(self.no_attribute()),
            _ => self.check_space_for(name)?,
        }
        self.put_xattr(name, value);
        self.attr.ctime = time;
        Ok(())
    }

    fn set_acl(&mut self, caller: &Caller, name: &[u8], value: &[u8], time: Nanos) -> Result<()> {
        if value.len() > ACL_LEN_MAX {
            return Err(self.error(Code::TooBig, "the access control list is too long"));
        }
        let acl = Acl::parse(value)?;
        if acl.is_none() && name == DEFAULT && !self.is_directory() {
            return Ok(());
        }
        self.check_may_set(caller, name)?;
        // An access ACL that says no more than the mode is not stored.
        if (acl.as_ref()).is_some_and(|acl| name == DEFAULT || !acl.is_a_mode()) {
            self.check_space_for(name)?;
            self.put_xattr(name, value);
        } else {
            self.forget_xattr(name);
        }
        if let Some(acl) = acl.filter(|_| name == ACCESS) {
            self.attr.mode = self.ownership().mode_with_acl(caller, &acl);
        }
        self.attr.ctime = time;
        Ok(())
    }

    /// Removes an extended attribute. Removing an ACL that does not exist succeeds.
    ///
    /// # Errors
    /// As removexattr(2).
    pub fn remove_xattr(&mut self, caller: &Caller, name: &[u8], time: Nanos) -> Result<()> {
        if name == DEFAULT && !self.is_directory() {
            return Ok(());
        }
        self.check_may_set(caller, name)?;
        if self.forget_xattr(name) {
            self.attr.ctime = time
        } else if !matches!(name, ACCESS | DEFAULT) {
            return Err(self.no_attribute());
        }
        Ok(())
    }

    fn has_user_namespace(&self) -> bool {
        matches!(self.attr.kind, FileKind::File | FileKind::Directory)
    }

    fn check_may_set(&self, caller: &Caller, name: &[u8]) -> Result<()> {
        let ownership = self.ownership();
        let (code, reason) = match namespace(name)? {
            Namespace::Trusted | Namespace::Security if !caller.superuser => (
                Code::NotPermitted,
                "only a superuser may set that attribute",
            ),
            Namespace::Acl if self.attr.kind == FileKind::Symlink => {
                (Code::NotSupported, "a symbolic link cannot have an ACL")
            }
            Namespace::Acl if name == DEFAULT && !self.is_directory() => {
                (Code::AccessDenied, "only a directory has a default ACL")
            }
            Namespace::Acl if !ownership.is_owned_by(caller) => {
                (Code::NotPermitted, "only its owner may set an ACL")
            }
            Namespace::User if name.starts_with(OWNER_XATTRS) && !ownership.is_owned_by(caller) => {
                (
                    Code::NotPermitted,
                    "only its owner may change that attribute",
                )
            }
            Namespace::User if !self.has_user_namespace() => {
                (Code::NotPermitted, "its type has no user attributes")
            }
            Namespace::User if self.is_directory() && ownership.is_sticky_for(caller) => {
                (Code::NotPermitted, "it is another user's sticky directory")
            }
            Namespace::User => return self.check(caller, WRITE),
            _ => return Ok(()),
        };
        Err(self.error(code, reason))
    }

    /// All names, each with a NUL, must fit into one listing.
    fn check_space_for(&self, name: &[u8]) -> Result<()> {
        let others = self.xattrs.keys().filter(|other| other.as_slice() != name);
        let listed: usize = others.map(|other| other.len() + 1).sum();
        if listed + name.len() < XATTR_LEN_MAX {
            Ok(())
        } else {
            Err(self.error(Code::TooBig, "it has too many attributes"))
        }
    }

    fn no_attribute(&self) -> Error {
        self.error(Code::NoAttribute, "it has no such attribute")
    }

    pub(super) fn put_xattr(&mut self, name: &[u8], value: &[u8]) {
        self.xattrs.insert(name.to_vec(), value.to_vec());
        self.update_flags();
    }

    /// Returns whether the attribute existed.
    pub(super) fn forget_xattr(&mut self, name: &[u8]) -> bool {
        let existed = self.xattrs.remove(name).is_some();
        self.update_flags();
        existed
    }

    fn update_flags(&mut self) {
        self.attr.has_xattrs = !self.xattrs.is_empty();
        self.attr.has_acl = self.xattrs.contains_key(ACCESS) || self.xattrs.contains_key(DEFAULT);
    }
}
