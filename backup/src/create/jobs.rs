//! Reads one entry from the snapshot and stores it, unless the previous backup already has it.

use super::incremental::Plan;
use crate::format::contents::{Contents, Span};
use crate::format::entry::{Below, ENTRY_VERSION, Entry, Node};
use crate::format::manifest::Unread;
use crate::format::record;
use crate::repository::blobs::Blobs;
use crate::repository::is_unreadable;
use crate::repository::stream::Stream;
use crate::repository::writer::{Kind, Writer};
use quarry_client::local::Xattrs;
use quarry_client::{Client, Piece, Progress, Reader, SequentialReader, escaped};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;

/// Longer files count against `LONG_FILES_MAX`, because each prefetches and buffers a partial blob.
const LONG_FILE_LEN: u64 = 4 << 20;
const LONG_FILES_MAX: usize = 3;

/// More unreadable entries than this indicate a general failure.
const UNREAD_MAX: usize = 1_000;

/// A name in a directory of the snapshot.
pub struct Found {
    /// The name.
    pub name: Vec<u8>,
    /// The attributes of its inode.
    pub attr: Attr,
    /// The previous backup's entry for that inode.
    pub old: Option<Entry>,
    /// Whether that entry had the same name in the same directory.
    pub is_in_place: bool,
    /// The other entries that had this name in earlier backups, newest first.
    pub namesakes: Vec<Entry>,
}

impl Found {
    /// The versions in earlier backups that can stand in for this entry if it is unreadable, the best first.
    pub fn versions(&self) -> impl Iterator<Item = &Entry> {
        let is_directory = self.attr.kind == FileKind::Directory;
        let all = self.old.iter().chain(&self.namesakes);
        all.filter(move |entry| matches!(entry.node, Node::Directory { .. }) == is_directory)
    }

    /// Gives one of those versions this entry's name and inode, so that it follows later renames. Another inode's version
    /// is marked as outdated, so that the next backup reads the entry again.
    pub fn stand_in(&self, version: &Entry) -> Entry {
        let mut entry = Entry {
            name: self.name.clone(),
            ..version.clone()
        };
        if entry.inode != self.attr.inode {
            (entry.inode, entry.modified_at, entry.several_names) =
                (self.attr.inode, Version(0), false);
            if let Node::File { data_version, .. } = &mut entry.node {
                *data_version = Version(u64::MAX);
            }
        }
        entry
    }
}

/// The listing of a directory.
#[derive(Default)]
pub struct Listed {
    /// The directory's own extended attributes.
    pub xattrs: Xattrs,
    /// The directory's entries.
    pub entries: Vec<Found>,
}

/// State shared by all jobs.
pub struct Jobs {
    /// Reads from the snapshot.
    client: Client,
    writer: Arc<Writer>,
    blobs: Blobs,
    plan: Option<Plan>,
    /// Whether the last backup may lack extended attributes that are seen now.
    old_lacks_xattrs: bool,
    progress: Arc<Progress>,
    long_files: Semaphore,
    unread: Mutex<Vec<Unread>>,
}

impl Jobs {
    /// Creates jobs that read through `client`. Without a plan, every directory is listed.
    pub fn new(
        client: Client,
        writer: Arc<Writer>,
        blobs: Blobs,
        plan: Option<Plan>,
        old_lacks_xattrs: bool,
        progress: Arc<Progress>,
    ) -> Jobs {
        Jobs {
            client,
            writer,
            blobs,
            plan,
            old_lacks_xattrs,
            progress,
            long_files: Semaphore::new(LONG_FILES_MAX),
            unread: Mutex::default(),
        }
    }

    /// The stored data that the jobs read earlier backups from.
    pub fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    /// Takes the unreadable entries, sorted by path.
    pub fn unread(&self) -> Vec<Unread> {
        let mut unread = std::mem::take(&mut *lock(&self.unread));
        unread.sort_by(|a, b| a.path.cmp(&b.path));
        unread
    }

    /// Passes on the result of a read. If the error affects only this entry, records it as unreadable and returns
    /// `None`.
    fn or_leave_out<T>(&self, path: &[u8], read: Result<T>) -> Result<Option<T>> {
        let error = match read {
            Ok(read) => return Ok(Some(read)),
            Err(error) => error,
        };
        if !matches!(
            error.code,
            Code::Io | Code::AccessDenied | Code::ChecksumMismatch
        ) {
            return Err(error.context(escaped(path)));
        }
        let mut unread = lock(&self.unread);
        if unread.len() >= UNREAD_MAX {
            let text = format!("giving up after more than {UNREAD_MAX} unreadable entries");
            return Err(error.context(text));
        }
        unread.push(Unread {
            path: path.to_vec(),
            why: error.text,
        });
        Ok(None)
    }

    /// Whether it is known that nothing changed in a directory and below it since the last backup.
    pub fn is_unchanged(&self, found: &Found) -> bool {
        let plan = self.plan.as_ref();
        found.old.is_some()
            && plan.is_some_and(|plan| plan.is_exact() && !plan.is_dirty(found.attr.inode))
    }

    /// Lists a directory whose [`Found::versions`] have the contents `versions`. Returns `None` if it could not be read.
    ///
    /// # Errors
    /// Store and cluster errors.
    pub async fn list(
        &self,
        path: &[u8],
        attr: &Attr,
        versions: Vec<Contents>,
        has_old: bool,
    ) -> Result<Option<Listed>> {
        let read = async {
            let xattrs = self.client.xattrs_inode(attr, |_| true).await?;
            let mut listing = self.client.list(attr.inode, true);
            let mut entries = Vec::new();
            while let Some(entry) = listing.next().await? {
                let attr = entry.attr.ok_or_else(|| {
                    let text = "permission denied: the directory can be listed but not searched";
                    Error::new(Code::AccessDenied, text)
                })?;
                entries.push((entry.name, attr));
            }
            Ok((xattrs, entries))
        };
        let Some((xattrs, entries)) = self.or_leave_out(path, read.await)? else {
            return Ok(None);
        };
        let mut earlier = Vec::new();
        for contents in &versions {
            earlier.push(match self.blobs.entries(contents).await {
                // Without the old listing, every entry is read again.
                Err(error) if is_unreadable(&error) => Vec::new(),
                entries => entries?,
            });
        }
        // A plan describes only the changes since the previous backup of this very directory.
        let bases = if self.plan.as_ref().is_some_and(Plan::is_exact) {
            usize::from(has_old)
        } else {
            earlier.len()
        };
        let old = earlier.iter().take(bases).rev().flatten();
        let old: HashMap<InodeId, &Entry> = old.map(|entry| (entry.inode, entry)).collect();
        let entries = entries.into_iter().map(|(name, attr)| {
            let old = old.get(&attr.inode).copied();
            let is_in_place = old.is_some_and(|old| old.name == name);
            let old = old.or_else(|| self.plan.as_ref()?.moved(attr.inode));
            let namesakes = earlier.iter().filter_map(|entries| {
                let at = entries
                    .binary_search_by(|entry| entry.name.cmp(&name))
                    .ok()?;
                Some(&entries[at])
                    .filter(|entry| Some(*entry) != old)
                    .cloned()
            });
            Found {
                namesakes: namesakes.collect(),
                name,
                attr,
                old: old.cloned(),
                is_in_place,
            }
        });
        let entries = entries.collect();
        Ok(Some(Listed { xattrs, entries }))
    }

    /// Stores an entry other than a changed directory. An unreadable one keeps its last readable version, or gives `None`.
    ///
    /// # Errors
    /// Store and cluster errors.
    pub async fn store(&self, path: &[u8], found: Found) -> Result<Option<Entry>> {
        let name = found.name.clone();
        let attr = &found.attr;
        let old = found.old.clone();
        if attr.kind != FileKind::Directory {
            self.progress.files.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(same) = &old
            && same.modified_at == attr.modified_at
            && !(self.old_lacks_xattrs && attr.has_xattrs)
            && self.has_all(&same.node).await?
        {
            self.count_reused(&same.node);
            let same = same.clone();
            return Ok(Some(Entry { name, ..same }));
        }
        let node = match attr.kind {
            FileKind::File => self.file(path, attr, old).await?,
            FileKind::Directory => old.map(|old| {
                self.count_reused(&old.node);
                old.node
            }),
            FileKind::Symlink => {
                let target = self.client.read_link_inode(attr.inode).await;
                self.or_leave_out(path, target)?.map(Node::Symlink)
            }
            FileKind::Fifo => Some(Node::Fifo),
            FileKind::Socket => Some(Node::Socket),
            FileKind::CharDevice => Some(Node::CharDevice(attr.device)),
            FileKind::BlockDevice => Some(Node::BlockDevice(attr.device)),
        };
        if let Some(node) = node {
            let xattrs = self.client.xattrs_inode(attr, |_| true).await;
            if let Some(xattrs) = self.or_leave_out(path, xattrs)? {
                return Ok(Some(Entry::new(name, attr, xattrs, node)));
            }
        }
        for version in found.versions() {
            if self.has_all(&version.node).await? {
                return Ok(Some(found.stand_in(version)));
            }
        }
        Ok(None)
    }

    /// Counts an entry that is reused without reading it.
    fn count_reused(&self, node: &Node) {
        let (files, bytes) = match node {
            Node::File { len, .. } => (0, *len),
            Node::Directory { below, .. } => (below.files, below.bytes),
            _ => (0, 0),
        };
        self.progress.files.fetch_add(files, Ordering::Relaxed);
        self.progress.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether the repository has all blobs of a file. If not, the file is read again.
    async fn has_all(&self, node: &Node) -> Result<bool> {
        let Node::File { contents, .. } = node else {
            return Ok(true);
        };
        let has = |span: &Span| span.blob().is_none_or(|id| self.blobs.index().has(&id));
        match self.blobs.spans(contents).await {
            Ok(spans) => Ok(spans.iter().all(has)),
            Err(error) if is_unreadable(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn file(&self, path: &[u8], attr: &Attr, old: Option<Entry>) -> Result<Option<Node>> {
        if let Some(old) = old
            && let Node::File {
                len, data_version, ..
            } = &old.node
            && (*len, *data_version) == (attr.size, attr.data_version)
            && self.has_all(&old.node).await?
        {
            self.count_reused(&old.node);
            return Ok(Some(old.node));
        }
        let _turn = if attr.size > LONG_FILE_LEN {
            Some(self.long_files.acquire().await)
        } else {
            None
        };
        let reader = Arc::new(Reader::new(self.client.clone(), attr.inode, escaped(path))?);
        let mut sequence = SequentialReader::new(reader, 0..attr.size);
        let mut stream = Stream::new(self.writer.clone(), Kind::Data, attr.size);
        let mut at = 0;
        while at < attr.size {
            let piece = sequence.next().await.and_then(|piece| {
                piece.ok_or_else(|| {
                    let text = format!("unexpected end of file after {at} of {} bytes", attr.size);
                    Error::new(Code::Io, text)
                })
            });
            let Some(piece) = self.or_leave_out(path, piece)? else {
                return Ok(None);
            };
            let len = match piece {
                Piece::Data(bytes) => {
                    stream.write(&bytes).await?;
                    bytes.len() as u64
                }
                Piece::Zeros(len) => {
                    stream.zeros(len).await?;
                    len
                }
            };
            at += len;
            self.progress.bytes.fetch_add(len, Ordering::Relaxed);
        }
        Ok(Some(Node::File {
            len: attr.size,
            data_version: attr.data_version,
            contents: stream.finish().await?,
        }))
    }

    /// Stores a directory after all of its entries have been stored.
    ///
    /// # Errors
    /// Store errors.
    pub async fn close(
        &self,
        found: Found,
        xattrs: Xattrs,
        mut entries: Vec<Entry>,
    ) -> Result<Entry> {
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let mut below = Below::default();
        entries.iter().for_each(|entry| below.add(entry));
        let bytes = record::encode_all(ENTRY_VERSION, &entries);
        let mut stream = Stream::new(self.writer.clone(), Kind::Tree, bytes.len() as u64);
        stream.write(&bytes).await?;
        let contents = stream.finish().await?;
        self.progress.directories.fetch_add(1, Ordering::Relaxed);
        let node = Node::Directory { contents, below };
        Ok(Entry::new(found.name, &found.attr, xattrs, node))
    }
}
