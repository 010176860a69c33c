//! Lists a directory tree in the order of an object store.
//!
//! The *key* of an entry is its path below the listed directory, followed by `/` if it is a directory. Keys sort as
//! bytes, so the directory `a` comes after the file `a.txt`, although its name sorts first.

use super::attr::Attr;
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};

/// The longest key that is listed, in bytes, as in S3. This also bounds the depth of a listing.
pub const KEY_LEN_MAX: usize = 1_024;

/// Entries in one [`KeyPage`].
pub const LISTED_KEYS_MAX: usize = 2_048;

/// Selects regular files and directories by their keys. Other entries, such as symbolic links, are left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyQuery {
    /// Where `path` starts.
    pub base: InodeId,
    /// A directory, resolved like any path. Empty for `base` itself.
    pub path: Vec<u8>,
    /// The names that lead from `path` to the listed directory, separated by `/`. Symbolic links among them are not
    /// followed. The caller must be allowed to read and search the listed directory.
    pub below: Vec<u8>,
    /// Only the directory's entries whose names start with this are listed. It contains no `/`.
    pub name_prefix: Vec<u8>,
    /// The smallest key to list.
    pub from: Vec<u8>,
    /// Whether each subdirectory is followed by everything below it.
    pub is_recursive: bool,
    /// The most entries to return. It is clamped to the range from 1 to [`LISTED_KEYS_MAX`].
    pub limit: u32,
    /// The name of an extended attribute to return with each entry.
    pub xattr: Vec<u8>,
}

/// A file or directory in a [`KeyPage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEntry {
    /// The key.
    pub key: Vec<u8>,
    /// The attributes.
    pub attr: Attr,
    /// The value of [`KeyQuery::xattr`], if the entry has it and the caller may read it.
    pub xattr: Option<Vec<u8>>,
    /// Whether this is a directory that the caller may not list. Its entries are missing from the listing.
    pub is_denied: bool,
}

/// The answer to a [`KeyQuery`], read from one state of the namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// The listed directory itself, with an empty key.
    pub top: KeyEntry,
    /// The entries, in ascending order of their keys. A page can be short or empty even if more follow.
    pub entries: Vec<KeyEntry>,
    /// The `from` of the next page, if there may be one.
    pub next: Option<Vec<u8>>,
}
