//! Requests that save a round trip per small file: reads that also return extents, and copies in one operation.

#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

use super::attr::Attr;
use super::object::{ObjectLookup, ObjectPath};
use crate::ids::{InodeId, Version};
use crate::limits::{MESSAGE_LEN_MAX, PATH_LEN_MAX};
use crate::wire::meta::read::{ExtentPage, Page, View};
use serde::{Deserialize, Serialize};

/// Entries in a page of [`FileRead::List`]. Clients cache extents only briefly, so a page must not take long to read.
pub const LISTED_FILES_MAX: usize = 256;

/// The longest file whose extents accompany its attributes. For a longer one, a further request costs little.
pub const LISTED_LEN_MAX: u64 = 1 << 20;

/// The most extents that accompany the attributes of one file.
pub const LISTED_EXTENTS_MAX: usize = 8;

const _: () = assert!(LISTED_FILES_MAX * 2 * PATH_LEN_MAX < MESSAGE_LEN_MAX);

/// A read that also locates the contents of small files. Extents carry capabilities, so they are included only for files
/// that the caller may read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FileRead {
    /// Like [`Read::List`](crate::wire::meta::Read::List) with attributes, and with the targets of symbolic links. → `Page`
    List {
        dir: InodeId,
        after: Option<Vec<u8>>,
        with_extents: bool,
    },
    /// Like [`Read::Resolve`](crate::wire::meta::Read::Resolve), following a final symbolic link. → `File`
    Resolve { base: InodeId, path: Vec<u8> },
    /// Looks for an object by bucket and key. → `Object`
    Object(ObjectPath),
}

/// The reply to a [`FileRead`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FileReply {
    /// Entries, and one element of `contents` for each.
    Page {
        page: Page,
        contents: Vec<Option<ListedContents>>,
    },
    /// The inode at the path, and all of its extents if it is a small file.
    File {
        attr: Attr,
        extents: Option<ExtentPage>,
    },
    /// An object with its metadata, if it exists.
    Object(Box<ObjectLookup>),
}

/// The contents of a listed entry, from the same state as its attributes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ListedContents {
    /// All extents of a small file.
    Extents(ExtentPage),
    /// The target of a symbolic link.
    Target(Vec<u8>),
}

/// The whole contents of an existing file, whose chunks a new file shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedContents {
    /// The state in which the file is read.
    pub view: View,
    /// The file, which the caller must be allowed to read.
    pub inode: InodeId,
    /// The operation fails with `Changed` if the contents have another version.
    pub data_version: Version,
}
