//! Reads many inodes and names of one of two states that are compared.

use crate::client::Client;
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, View};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use tokio::task::JoinSet;

/// The number of concurrent requests.
const AT_ONCE: usize = 64;

/// The most inodes whose paths the metaserver returns in one reply.
const PATHS_AT_ONCE: usize = 256;

/// A name in a directory.
pub type Name = (InodeId, Vec<u8>);

/// A directory tree in one view.
#[derive(Clone)]
pub struct Side {
    pub client: Client,
    pub dir: InodeId,
}

impl Side {
    /// The paths of the inodes that are below the directory.
    pub async fn paths(&self, inodes: Vec<InodeId>) -> Result<Paths> {
        let some = inodes.chunks(PATHS_AT_ONCE).map(<[InodeId]>::to_vec);
        let some: Vec<Vec<InodeId>> = some.collect();
        let found = each(some, |some| {
            let client = self.client.clone();
            let dir = self.dir;
            async move {
                let paths = match client.paths(dir, &some).await {
                    // The paths are too long for one reply.
                    Err(error) if error.code == Code::TooBig => {
                        let mut paths = Vec::new();
                        for inode in &some {
                            paths.extend(client.paths(dir, &[*inode]).await?);
                        }
                        paths
                    }
                    paths => paths?,
                };
                Ok(some.into_iter().zip(paths).collect::<Vec<_>>())
            }
        });
        let mut paths = Paths::new();
        for (inode, path) in found.await?.into_iter().flatten() {
            match path {
                Ok(path) => drop(paths.insert(inode, path)),
                Err(error) if is_gone(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(paths)
    }

    /// Looks up those of `names` that are in one of `dirs`.
    pub async fn look_up(
        &self,
        names: &BTreeSet<Name>,
        dirs: &Paths,
    ) -> Result<BTreeMap<Name, Attr>> {
        let is_there = |name: &&Name| dirs.contains_key(&name.0);
        let there: Vec<Name> = names.iter().filter(is_there).cloned().collect();
        let found = each(there, |(dir, name)| {
            let client = self.client.clone();
            async move {
                match client.lookup(dir, &name).await {
                    Ok(attr) => Ok(Some(((dir, name), attr))),
                    Err(error) if is_gone(&error) => Ok(None),
                    Err(error) => Err(error),
                }
            }
        });
        Ok(found.await?.into_iter().flatten().collect())
    }

    pub async fn stat(&self, inodes: &[InodeId]) -> Result<HashMap<InodeId, Attr>> {
        let some = inodes.chunks(PATHS_AT_ONCE).map(<[InodeId]>::to_vec);
        let some: Vec<Vec<InodeId>> = some.collect();
        let found = each(some, |some| {
            let client = self.client.clone();
            async move { client.stat_inodes(&some).await }
        });
        let found = found.await?.into_iter().flatten();
        let found = found.filter(|attr| !attr.as_ref().is_err_and(is_gone));
        found
            .map(|attr| attr.map(|attr| (attr.inode, attr)))
            .collect()
    }

    /// Visits the entries below `dir` that the caller may see. `enter` returns whether to descend.
    pub async fn walk(
        &self,
        dir: InodeId,
        path: &[u8],
        mut enter: impl FnMut(&[u8], &Attr) -> bool,
    ) -> Result<()> {
        let mut stack = vec![(dir, path.to_vec())];
        while let Some((dir, path)) = stack.pop() {
            let mut entries = self.client.list(dir, true);
            loop {
                let entry = match entries.next().await {
                    Ok(Some(entry)) => entry,
                    Ok(None) => break,
                    Err(error) if error.code == Code::AccessDenied => break,
                    // A live directory may be removed meanwhile.
                    Err(error) if self.client.view() == View::Live && is_gone(&error) => break,
                    Err(error) => return Err(error),
                };
                let Some(attr) = entry.attr else { continue };
                let path = byte_path::join(&path, &entry.name);
                if enter(&path, &attr) && attr.kind == FileKind::Directory {
                    stack.push((attr.inode, path));
                }
            }
        }
        Ok(())
    }
}

/// Paths below the directory.
pub type Paths = HashMap<InodeId, Vec<u8>>;

pub fn is_gone(error: &Error) -> bool {
    matches!(
        error.code,
        Code::Stale | Code::NotFound | Code::NotDirectory | Code::AccessDenied
    )
}

/// Runs `work` concurrently for each item, until one fails. The results come in any order.
pub async fn each<T, R, F>(things: Vec<T>, work: impl Fn(T) -> F) -> Result<Vec<R>>
where
    R: Send + 'static,
    F: Future<Output = Result<R>> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut done = Vec::new();
    let mut things = things.into_iter();
    loop {
        while running.len() < AT_ONCE
            && let Some(thing) = things.next()
        {
            running.spawn(work(thing));
        }
        match running.join_next().await {
            Some(Ok(result)) => done.push(result?),
            Some(Err(failed)) => {
                return Err(Error::bug("a concurrent request failed").with_source(failed));
            }
            None => return Ok(done),
        }
    }
}

/// Whether the contents or attributes differ, apart from the values of extended attributes.
pub fn is_modified(old: &Attr, new: &Attr) -> bool {
    let attributes = |attr: &Attr| (attr.mode, attr.uid, attr.gid, attr.has_xattrs, attr.has_acl);
    let contents = |attr: &Attr| (attr.data_version, attr.size, attr.mtime);
    attributes(old) != attributes(new)
        || new.kind != FileKind::Directory && contents(old) != contents(new)
}

/// Whether the extended attributes differ. The ctime does not show that, because links and renames change it too.
pub async fn has_other_xattrs(
    (was, old): (&Client, &Attr),
    (is, new): (&Client, &Attr),
) -> Result<bool> {
    let differ = async {
        let old = was.xattrs_inode(old, |_| true).await?;
        Ok(old != is.xattrs_inode(new, |_| true).await?)
    };
    match differ.await {
        // The caller may not read them, or the inode was removed meanwhile.
        Err(error) if is_gone(&error) => Ok(false),
        differ => differ,
    }
}
