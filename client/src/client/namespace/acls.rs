//! Reads and edits the access control lists of a file, by the rules of setfacl(1).

use crate::client::Client;
use quarry_common::acl::{ACCESS, Acl, DEFAULT, Entry, Whose};
use quarry_common::error::{Code, Error, Result};
use quarry_common::wire::meta::{Attr, FileKind, XattrMode};

/// The access control lists of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acls {
    /// Controls access to the file. For a file without an ACL, this is its mode.
    pub access: Acl,
    /// The ACL that new entries of a directory inherit.
    pub default: Option<Acl>,
}

/// An entry of either list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AclEntry {
    /// Whether it belongs to the default ACL.
    pub is_default: bool,
    /// The user or class, and the permissions.
    pub entry: Entry,
}

/// A change of [`Acls`]. A mask that the change does not name becomes the union of the entries that it limits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AclChange {
    /// Adds entries, or replaces their permissions.
    Modify(Vec<AclEntry>),
    /// Removes entries, whatever their permissions.
    Remove(Vec<AclEntry>),
    /// Replaces each list for which there are entries.
    Replace(Vec<AclEntry>),
    /// Removes the default ACL.
    ClearDefault,
    /// Removes the default ACL, and all access entries but those of the mode.
    Clear,
}

impl Acls {
    /// Returns the lists after `change`.
    ///
    /// # Errors
    /// `Invalid` if the result lacks a required entry.
    pub fn changed(&self, change: &AclChange) -> Result<Acls> {
        let given = match change {
            AclChange::Modify(given) | AclChange::Remove(given) | AclChange::Replace(given) => {
                given
            }
            AclChange::ClearDefault => return Ok(Acls::without_default(self.access.clone())),
            AclChange::Clear => return Ok(Acls::without_default(cleared(&self.access)?)),
        };
        let of_list = |is_default: bool| -> Vec<Entry> {
            let given = given.iter().filter(|one| one.is_default == is_default);
            given.map(|one| one.entry).collect()
        };
        let edit = |old: Vec<Entry>, given: &[Entry]| match change {
            AclChange::Remove(_) => masked(without(old, given), given),
            AclChange::Replace(_) => masked(with(Vec::new(), given), given),
            _ => masked(with(old, given), given),
        };
        let mut acls = self.clone();
        if let given @ [_, ..] = of_list(false).as_slice() {
            acls.access = Acl::from_entries(edit(self.access.entries().to_vec(), given))?;
        }
        let given = of_list(true);
        let removes = matches!(change, AclChange::Remove(_));
        if given.is_empty() || (removes && self.default.is_none()) {
            return Ok(acls);
        }
        // A default ACL takes the owner, group and other entries that it lacks from the access ACL.
        let base = base_entries(&acls.access);
        let entries = match (&self.default, change) {
            (None, _) | (_, AclChange::Replace(_)) => masked(with(base, &given), &given),
            (Some(old), _) => with(base, &edit(old.entries().to_vec(), &given)),
        };
        acls.default = Some(Acl::from_entries(entries)?);
        Ok(acls)
    }

    fn without_default(access: Acl) -> Acls {
        Acls {
            access,
            default: None,
        }
    }
}

fn base_entries(acl: &Acl) -> Vec<Entry> {
    let is_base =
        |entry: &&Entry| matches!(entry.whose, Whose::Owner | Whose::Group | Whose::Other);
    acl.entries().iter().filter(is_base).copied().collect()
}

/// The group keeps its effective permissions, so that no user gains access.
fn cleared(acl: &Acl) -> Result<Acl> {
    let mut entries = base_entries(acl);
    for entry in entries
        .iter_mut()
        .filter(|entry| entry.whose == Whose::Group)
    {
        entry.may &= acl.mask();
    }
    Acl::from_entries(entries)
}

fn without(mut entries: Vec<Entry>, given: &[Entry]) -> Vec<Entry> {
    entries.retain(|entry| given.iter().all(|one| one.whose != entry.whose));
    entries
}

fn with(entries: Vec<Entry>, given: &[Entry]) -> Vec<Entry> {
    given.iter().fold(entries, |entries, one| {
        [without(entries, &[*one]), vec![*one]].concat()
    })
}

/// Recalculates the mask if there is or must be one, unless `given` names it.
fn masked(entries: Vec<Entry>, given: &[Entry]) -> Vec<Entry> {
    let is_extended =
        |entry: &Entry| !matches!(entry.whose, Whose::Owner | Whose::Group | Whose::Other);
    if given.iter().any(|one| one.whose == Whose::Mask) || !entries.iter().any(is_extended) {
        return entries;
    }
    let is_limited =
        |entry: &&Entry| !matches!(entry.whose, Whose::Owner | Whose::Mask | Whose::Other);
    let mask = Entry {
        whose: Whose::Mask,
        may: entries
            .iter()
            .filter(is_limited)
            .fold(0, |all, entry| all | entry.may),
    };
    with(entries, &[mask])
}

impl Client {
    /// Returns the access control lists of a file.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn acls(&self, attr: &Attr) -> Result<Acls> {
        let mut acls = Acls::without_default(Acl::of_mode(attr.mode));
        let is_acl = |name: &[u8]| name == ACCESS || name == DEFAULT;
        for (name, value) in self.xattrs_inode(attr, is_acl).await? {
            match Acl::parse(&value)? {
                Some(acl) if name == ACCESS => acls.access = acl.with_mode(attr.mode),
                acl if name == DEFAULT => acls.default = acl,
                _ => {}
            }
        }
        Ok(acls)
    }

    /// Changes the access control lists of a file, and its mode with them.
    ///
    /// The lists are read and then written, so one of two simultaneous changes of the same list can be lost.
    ///
    /// # Errors
    /// `NotPermitted` unless the user owns the file; `NotDirectory` if another file would get a default ACL; those of
    /// [`Acls::changed`].
    pub async fn change_acls(&self, attr: &Attr, change: &AclChange) -> Result<()> {
        let old = self.acls(attr).await?;
        let new = old.changed(change)?;
        if new.default.is_some() && attr.kind != FileKind::Directory {
            let text = "only a directory can have a default ACL";
            return Err(Error::new(Code::NotDirectory, text));
        }
        let set = async |name: &[u8], acl: &Acl| {
            let value = acl.to_bytes();
            self.set_xattr_inode(attr.inode, name, &value, XattrMode::Set)
                .await
        };
        if new.access != old.access {
            set(ACCESS, &new.access).await?;
        }
        match &new.default {
            _ if new.default == old.default => Ok(()),
            Some(acl) => set(DEFAULT, acl).await,
            None => self.remove_xattr_inode(attr.inode, DEFAULT).await,
        }
    }
}
