//! Walks backups to find the blobs that they reference, and the files and directories whose blobs are lost.

use super::blobs::Blobs;
use super::is_damage;
use super::temporary::spill::SpillMap;
use super::writer::Kind;
use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::format::ids::BlobId;
use quarry_common::codec;
use quarry_common::error::Result;
use std::collections::HashMap;
use std::sync::Arc;

/// At most this many paths are reported. The others are only counted.
const PATHS_MAX: usize = 1_000;

/// The data lost below a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Files that have lost data.
    pub files: u64,
    /// Unreadable directories, whose contents are unknown.
    pub folders: u64,
    /// Entries whose references are unknown: directories, and long files whose list of parts is unreadable.
    pub unknown: u64,
    /// A sample of the affected paths.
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
        let paths = paths
            .map(|path| if path.is_empty() { name.to_vec() } else { [name, b"/", path].concat() });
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

    /// The loss of a whole directory.
    pub fn folder() -> Lost {
        Lost {
            files: 0,
            folders: 1,
            unknown: 1,
            paths: vec![Vec::new()],
        }
    }
}

/// The blobs reachable from a set of backups, in memory. Shared directories are read once.
#[derive(Default)]
pub struct Reachability {
    /// All blobs.
    pub blobs: HashMap<BlobId, Kind>,
    marker: Marker,
}

impl Reachability {
    /// Adds the blobs that a backup references, and returns the data it has lost.
    ///
    /// # Errors
    /// Store errors.
    pub async fn add(&mut self, blobs: &Blobs, root: &Entry) -> Result<Arc<Lost>> {
        let mut note = |id: BlobId, kind: Kind| -> Result<()> {
            self.blobs.insert(id, kind);
            Ok(())
        };
        self.marker.add(blobs, root, &mut note).await
    }
}

/// Receives each referenced blob at least once.
type Sink<'a> = dyn FnMut(BlobId, Kind) -> Result<()> + Send + 'a;

/// Walks backups in bounded memory. Shared directories are read once.
#[derive(Default)]
pub(crate) struct Marker {
    /// The directories walked so far, by [`directory_key`].
    walked: SpillMap<0>,
    /// The walked directories that have lost data.
    damaged: HashMap<[u8; 32], Arc<Lost>>,
}

fn directory_key(contents: &Contents) -> [u8; 32] {
    blake3::hash(&codec::encode(contents)).into()
}

/// The state of the blobs of one file or directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Noted {
    /// All of them exist.
    Whole,
    /// Some are lost.
    Damaged,
    /// The list of parts is unreadable, so only some blobs were marked.
    Unknown,
}

/// A directory that is being walked.
struct Frame {
    name: Vec<u8>,
    contents: Contents,
    below: Vec<(Vec<u8>, Contents)>,
    lost: Lost,
}

impl Marker {
    /// Passes the blobs that a backup references to `sink`, except those below directories that were walked before.
    /// Returns the data that the backup has lost.
    pub(crate) async fn add(
        &mut self,
        blobs: &Blobs,
        root: &Entry,
        sink: &mut Sink<'_>,
    ) -> Result<Arc<Lost>> {
        let Node::Directory { contents, .. } = &root.node else {
            return Ok(Arc::default());
        };
        if let Some(lost) = self.recall(contents)? {
            return Ok(lost);
        }
        let mut stack = vec![Marker::open(blobs, Vec::new(), contents.clone(), sink).await?];
        loop {
            let Some(frame) = stack.last_mut() else {
                return Ok(Arc::default());
            };
            if let Some((name, contents)) = frame.below.pop() {
                match self.recall(&contents)? {
                    Some(lost) => frame.lost.add(&name, &lost),
                    None => stack.push(Marker::open(blobs, name, contents, sink).await?),
                }
                continue;
            }
            let Some(frame) = stack.pop() else {
                return Ok(Arc::default());
            };
            let lost = Arc::new(frame.lost);
            let key = directory_key(&frame.contents);
            self.walked.insert(key, [])?;
            if !lost.is_empty() {
                self.damaged.insert(key, lost.clone());
            }
            match stack.last_mut() {
                Some(above) => above.lost.add(&frame.name, &lost),
                None => return Ok(lost),
            }
        }
    }

    /// The data lost below a directory, if it was walked before.
    fn recall(&self, contents: &Contents) -> Result<Option<Arc<Lost>>> {
        let key = directory_key(contents);
        let walked = self.walked.get(&key)?;
        Ok(walked.map(|_| self.damaged.get(&key).cloned().unwrap_or_default()))
    }

    /// Passes the blobs of one file or directory to `sink`.
    async fn note(
        blobs: &Blobs,
        contents: &Contents,
        kind: Kind,
        sink: &mut Sink<'_>,
    ) -> Result<Noted> {
        let (spans, lists) = match (blobs.spans_and_lists(contents).await, contents) {
            (Ok(read), _) => read,
            (Err(error), Contents::Spans { spans, .. }) if is_damage(&error) => {
                for id in spans.iter().filter_map(|span| span.blob()) {
                    sink(id, Kind::Tree)?;
                }
                return Ok(Noted::Unknown);
            }
            (Err(error), _) => return Err(error),
        };
        for id in lists {
            sink(id, Kind::Tree)?;
        }
        let index = blobs.index();
        let mut noted = Noted::Whole;
        for id in spans.iter().filter_map(|span| span.blob()) {
            sink(id, kind)?;
            if index.locate(&id)?.is_none() {
                noted = Noted::Damaged;
            }
        }
        Ok(noted)
    }

    async fn open(
        blobs: &Blobs,
        name: Vec<u8>,
        contents: Contents,
        sink: &mut Sink<'_>,
    ) -> Result<Frame> {
        let noted = Marker::note(blobs, &contents, Kind::Tree, sink).await?;
        let entries = match blobs.entries(&contents).await {
            // Entries do not count if the list of parts was just unreadable, because its blobs were then not marked.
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
                    match Marker::note(blobs, &contents, Kind::Data, sink).await? {
                        Noted::Whole => {}
                        Noted::Damaged => lost.add(&entry.name, &Lost::file(true)),
                        Noted::Unknown => lost.add(&entry.name, &Lost::file(false)),
                    }
                }
                _ => {}
            }
        }
        // Visit them in storage order.
        below.reverse();
        Ok(Frame {
            name,
            contents,
            below,
            lost,
        })
    }
}
