//! Files as the objects of an object store: each request is one read or one command.
//!
//! An object is a regular file below a bucket directory, and its key is the relative path. Symbolic links are not
//! objects, and are not followed from the bucket on. A key that ends in `/` names a directory that was put as an object,
//! or from feature level 3 on an empty one that is not [`IMPLICIT`].

#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

use super::attr::Attr;
use super::transaction::{Expected, FileVersion};
use crate::ids::{InodeId, Uid};
use crate::wire::meta::op::{Contents, Op};
use crate::wire::meta::read::ExtentPage;
use serde::{Deserialize, Serialize};

/// The longest key in bytes, as in S3. It also bounds the directories that one command creates or removes.
pub const OBJECT_KEY_LEN_MAX: usize = 1_024;

/// The extended attribute that holds a file's [`stamp`], or for a directory [`IMPLICIT`] or [`MARKER`].
pub const OBJECT_XATTR: &[u8] = b"user.s3.object";

/// The extended attribute that holds an object's headers and user metadata.
pub const METADATA_XATTR: &[u8] = b"user.s3.metadata";

/// The extended attribute that holds an object's tags.
pub const TAGS_XATTR: &[u8] = b"user.s3.tags";

/// The start of the names of extended attributes that grant access or delete objects. From feature level 3 on, only
/// the owner of a file may change them.
#[doc(hidden)]
pub const OWNER_XATTRS: &[u8] = b"user.s3.owner.";

/// The extended attribute that holds the name of the canned ACL of an object or a bucket.
#[doc(hidden)]
pub const ACL_XATTR: &[u8] = b"user.s3.owner.acl";

/// The extended attribute that holds the policy of a bucket. Every policy grants some public access.
#[doc(hidden)]
pub const POLICY_XATTR: &[u8] = b"user.s3.owner.policy";

/// The protocol under which S3 gateways announce themselves.
#[doc(hidden)]
pub const S3_PROTOCOL: &str = "s3";

/// Marks a directory that is not an object even while it is empty.
pub const IMPLICIT: &[u8] = b"implicit";

/// Marks a directory that is an object itself.
pub const MARKER: &[u8] = b"marker";

/// The mark that a listing reports for an empty directory that has none, and is therefore an object. It is never stored.
#[doc(hidden)]
pub const EMPTY: &[u8] = b"empty";

/// The umask that [`ObjectOp::Delete`] assumes.
#[doc(hidden)]
pub const USUAL_UMASK: u16 = 0o022;

/// The start of the names of the directories that hold multipart uploads.
#[doc(hidden)]
pub const UPLOADS_PREFIX: &str = ".quarry-uploads";

/// The user whose multipart uploads a directory of this name holds.
#[doc(hidden)]
pub fn uploader(name: &[u8]) -> Option<Uid> {
    let rest = name.strip_prefix(UPLOADS_PREFIX.as_bytes())?;
    let number = std::str::from_utf8(rest).ok()?.strip_prefix('-')?;
    number.parse().ok().map(Uid)
}

/// The last field of the [`stamp`] of a file with metadata. Unlike the version, it also holds for a restored copy.
#[doc(hidden)]
pub fn fingerprint(attr: &Attr) -> Vec<u8> {
    format!(" of={}@{}", attr.size, attr.mtime.0).into_bytes()
}

/// Binds a digest to the current contents of a file. Any write, and any copy of the attribute, invalidates it.
pub fn stamp(attr: &Attr, digest: &[u8]) -> Vec<u8> {
    [format!("{} ", FileVersion::of(attr)).as_bytes(), digest].concat()
}

/// Returns the digest in a [`stamp`] if it describes the current contents of the file.
pub fn stamped_digest<'a>(attr: &Attr, value: &'a [u8]) -> Option<&'a [u8]> {
    value.strip_prefix(stamp(attr, b"").as_slice())
}

/// The name of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPath {
    /// The directory at which `bucket` starts. A client may start below the root, so that one shard can answer.
    pub base: InodeId,
    /// The path of a directory, or empty for `base` itself. Requests fail with `NotFound` if it is missing, and for no
    /// other reason.
    pub bucket: Vec<u8>,
    /// Names separated by single slashes.
    pub key: Vec<u8>,
}

impl ObjectPath {
    /// Whether the key names a directory.
    pub fn is_directory(&self) -> bool {
        self.key.ends_with(b"/")
    }

    /// The components of the key. There is at least one.
    pub fn names(&self) -> Vec<&[u8]> {
        let key = self.key.strip_suffix(b"/").unwrap_or(&self.key);
        key.split(|byte| *byte == b'/').collect()
    }
}

/// A change of one object. If `expected` does not hold for the object, it fails with `Changed`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ObjectOp {
    /// Creates or replaces an object, and creates the missing directories above it as [`IMPLICIT`]. Fails with
    /// `NotDirectory`, `IsDirectory` or `Exists` if an entry of another type is in the way. → `Attr`
    Put(Box<ObjectPut>),
    /// Removes an object if it exists, and then the [`IMPLICIT`] directories that have become empty. A directory key
    /// removes any empty directory, and turns a [`MARKER`] with entries into an implicit directory. From feature level 3
    /// on, it is `DeleteWithUmask` with the umask 0o022. → `Nothing`
    Delete {
        path: ObjectPath,
        expected: Option<Expected>,
    },
    /// Removes an object if it exists, and then the directories that have become empty, up to a [`MARKER`]. A directory
    /// that a put with `umask` would not create again as it is becomes [`IMPLICIT`] instead. → `Nothing`
    DeleteWithUmask {
        path: ObjectPath,
        expected: Option<Expected>,
        umask: u16,
    },
    /// `Put` of a file that has permissions of its own. → `Attr`
    #[doc(hidden)]
    PutWithAccess(Box<ObjectPut>, ObjectAccess),
}

/// The permissions of a new object.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ObjectAccess {
    /// No umask or default ACL changes it.
    pub mode: u16,
    /// The value of [`ACL_XATTR`].
    pub acl: Vec<u8>,
}

/// A new object. Empty values are not stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ObjectPut {
    pub path: ObjectPath,
    pub expected: Option<Expected>,
    /// The bits to clear from 0o666 for the file, and from 0o777 for directories.
    pub umask: u16,
    /// Describes the contents. It is stored as a [`stamp`].
    pub digest: Vec<u8>,
    /// The value of [`METADATA_XATTR`].
    pub metadata: Vec<u8>,
    /// The value of [`TAGS_XATTR`].
    pub tags: Vec<u8>,
    /// For a directory, extents with a size of 0.
    pub contents: Contents,
}

impl ObjectPut {
    /// The operation that stores the object, by default with the permissions of a new file.
    #[doc(hidden)]
    pub fn into_op(self, access: Option<ObjectAccess>) -> Op {
        match access {
            Some(access) => Op::Object(ObjectOp::PutWithAccess(Box::new(self), access)),
            None => self.into(),
        }
    }
}

impl From<ObjectPut> for Op {
    fn from(put: ObjectPut) -> Op {
        Op::Object(ObjectOp::Put(Box::new(put)))
    }
}

/// The result of looking for an object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ObjectLookup {
    /// The deepest directory on the way to the object that exists.
    pub dir: InodeId,
    /// Whether the caller may add names to that directory.
    pub may_add: bool,
    pub found: Option<FoundObject>,
}

/// An object, as of one state of the namespace. Missing values are empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FoundObject {
    pub attr: Attr,
    /// Whether the caller may read the object. If not, the remaining fields are empty.
    pub is_readable: bool,
    /// The value of [`OBJECT_XATTR`].
    pub stamp: Vec<u8>,
    /// The value of [`METADATA_XATTR`].
    pub metadata: Vec<u8>,
    /// The value of [`TAGS_XATTR`].
    pub tags: Vec<u8>,
    /// All extents, if the file is small.
    pub extents: Option<ExtentPage>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Version;

    #[test]
    fn a_stamp_holds_for_one_version_of_one_file() {
        let attr = |inode, data| Attr {
            inode: InodeId(inode),
            data_version: Version(data),
            ..Attr::default()
        };
        let value = stamp(&attr(0x2a, 17), b"digest");
        assert_eq!(value, b"i2a.17 digest");
        assert_eq!(
            stamped_digest(&attr(0x2a, 17), &value),
            Some(&b"digest"[..])
        );
        for other in [attr(0x2a, 1), attr(0x2a, 18), attr(0x2b, 17)] {
            assert_eq!(stamped_digest(&other, &value), None);
        }
    }
}
