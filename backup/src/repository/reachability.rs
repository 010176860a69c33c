//! Walks backups to find the blobs that they reference, and the files and directories whose blobs are lost.

use super::blobs::Blobs;
use super::is_damage;
use super::writer::Kind;
use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::format::ids::BlobId;
use quarry_common::error::Result;
use std::collections::HashMap;
use std::sync::Arc;

/// Paths that are named; the others are counted.
const PATHS_MAX: usize = 1_000;

/// The data lost below a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Files of which bytes are lost.
    pub files: u64,
    /// Directories that cannot be read: nobody knows what was in them.
    pub folders: u64,
    /// Those of both of which nobody knows what they need: directories, and long files whose list of parts cannot be read.
    pub unknown: u64,
    /// Some of them.
    pub paths: Vec<Vec<u8>>,
}

impl Lost {
    /// Whether nothing is lost.
    pub fn is_empty(&self) -> bool {
        self.files + self.folders == 0
    }

    fn add(&mut self, name: &[u8], below: &Lost) {
        self.files += below.files;
        self.folders += below.folders;
        self.unknown += below.unknown;
        let capacity = PATHS_MAX.saturating_sub(self.paths.len());
        let paths = below.paths.iter().take(capacity);
        let paths = paths.map(|path| match path.is_empty() {
            true => name.to_vec(),
            false => [name, b"/", path].concat(),
        });
        self.paths.extend(paths);
    }

    fn file(is_known: bool) -> Lost {
        Lost {
            files: 1,
            folders: 0,
            unknown: u64::from(!is_known),
            paths: vec![Vec::new()],
        }
    }

    /// A whole directory.
    pub fn folder() -> Lost {
        Lost {
            files: 0,
            folders: 1,
            unknown: 1,
            paths: vec![Vec::new()],
        }
    }
}

/// The blobs reachable from a set of backups. Shared directories are read once.
#[derive(Default)]
pub struct Reachability {
    /// All blobs.
    pub blobs: HashMap<BlobId, Kind>,
    folders: HashMap<Contents, Arc<Lost>>,
}

/// The state of the blobs of one file or directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Noted {
    /// All of them exist.
    Whole,
    /// Some are lost.
    Damaged,
    /// Its list of parts cannot be read, so that only some were noted.
    Unknown,
}

/// A directory that is being walked.
struct Frame {
    name: Vec<u8>,
    contents: Contents,
    below: Vec<(Vec<u8>, Contents)>,
    lost: Lost,
}

impl Reachability {
    /// Adds the blobs that a backup references, and returns the data it has lost.
    ///
    /// # Errors
    /// Store errors.
    pub async fn add(&mut self, blobs: &Blobs, root: &Entry) -> Result<Arc<Lost>> {
        let Node::Directory { contents, .. } = &root.node else {
            return Ok(Arc::default());
        };
        if let Some(lost) = self.folders.get(contents) {
            return Ok(lost.clone());
        }
        let mut stack = vec![self.open(blobs, Vec::new(), contents.clone()).await?];
        loop {
            let Some(frame) = stack.last_mut() else {
                return Ok(Arc::default());
            };
            if let Some((name, contents)) = frame.below.pop() {
                match self.folders.get(&contents) {
                    Some(lost) => frame.lost.add(&name, lost),
                    None => stack.push(self.open(blobs, name, contents).await?),
                }
                continue;
            }
            let Some(frame) = stack.pop() else {
                return Ok(Arc::default());
            };
            let lost = Arc::new(frame.lost);
            self.folders.insert(frame.contents, lost.clone());
            match stack.last_mut() {
                Some(above) => above.lost.add(&frame.name, &lost),
                None => return Ok(lost),
            }
        }
    }

    /// Notes the blobs of something.
    async fn note(&mut self, blobs: &Blobs, contents: &Contents, kind: Kind) -> Result<Noted> {
        if let Contents::Spans { spans, .. } = contents {
            let upper = spans.iter().filter_map(|span| span.blob());
            self.blobs.extend(upper.map(|id| (id, kind)));
        }
        let (spans, lists) = match blobs.spans_and_lists(contents).await {
            Ok(read) => read,
            Err(error) if is_damage(&error) => return Ok(Noted::Unknown),
            Err(error) => return Err(error),
        };
        let parts: Vec<BlobId> = spans.iter().filter_map(|span| span.blob()).collect();
        self.blobs.extend(parts.iter().map(|id| (*id, kind)));
        self.blobs
            .extend(lists.into_iter().map(|id| (id, Kind::Tree)));
        let index = blobs.index();
        Ok(match parts.iter().all(|id| index.has(id)) {
            true => Noted::Whole,
            false => Noted::Damaged,
        })
    }

    async fn open(&mut self, blobs: &Blobs, name: Vec<u8>, contents: Contents) -> Result<Frame> {
        let noted = self.note(blobs, &contents, Kind::Tree).await?;
        let entries = match blobs.entries(&contents).await {
            // Also if its list could not be read just before: then its blobs were not noted.
            Ok(entries) if noted != Noted::Unknown => entries,
            Err(error) if !is_damage(&error) => return Err(error),
            Ok(_) | Err(_) => {
                return Ok(Frame {
                    name,
                    contents,
                    below: Vec::new(),
                    lost: Lost::folder(),
                });
            }
        };
        let mut lost = Lost::default();
        let mut below = Vec::new();
        for entry in entries {
            match entry.node {
                Node::Directory { contents, .. } => below.push((entry.name, contents)),
                Node::File { contents, .. } => {
                    match self.note(blobs, &contents, Kind::Data).await? {
                        Noted::Whole => {}
                        Noted::Damaged => lost.add(&entry.name, &Lost::file(true)),
                        Noted::Unknown => lost.add(&entry.name, &Lost::file(false)),
                    }
                }
                _ => {}
            }
        }
        // In the order in which they were stored.
        below.reverse();
        Ok(Frame {
            name,
            contents,
            below,
            lost,
        })
    }
}
