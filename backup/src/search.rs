//! Finds entries by pattern in a series of backups.
//!
//! All backups are walked together, one path at a time. A directory is read once for each run of consecutive backups in
//! which it is the same, so the cost is that of one backup plus the changes.

use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::repository::blobs::Blobs;
use crate::repository::{AT_ONCE, each, is_unreadable};
use quarry_common::error::{Error, Result};
use quarry_common::filter::Filter;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Values in the order of the backups, each with the positions of the consecutive backups that have it.
pub type Versions<T> = Vec<(Range<usize>, T)>;

/// The results for one directory. Paths start with a slash, which is the top of the backups.
#[derive(Default)]
pub struct Searched {
    /// The directory's path, with a slash at its end.
    pub path: Vec<u8>,
    /// The matching entries by path.
    pub found: BTreeMap<Vec<u8>, Versions<Entry>>,
    /// The versions of the directory that are damaged or archived.
    pub unreadable: Versions<Error>,
}

/// A search for the entries that a filter would exclude.
pub struct Search<'a> {
    blobs: &'a Arc<Blobs>,
    filter: &'a Filter,
    /// A stack of the directories to read.
    waiting: Vec<(Vec<u8>, Versions<Contents>)>,
}

impl<'a> Search<'a> {
    /// Starts at the roots of the backups of one directory, the oldest first.
    pub fn new(
        blobs: &'a Arc<Blobs>,
        filter: &'a Filter,
        roots: impl Iterator<Item = &'a Entry>,
    ) -> Search<'a> {
        let mut top = Versions::new();
        for (at, root) in roots.enumerate() {
            if let Node::Directory { contents, .. } = &root.node {
                append(&mut top, at..at + 1, contents.clone(), Contents::eq);
            }
        }
        Search {
            blobs,
            filter,
            waiting: vec![(Vec::new(), top)],
        }
    }

    /// Searches the next directory. Returns `None` at the end.
    ///
    /// # Errors
    /// The store cannot be reached.
    pub async fn next(&mut self) -> Result<Option<Searched>> {
        let Some((mut path, versions)) = self.waiting.pop() else {
            return Ok(None);
        };
        path.push(b'/');
        let mut searched = Searched {
            path,
            ..Searched::default()
        };
        let mut below = BTreeMap::new();
        for some in versions.chunks(AT_ONCE) {
            for (backups, entries) in self.read(some).await? {
                let entries = entries.unwrap_or_else(|error| {
                    searched.unreadable.push((backups.clone(), error));
                    Vec::new()
                });
                for entry in entries {
                    let path = [&searched.path[..], &entry.name].concat();
                    if let Node::Directory { contents, .. } = &entry.node
                        && self.filter.may_match_below(&path[1..])
                    {
                        let versions = below.entry(path.clone()).or_default();
                        append(versions, backups.clone(), contents.clone(), Contents::eq);
                    }
                    let is_directory = matches!(entry.node, Node::Directory { .. });
                    if self.filter.excludes(&path[1..], is_directory) {
                        let versions = searched.found.entry(path).or_default();
                        append(versions, backups.clone(), entry, is_same_version);
                    }
                }
            }
        }
        self.waiting.extend(below.into_iter().rev());
        Ok(Some(searched))
    }

    async fn read(
        &self,
        versions: &[(Range<usize>, Contents)],
    ) -> Result<Versions<Result<Vec<Entry>>>> {
        let read = each(versions.iter().cloned(), AT_ONCE, |(backups, contents)| {
            let blobs = self.blobs.clone();
            async move {
                match blobs.entries(&contents).await {
                    Err(error) if !is_unreadable(&error) => Err(error),
                    entries => Ok((backups, entries)),
                }
            }
        });
        let mut read = read.await?;
        read.sort_by_key(|(backups, _)| backups.start);
        Ok(read)
    }
}

fn is_same_version(one: &Entry, other: &Entry) -> bool {
    one.mtime == other.mtime
        && match (&one.node, &other.node) {
            (
                Node::File { contents: one, .. },
                Node::File {
                    contents: other, ..
                },
            ) => one == other,
            (one, other) => one == other,
        }
}

/// Extends the last version if `value` continues it, and otherwise starts a new one.
fn append<T>(
    versions: &mut Versions<T>,
    backups: Range<usize>,
    value: T,
    is_same: fn(&T, &T) -> bool,
) {
    match versions.last_mut() {
        Some((run, last)) if run.end == backups.start && is_same(last, &value) => {
            run.end = backups.end
        }
        _ => versions.push((backups, value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::Repository;
    use crate::repository::tests::trees::{back_up, tree};
    use crate::store::memory::Memory;

    #[tokio::test]
    async fn versions_span_consecutive_backups_and_unchanged_directories_are_read_once() {
        let repository = Repository::init(Arc::new(Memory::empty()), None).await;
        let repository = Arc::new(repository.unwrap());
        let (mut tree, mut roots) = (tree(1, 8, 10), Vec::new());
        for text in [Some("a"), Some("a"), Some("b"), None, Some("b")] {
            let files = tree.get_mut("3").unwrap();
            match text {
                Some(text) => files.insert("x".into(), text.into()),
                None => files.remove("x"),
            };
            let (id, _) = back_up(&repository, &tree).await.unwrap();
            roots.push(repository.manifest(&id).await.unwrap().root);
        }
        let blobs = Arc::new(Blobs::load(&repository).await.unwrap());
        for (pattern, expected_reads) in [("x", 4 + 4 + 7), ("/3/x*", 4 + 4)] {
            let filter = Filter::of([pattern.as_bytes()]);
            let mut search = Search::new(&blobs, &filter, roots.iter());
            let (mut reads, mut found) = (0, BTreeMap::new());
            while let Some((_, versions)) = search.waiting.last() {
                reads += versions.len();
                found.extend(search.next().await.unwrap().unwrap().found);
            }
            let runs = found[&b"/3/x"[..]].iter().map(|(run, _)| run.clone());
            assert_eq!(Vec::from_iter(runs), [0..2, 2..3, 4..5]);
            assert_eq!((found.len(), reads), (1, expected_reads));
        }
    }
}
