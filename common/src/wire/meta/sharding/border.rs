//! Reads that cross the border between two metadata shards.
//!
//! A shard answers from its own state alone. When a read reaches an inode of another shard, the reply is a [`Border`]
//! with a partial answer, and the client completes it with further reads.

#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

use crate::Error;
use crate::ids::InodeId;
use crate::limits::PAGE_ENTRIES_MAX;
use crate::wire::bounds;
use crate::wire::meta::attr::{Attr, FileKind};
use crate::wire::meta::files::ListedContents;
use crate::wire::meta::gateway::Detail;
use crate::wire::meta::key_listing::{KeyPage, KeyQuery, LISTED_KEYS_MAX};
use crate::wire::meta::object::ObjectPath;
use crate::wire::meta::read::{Page, Read, View};
use serde::{Deserialize, Serialize};

/// The part of an answer that one shard knows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Border {
    /// A path continues in another shard.
    Path(Box<PathCursor>),
    /// A listing in which the remote entries lack their attributes. `contents` is empty for [`Read::List`].
    Page {
        page: Page,
        contents: Vec<Option<ListedContents>>,
    },
    /// One result per requested inode. At least one path begins in another shard.
    Paths(Vec<Result<PartialPath, Error>>),
    /// A page of keys without its remote entries, which are listed separately as key and inode, in key order.
    ///
    /// A recursive listing ends at the first remote directory, and `next` is the key after everything below it. That
    /// directory is listed even if the query starts inside it.
    Keys {
        page: Box<KeyPage>,
        remote: Vec<(Vec<u8>, InodeId)>,
    },
}

/// The end of an inode's path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialPath {
    /// The directory of another shard at which `path` starts. `None` if the path is complete.
    pub above: Option<InodeId>,
    /// Names separated by slashes.
    pub path: Vec<u8>,
}

/// A path walk that has stopped at a border. It grants nothing: the next shard checks every step that it takes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathCursor {
    /// The path of the original request, for error messages.
    pub path: Vec<u8>,
    /// The inode at which the walk continues.
    pub at: InodeId,
    /// The directory and the name that led to `at`, if the walk stopped at a remote entry. The walk fails with `Stale`
    /// if the inode no longer has that name.
    pub entry: Option<(Attr, Vec<u8>)>,
    /// The rest of the path, with symbolic links expanded.
    pub rest: Vec<u8>,
    /// The number of symbolic links that may still be followed.
    pub links_left: u32,
    /// The purpose of the walk.
    pub goal: Goal,
}

impl PathCursor {
    /// The read that continues the walk, in the shard of [`PathCursor::at`].
    pub fn into_read(self: Box<Self>, view: View) -> Read {
        let read = BorderRead::Path(self);
        Read::Border { view, read }
    }
}

/// The purpose of a path walk. The final reply has the type that the original read promises.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Goal {
    /// [`Read::Resolve`].
    Resolve { follow: bool },
    /// [`Read::ResolveParent`].
    ResolveParent,
    /// Either of the two has found this entry of the directory `at`, whose attributes are still missing.
    Child { name: Vec<u8>, attr: Box<Attr> },
    /// [`Read::Lookup`].
    Lookup,
    /// [`FileRead::Resolve`](crate::wire::meta::files::FileRead::Resolve).
    File,
    /// [`FileRead::Object`](crate::wire::meta::files::FileRead::Object). The key starts where the path ends.
    Object(Box<ObjectPath>),
    /// An `Object` read that has reached the entry at which its key ends. `kind` is the type that makes the entry an object,
    /// and `None` if components of the key remain.
    ObjectEntry {
        may_add: bool,
        kind: Option<FileKind>,
    },
    /// [`GatewayRead::Keys`](crate::wire::meta::GatewayRead::Keys). The names of `below` start where the path ends.
    Keys(Box<KeyQuery>),
    /// `GatewayRead::Describe`.
    #[doc(hidden)]
    Describe(Detail),
}

/// A read that completes a [`Border`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum BorderRead {
    /// Continues a walk.
    Path(Box<PathCursor>),
    /// Like [`Read::Paths`], for directories that the caller must be allowed to list. → `Paths`
    Paths {
        base: InodeId,
        #[serde(deserialize_with = "bounds::at_most::<_, _, PAGE_ENTRIES_MAX>")]
        dirs: Vec<InodeId>,
    },
    /// Describes inodes for a key listing, with empty keys. The reply covers the first inode and as many more as fit.
    /// → `KeyEntries`
    KeyEntries {
        #[serde(deserialize_with = "bounds::at_most::<_, _, LISTED_KEYS_MAX>")]
        inodes: Vec<InodeId>,
        xattr: Vec<u8>,
    },
}

impl BorderRead {
    /// The inode whose shard answers this read.
    pub fn main_inode(&self) -> Option<InodeId> {
        match self {
            BorderRead::Path(cursor) => Some(cursor.at),
            BorderRead::Paths { dirs: inodes, .. } | BorderRead::KeyEntries { inodes, .. } => {
                inodes.first().copied()
            }
        }
    }
}
