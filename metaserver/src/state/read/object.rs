//! Finds an object by bucket and key, without following symbolic links.

use super::Reader;
use crate::kv::{Family, KvRead};
use crate::state::access::AccessMask;
use crate::state::keys;
use crate::state::ops::names::check_name;
use crate::state::records::{InodeRecord, XattrRecord};
use crate::state::text::quoted;
use crate::state::txn::load;
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::token::Capability;
use quarry_common::wire::meta::object::{
    FoundObject, MARKER, METADATA_XATTR, OBJECT_KEY_LEN_MAX, OBJECT_XATTR, ObjectLookup,
    ObjectPath, TAGS_XATTR,
};
use quarry_common::wire::meta::{Attr, Caller, FileKind};
use quarry_common::{Code, Error, Result};

/// How far a key leads.
pub(crate) struct Location {
    /// The directories above `dir`, from the bucket down. Entry `i` contains component `i` of the key.
    pub above: Vec<InodeId>,
    /// The deepest directory on the way that exists. It is searched for component `above.len()`.
    pub dir: InodeId,
    /// What that component leads to. It is a directory only if the component is the last one.
    pub entry: Option<Attr>,
    /// Whether that component is the last one.
    pub is_last: bool,
    /// Whether `entry` is the object that the key names.
    pub is_object: bool,
}

impl Location {
    /// The object that the key names, if it exists.
    pub fn object(&self) -> Option<&Attr> {
        self.entry.as_ref().filter(|_| self.is_object)
    }
}

/// Follows a key in the live tree.
pub(crate) fn locate(state: &dyn KvRead, caller: &Caller, path: &ObjectPath) -> Result<Location> {
    let reader = Reader {
        state,
        caller,
        snapshot: None,
    };
    reader.locate(path)
}

/// The value of an extended attribute, or nothing if it is missing. The caller checks permissions.
pub(crate) fn xattr_or_empty(state: &dyn KvRead, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
    let found = load::<XattrRecord>(state, Family::Xattrs, &keys::xattr(inode, name))?;
    Ok(found.map(|record| record.value).unwrap_or_default())
}

impl Reader<'_> {
    pub(super) fn object(
        &self,
        path: &ObjectPath,
        capability: &dyn Fn(PoolId, ChunkId) -> Capability,
    ) -> Result<ObjectLookup> {
        let location = self.locate(path)?;
        let dir = location.dir;
        let found = location
            .object()
            .map(|attr| self.describe_object(attr, capability));
        Ok(ObjectLookup {
            dir,
            may_add: self.permits(dir, &self.found(dir)?, AccessMask::CHANGE_NAMES)?,
            found: found.transpose()?,
        })
    }

    fn describe_object(
        &self,
        attr: &Attr,
        capability: &dyn Fn(PoolId, ChunkId) -> Capability,
    ) -> Result<FoundObject> {
        let record = self.found(attr.inode)?;
        let is_readable = self.permits(attr.inode, &record, AccessMask::READ)?;
        let value = |name: &[u8]| match is_readable && attr.has_xattrs {
            true => xattr_or_empty(self.state, attr.inode, name),
            false => Ok(Vec::new()),
        };
        Ok(FoundObject {
            attr: attr.clone(),
            is_readable,
            stamp: value(OBJECT_XATTR)?,
            metadata: value(METADATA_XATTR)?,
            tags: value(TAGS_XATTR)?,
            extents: self.small_file(attr.inode, &record, capability)?,
        })
    }

    fn locate(&self, path: &ObjectPath) -> Result<Location> {
        if path.key.len() > OBJECT_KEY_LEN_MAX {
            let len = path.key.len();
            let text =
                format!("a key of {len} bytes is too long: the limit is {OBJECT_KEY_LEN_MAX}");
            return Err(Error::new(Code::NameTooLong, text));
        }
        let names = path.names();
        names.iter().try_for_each(|name| check_name(name))?;
        let (mut dir, mut record) = self.bucket(&path.bucket)?;
        let mut above = Vec::new();
        loop {
            let is_last = above.len() + 1 == names.len();
            let entry = match self.dentry(dir, &record, names[above.len()])? {
                None => None,
                Some(dentry) => {
                    let found = self.found(dentry.inode)?;
                    if found.is_directory() && !is_last {
                        above.push(dir);
                        (dir, record) = (dentry.inode, found);
                        continue;
                    }
                    Some(self.attr(dentry.inode, &found)?)
                }
            };
            let is_object = match &entry {
                Some(attr) if is_last => self.is_object(attr, path)?,
                _ => false,
            };
            return Ok(Location {
                above,
                dir,
                entry,
                is_last,
                is_object,
            });
        }
    }

    fn is_object(&self, attr: &Attr, path: &ObjectPath) -> Result<bool> {
        Ok(match (attr.kind, path.is_directory()) {
            (FileKind::File, false) => true,
            (FileKind::Directory, true) => {
                xattr_or_empty(self.state, attr.inode, OBJECT_XATTR)? == MARKER
            }
            _ => false,
        })
    }

    fn bucket(&self, path: &[u8]) -> Result<(InodeId, InodeRecord)> {
        let found = match self.resolve(InodeId::ROOT, path, false) {
            Err(error) if error.code == Code::NotDirectory => None,
            resolved => resolved?.attr,
        };
        match found {
            Some(attr) if attr.kind == FileKind::Directory => {
                Ok((attr.inode, self.found(attr.inode)?))
            }
            _ => {
                let text = format!("'{}': no such directory", quoted(path));
                Err(Error::new(Code::NotFound, text))
            }
        }
    }
}
