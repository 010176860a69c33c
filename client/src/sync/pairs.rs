//! Lists a directory of the source and of the target side by side.

use super::side::{Node, Place, Side};
use super::{Exclude, Location};
use crate::client::Client;
use crate::client::namespace::dir::Detail;
use crate::client::namespace::walk::Listing;
use crate::tree::is_unfinished;
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::wire::meta::View;
use std::os::unix::ffi::OsStrExt;

/// The most entries of a directory that is listed with extents. A sync lists a whole directory before it copies, so in
/// a larger one most of them would expire first.
const LISTED_WITH_EXTENTS_MAX: u64 = 4_096;

/// The two trees.
pub struct Trees {
    pub source: Side,
    pub target: Side,
    pub source_path: Vec<u8>,
    pub target_path: Vec<u8>,
    /// A client for the live cluster.
    pub client: Client,
    /// Whether exclusions also apply to the target. Otherwise its excluded entries are listed without a source.
    pub protects_excluded: bool,
    exclude: Option<Exclude>,
}

/// One name, with its entry in each tree.
#[derive(Clone, Debug)]
pub struct Pair {
    /// The path below the top.
    pub path: Vec<u8>,
    /// Where the entry belongs in the target.
    pub place: Place,
    pub source: Option<Node>,
    pub target: Option<Node>,
    /// Whether the target is excluded although the source is not, because only one of them is a directory.
    pub is_protected: bool,
    /// Whether this sync has created the target, which is a directory.
    pub is_new: bool,
}

impl Pair {
    /// Whether the source is a directory.
    pub fn source_is_directory(&self) -> bool {
        self.source.as_ref().is_some_and(Node::is_directory)
    }

    /// Whether the target is a directory.
    pub fn target_is_directory(&self) -> bool {
        self.target.as_ref().is_some_and(Node::is_directory)
    }

    /// Whether the source's metadata may open an existing target to further users.
    pub fn may_widen(&self) -> bool {
        let both = self.source.as_ref().zip(self.target.as_ref());
        both.is_some_and(|(Node { attr: new, .. }, Node { attr: old, .. })| {
            !self.is_new
                && (new.mode != old.mode
                    || new.has_acl
                    || old.has_acl
                    || (new.uid, new.gid) != (old.uid, old.gid) && new.mode & 0o055 != 0o055)
        })
    }

    /// The number of bytes that a job for this pair may move.
    pub fn data_len(&self) -> u64 {
        let file = self.source.as_ref().filter(|node| !node.is_directory());
        file.map_or(0, |node| node.attr.size)
    }

    /// The path that names the entry in an error: that of the source if there is one.
    pub fn label(&self) -> &Place {
        self.source.as_ref().map_or(&self.place, |node| &node.place)
    }
}

/// The contents of a pair of directories.
#[derive(Default)]
pub struct Listed {
    /// The entries that are not excluded, in byte order of their names.
    pub pairs: Vec<Pair>,
    /// Whether the target has excluded entries.
    pub has_excluded: bool,
    /// Whether the target has temporary files of a download.
    pub has_temporary: bool,
}

/// Entries that are already in memory, as a directory of a walk. `id` identifies the directory to the caller.
pub struct Entries {
    pub id: u64,
    pairs: std::vec::IntoIter<Pair>,
}

impl Entries {
    /// Creates a listing of `pairs`.
    pub fn new(id: u64, pairs: Vec<Pair>) -> Entries {
        let pairs = pairs.into_iter();
        Entries { id, pairs }
    }
}

impl Listing for Entries {
    type Entry = (u64, Pair);

    async fn next(&mut self) -> Result<Option<(u64, Pair)>> {
        Ok(self.pairs.next().map(|pair| (self.id, pair)))
    }
}

impl Trees {
    /// Fails unless one of the trees is in the cluster.
    pub fn new(source: &Location, target: &Location, exclude: Option<Exclude>) -> Result<Trees> {
        let split = |location: &Location| match location {
            Location::Local(path) => (Side::Local, path.as_os_str().as_bytes().to_vec()),
            Location::Cluster(client, path) => (Side::Cluster(client.clone()), path.clone()),
        };
        let ((source, source_path), (target, target_path)) = (split(source), split(target));
        let ((Side::Cluster(client), _) | (_, Side::Cluster(client))) = (&source, &target) else {
            let text = "both paths are local: one of them must be in the cluster";
            return Err(Error::new(Code::Invalid, text));
        };
        Ok(Trees {
            client: client.live(),
            source,
            target,
            source_path,
            target_path,
            protects_excluded: true,
            exclude,
        })
    }

    /// Whether the target is a snapshot.
    pub fn target_is_snapshot(&self) -> bool {
        matches!(&self.target, Side::Cluster(client) if client.view() != View::Live)
    }

    /// Whether the entry at `path` is left out.
    pub fn is_excluded(&self, path: &[u8], node: Option<&Node>) -> bool {
        let both = self.exclude.as_ref().zip(node);
        both.is_some_and(|(exclude, node)| exclude(path, node.is_directory()))
    }

    /// Lists both sides of `directory`. A side that is missing or is not a directory counts as empty.
    pub async fn list(&self, directory: &Pair) -> Result<Listed> {
        let target = directory.target.as_ref();
        let source = directory.source.as_ref();
        let is_short = source.is_some_and(|node| node.attr.size <= LISTED_WITH_EXTENTS_MAX);
        // Only in a new directory is every file certain to be downloaded.
        let detail = if directory.is_new && is_short && self.target.is_local() {
            Detail::Extents
        } else {
            Detail::Attrs
        };
        let (sources, targets) = tokio::try_join!(
            list(&self.source, source, detail),
            list(
                &self.target,
                target.filter(|_| !directory.is_new),
                Detail::Attrs
            ),
        )?;
        let parent = target.map(|node| node.attr.inode).unwrap_or_default();
        let mut sources = sources.into_iter().peekable();
        let mut targets = targets.into_iter().peekable();
        let mut listed = Listed::default();
        loop {
            let heads = [sources.peek(), targets.peek()].into_iter().flatten();
            let Some(name) = heads.map(|node| &node.place.name).min().cloned() else {
                return Ok(listed);
            };
            let mut source = sources.next_if(|node| node.place.name == name);
            let target = targets.next_if(|node| node.place.name == name);
            if source.is_none() && self.target.is_local() && is_unfinished(&name) {
                listed.has_temporary = true;
                continue;
            }
            let path = byte_path::join(&directory.path, &name);
            if self.is_excluded(&path, source.as_ref().or(target.as_ref())) {
                if self.protects_excluded || target.is_none() {
                    listed.has_excluded |= target.is_some();
                    continue;
                }
                source = None;
            }
            let kinds = source.as_ref().zip(target.as_ref());
            let differ =
                kinds.is_some_and(|(one, other)| one.is_directory() != other.is_directory());
            listed.pairs.push(Pair {
                is_protected: differ
                    && self.protects_excluded
                    && self.is_excluded(&path, target.as_ref()),
                is_new: false,
                place: Place {
                    path: byte_path::join(&directory.place.path, &name),
                    parent,
                    name,
                },
                path,
                source,
                target,
            });
        }
    }
}

async fn list(side: &Side, node: Option<&Node>, detail: Detail) -> Result<Vec<Node>> {
    match node {
        Some(node) if node.is_directory() => side.list(node, detail).await,
        _ => Ok(Vec::new()),
    }
}
