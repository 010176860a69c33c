//! Depth-first traversal of a tree, with memory proportional to its depth.

use crate::client::Client;
use crate::client::namespace::dir::{Content, Detail, Dir};
use crate::client::namespace::shown;
use quarry_common::byte_path;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;
use std::future::Future;

/// The entries of one directory in a [`Walk`].
pub trait Listing {
    /// The value that the walk yields for each entry.
    type Entry;

    /// Returns the next entry, or `None` after the last one.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Entry>>> + Send;
}

/// One step of a [`Walk`].
pub enum Step<L: Listing> {
    /// The next entry of the current directory. Call [`Walk::enter`] to descend into it.
    Entry(L::Entry),
    /// The walk has left this directory, after its last entry or because listing it failed.
    Leave(L, Result<()>),
}

/// A depth-first traversal in which the caller chooses the directories to enter.
///
/// ```no_run
/// # use quarry_client::{Client, Step, Walk, WalkDir, WalkEntry};
/// # use quarry_common::wire::meta::FileKind;
/// # async fn example(client: &Client) -> quarry_common::Result<()> {
/// let top = WalkEntry::top(b"/data", client.stat(b"/data").await?);
/// let mut walk = Walk::new(WalkDir::new(client, top));
/// while let Some(step) = walk.next().await {
///     match step {
///         Step::Entry(entry) => {
///             let entry = entry?;
///             println!("{}", quarry_client::escaped(&entry.path));
///             if entry.attr.kind == FileKind::Directory {
///                 walk.enter(WalkDir::new(client, entry));
///             }
///         }
///         Step::Leave(_, listed) => listed?,
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct Walk<L> {
    open: Vec<L>,
}

impl<L: Listing> Walk<L> {
    /// Starts a walk in the directory `top`.
    pub fn new(top: L) -> Walk<L> {
        Walk { open: vec![top] }
    }

    /// Descends into a directory. Its entries come next.
    pub fn enter(&mut self, directory: L) {
        self.open.push(directory);
    }

    /// Returns the number of directories that the walk is in: 1 for the entries of the top directory.
    pub fn depth(&self) -> usize {
        self.open.len()
    }

    /// Returns the next step, or `None` after the walk has left the top directory.
    pub async fn next(&mut self) -> Option<Step<L>> {
        let listed = match self.open.last_mut()?.next().await {
            Ok(Some(entry)) => return Some(Step::Entry(entry)),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        Some(Step::Leave(self.open.pop()?, listed))
    }
}

/// A file or directory in the cluster that a walk has reached.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WalkEntry {
    /// The path of the top directory, followed by the names that lead to this entry.
    pub path: Vec<u8>,
    /// The last name of the path.
    pub name: Vec<u8>,
    /// The directory in which the entry was listed. `None` for the top of a walk.
    pub parent: Option<InodeId>,
    /// The entry's attributes.
    pub attr: Attr,
}

impl WalkEntry {
    /// Returns the entry at which a walk starts. `path` is only used to build the paths of the entries below it.
    pub fn top(path: &[u8], attr: Attr) -> WalkEntry {
        let name = path
            .rsplit(|byte| *byte == b'/')
            .find(|name| !name.is_empty());
        WalkEntry {
            path: path.to_vec(),
            name: name.unwrap_or(b"/").to_vec(),
            parent: None,
            attr,
        }
    }
}

/// Lists a directory in the cluster for a [`Walk`], in byte order of the names. It is listed by inode, so a concurrent
/// rename does not redirect the walk.
pub struct WalkDir {
    client: Client,
    directory: WalkEntry,
    entries: Dir,
}

impl WalkDir {
    /// Prepares the listing of `directory`.
    pub fn new(client: &Client, directory: WalkEntry) -> WalkDir {
        WalkDir::with_detail(client, directory, Detail::Attrs)
    }

    pub(crate) fn with_detail(client: &Client, directory: WalkEntry, detail: Detail) -> WalkDir {
        WalkDir {
            client: client.clone(),
            entries: Dir::with_detail(client.clone(), directory.attr.inode, detail),
            directory,
        }
    }

    /// Returns the directory that is listed.
    pub fn directory(&self) -> &WalkEntry {
        &self.directory
    }

    /// Like [`Listing::next`], with the entry's contents if the listing included them.
    pub(crate) async fn next_detailed(
        &mut self,
    ) -> Result<Option<Result<(WalkEntry, Option<Content>)>>> {
        let parent = self.directory.attr.inode;
        loop {
            let entry = self.entries.next_detailed().await;
            let entry = entry.map_err(|error| error.context(shown(&self.directory.path)))?;
            let Some((entry, content)) = entry else {
                return Ok(None);
            };
            let path = byte_path::join(&self.directory.path, &entry.name);
            let attr = match entry.attr {
                Some(attr) => attr,
                None => match self.client.lookup(parent, &entry.name).await {
                    Ok(attr) => attr,
                    Err(error) if error.code == Code::NotFound => continue,
                    Err(error) => {
                        return Ok(Some(Err(error.context(shown(&self.directory.path)))));
                    }
                },
            };
            let entry = WalkEntry {
                path,
                name: entry.name,
                parent: Some(parent),
                attr,
            };
            return Ok(Some(Ok((entry, content))));
        }
    }
}

impl Listing for WalkDir {
    /// An entry whose attributes cannot be read is an error that does not end the listing.
    type Entry = Result<WalkEntry>;

    async fn next(&mut self) -> Result<Option<Result<WalkEntry>>> {
        let next = self.next_detailed().await?;
        Ok(next.map(|found| found.map(|(entry, _)| entry)))
    }
}
