//! Finds an object by bucket and key, without following symbolic links.

use super::border::Reached;
use super::path::{Last, Place, Walk};
use super::{Capabilities, Reader};
use crate::engine::level;
use crate::engine::txn::load;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::XattrRecord;
use crate::format::text::quoted;
use crate::namespace::names::check_name;
use quarry_common::ids::InodeId;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::border::Goal;
use quarry_common::wire::meta::files::FileReply;
use quarry_common::wire::meta::object::{
    FoundObject, MARKER, METADATA_XATTR, OBJECT_KEY_LEN_MAX, OBJECT_XATTR, ObjectLookup,
    ObjectPath, TAGS_XATTR,
};
use quarry_common::wire::meta::{Attr, Caller, FileKind, ReadReply};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};

/// How far a key leads.
pub(crate) struct Location {
    /// The directories above `dir`, from the bucket down. Entry `i` contains component `i` of the key.
    pub above: Vec<InodeId>,
    /// The deepest directory on the way that exists. It is searched for component `above.len()`.
    pub dir: InodeId,
    /// The entry of that component. It is a directory only if the component is the last one.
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

/// Follows a key in the live tree. Fails with `CrossDevice` if it leads through another shard.
pub(crate) fn locate(state: &dyn KvRead, caller: &Caller, path: &ObjectPath) -> Result<Location> {
    let reader = Reader {
        state,
        caller,
        snapshot: None,
    };
    reader
        .locate(Walk::new(path.base, &path.bucket), path)?
        .here()
}

/// The value of an extended attribute, or nothing if it is missing. The caller checks permissions.
pub fn xattr_or_empty(state: &dyn KvRead, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
    let found = load::<XattrRecord>(state, Family::Xattrs, &keys::xattr(inode, name))?;
    Ok(found.map(|record| record.value).unwrap_or_default())
}

impl Reader<'_> {
    pub(super) fn object(
        &self,
        bucket: Walk<'_>,
        path: &ObjectPath,
        capability: Capabilities<'_>,
    ) -> Result<ReadReply> {
        self.locate(bucket, path)?.reply(|location| {
            let dir = location.dir;
            let may_add = self.permits(dir, &self.found(dir)?, AccessMask::CHANGE_NAMES)?;
            self.object_reply(dir, may_add, location.object(), capability)
        })
    }

    pub(super) fn object_reply(
        &self,
        dir: InodeId,
        may_add: bool,
        object: Option<&Attr>,
        capability: Capabilities<'_>,
    ) -> Result<ReadReply> {
        let found = object.map(|attr| self.describe_object(attr, capability));
        Ok(ReadReply::Files(FileReply::Object(Box::new(
            ObjectLookup {
                dir,
                may_add,
                found: found.transpose()?,
            },
        ))))
    }

    fn describe_object(&self, attr: &Attr, capability: Capabilities<'_>) -> Result<FoundObject> {
        let record = self.found(attr.inode)?;
        let is_readable = self.permits(attr.inode, &record, AccessMask::READ)?;
        let value = |name: &[u8]| {
            if is_readable && attr.has_xattrs {
                xattr_or_empty(self.state, attr.inode, name)
            } else {
                Ok(Vec::new())
            }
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

    /// Follows the path of the bucket, and then the key.
    fn locate(&self, bucket: Walk<'_>, path: &ObjectPath) -> Result<Reached<Location>> {
        if path.key.len() > OBJECT_KEY_LEN_MAX {
            let len = path.key.len();
            let text =
                format!("a key of {len} bytes is too long: the limit is {OBJECT_KEY_LEN_MAX}");
            return Err(Error::new(Code::NameTooLong, text));
        }
        let names = path.names();
        names.iter().try_for_each(|name| check_name(name))?;
        let missing = || {
            let text = format!("'{}': no such directory", quoted(&path.bucket));
            Error::new(Code::NotFound, text)
        };
        let reached = match self.walk(bucket, Last::Stay) {
            Err(error) if error.code == Code::NotDirectory => return Err(missing()),
            reached => reached?,
        };
        reached.then(
            || Goal::Object(Box::new(path.clone())),
            |end| {
                if end.at.record.is_directory() {
                    self.follow_key(end.at, path, &names)
                } else {
                    Err(missing())
                }
            },
        )
    }

    fn follow_key(
        &self,
        mut dir: Place,
        path: &ObjectPath,
        names: &[&[u8]],
    ) -> Result<Reached<Location>> {
        let mut above = Vec::new();
        loop {
            let name = names[above.len()];
            let is_last = above.len() + 1 == names.len();
            let kind = is_last.then_some(if path.is_directory() {
                FileKind::Directory
            } else {
                FileKind::File
            });
            let mut entry = None;
            if let Some(dentry) = self.dentry(dir.inode, &dir.record, name)? {
                let inode = dentry.inode;
                let goes_on = dentry.kind == FileKind::Directory && !is_last;
                let Some(record) = self.local(inode)? else {
                    let goal = if goes_on {
                        let done: usize = names[..=above.len()]
                            .iter()
                            .map(|name| name.len() + 1)
                            .sum();
                        let mut rest = path.clone();
                        rest.key.drain(..done);
                        Goal::Object(Box::new(rest))
                    } else {
                        let may_add =
                            self.permits(dir.inode, &dir.record, AccessMask::CHANGE_NAMES)?;
                        Goal::ObjectEntry { may_add, kind }
                    };
                    let entry = (self.attr(dir.inode, &dir.record)?, name.to_vec());
                    return Ok(Reached::at(inode, Some(entry), goal));
                };
                if goes_on {
                    above.push(dir.inode);
                    dir = Place { inode, record };
                    continue;
                }
                entry = Some(self.attr(inode, &record)?);
            }
            let is_object = match &entry {
                Some(attr) => self.is_object(attr, kind)?,
                None => false,
            };
            return Ok(Reached::Here(Location {
                above,
                dir: dir.inode,
                entry,
                is_last,
                is_object,
            }));
        }
    }

    /// Whether an entry is the object of a key that asks for this type.
    pub(super) fn is_object(&self, attr: &Attr, kind: Option<FileKind>) -> Result<bool> {
        Ok(match attr.kind {
            found if Some(found) != kind => false,
            FileKind::Directory => {
                let mark = xattr_or_empty(self.state, attr.inode, OBJECT_XATTR)?;
                mark == MARKER || (mark.is_empty() && self.is_unmarked_object(attr)?)
            }
            _ => true,
        })
    }

    /// Whether an entry without a mark is a directory that counts as an object. An empty one does, so that a client that
    /// copies or deletes the keys of a prefix reaches the whole tree.
    pub(super) fn is_unmarked_object(&self, attr: &Attr) -> Result<bool> {
        Ok(attr.kind == FileKind::Directory
            && attr.size == 0
            && level::load(self.state)? >= FeatureLevel::V3)
    }
}
