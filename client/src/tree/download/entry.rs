//! Downloads one entry that is not a directory.

use crate::client::Client;
use crate::client::namespace::dir::Content;
use crate::client::namespace::shown;
use crate::file::progress::Progress;
use crate::file::source::{Piece, Source};
use crate::file::{Reader, SequentialReader};
use crate::tree::hard_links::{HardLinks, LinkAction};
use crate::tree::local::create::check_replaceable;
use crate::tree::local::names::lstat_if_exists;
use crate::tree::local::{self, Mismatch, Names, NewFile, Saved, Stream};
use crate::tree::resume::{REPEATED_LEN_MAX, SourceId, local_part};
use crate::tree::transfer::{self, source_of};
use crate::tree::{Copied, Transfer, path_of, xattrs};
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Semaphore;

/// A file longer than this counts against the limit of concurrent long downloads.
const LONG_FILE_LEN: u64 = 8 << 20;

/// The number of attempts for a file that changes during the download. The last one is kept, because a log may never
/// stop growing.
const ATTEMPTS_MAX: u32 = 3;

/// An entry as it was when its directory was listed.
#[derive(Default)]
pub(super) struct Entry {
    pub remote: Vec<u8>,
    /// The directory that listed it. `None` if it was found by its path.
    pub parent: Option<InodeId>,
    pub attr: Attr,
    pub local: PathBuf,
    /// The directory in which the last component of `local` has been claimed, if other sources can compete for it.
    pub names: Option<Arc<Names>>,
    /// The contents that belong to `attr`, if the listing included them.
    pub content: Option<Content>,
    /// Whether this download has created the local directory, so that `local` is unlikely to exist.
    pub is_in_new_directory: bool,
}

/// The state that the entries of one download share.
pub(super) struct Downloader<'a> {
    pub client: &'a Client,
    pub transfer: &'a Transfer,
    pub links: Option<&'a HardLinks<transfer::Source, PathBuf>>,
    pub long_files: Option<&'a Semaphore>,
}

impl Downloader<'_> {
    /// Downloads an entry, or links it to an earlier copy of the same file.
    pub(super) async fn download(&self, entry: &Entry) -> Result<Copied> {
        let mut first = None;
        let mut slot = None;
        if let Some(links) = self.links.filter(|_| entry.attr.links > 1) {
            let key = source_of(self.client.view(), entry.attr.inode);
            match links.action_for(key).await {
                LinkAction::Link(path) => first = Some(path),
                LinkAction::Copy(guard) => slot = Some(guard),
            }
        }
        let mut attr = entry.attr.clone();
        let mut attempt = 1;
        let mut unlinked = None;
        let (copied, mut mismatches) = loop {
            // If the name exists after all, the attempt fails without replacing it.
            let is_unused = entry.is_in_new_directory && attempt == 1;
            let replace = !is_unused && self.may_replace(entry, attr.kind)?;
            let made = match &first {
                Some(first) => {
                    local::link(first, &entry.local, replace).map(|()| (Copied::Link, Vec::new()))
                }
                None => self.create(entry, &attr, replace, attempt).await,
            };
            match made {
                Ok(made) => break made,
                Err(error) if first.is_some() && local::is_link_unsupported(&error) => {
                    (first, unlinked) = (None, Some(Mismatch::hard_link()));
                    continue;
                }
                Err(error) if attempt >= ATTEMPTS_MAX => return Err(error),
                // The file was modified or replaced after it was listed.
                Err(error) if error.code == Code::Stale => {
                    attr = Box::pin(self.stat_again(entry)).await?
                }
                // The local name appeared meanwhile. The next round finds out whether it may be replaced.
                Err(error) if error.code == Code::Exists => {}
                Err(error) => return Err(error),
            }
            attempt += 1;
        };
        if !matches!(copied, Copied::Skipped(_)) {
            if let Some(slot) = slot.as_mut().filter(|_| attr.inode == entry.attr.inode) {
                **slot = Some(entry.local.clone());
            }
            self.transfer.copied(path_of(&entry.remote), &entry.local);
        }
        if !entry.is_in_new_directory {
            // An interrupted download may have seen a larger file, or another of its hard links first.
            local_part::remove(&entry.local);
        }
        mismatches.extend(unlinked);
        self.transfer.report_mismatches(&entry.local, mismatches)?;
        Ok(copied)
    }

    /// Checks the existing local entry, and returns whether the new entry may replace something.
    fn may_replace(&self, entry: &Entry, kind: FileKind) -> Result<bool> {
        let replace = self.transfer.options.replace;
        let there = match &entry.names {
            Some(names) => names.existing(entry.local.file_name().unwrap_or_default())?,
            None => lstat_if_exists(&entry.local)?,
        };
        match there {
            Some(there) => check_replaceable(&entry.local, &there, kind, replace).map(|()| true),
            None => Ok(replace && entry.names.is_none()),
        }
    }

    async fn stat_again(&self, entry: &Entry) -> Result<Attr> {
        let Some(parent) = entry.parent else {
            return super::stat_file(self.client, &entry.remote).await;
        };
        let name = byte_path::last_name(&entry.remote);
        self.client.lookup(parent, name).await
    }

    async fn create(
        &self,
        entry: &Entry,
        attr: &Attr,
        replace: bool,
        attempt: u32,
    ) -> Result<(Copied, Vec<Mismatch>)> {
        let name = shown(&entry.remote).into_owned();
        let path = &entry.local;
        let content = entry.content.clone().filter(|_| attempt == 1);
        let copied = match attr.kind {
            FileKind::File => {
                let _permit = match self.long_files.filter(|_| attr.size > LONG_FILE_LEN) {
                    Some(long_files) => Some(long_files.acquire().await),
                    None => None,
                };
                let extents = match content {
                    Some(Content::Extents(window)) => Some(window),
                    _ => None,
                };
                let reader = Reader::new(self.client.clone(), attr.inode, name.clone())?;
                let reader = Arc::new(reader.with_extents(extents));
                let is_last = attempt >= ATTEMPTS_MAX;
                return self
                    .fetch((attr, reader), name, path, replace, is_last)
                    .await;
            }
            FileKind::Symlink => {
                let target = match content {
                    Some(Content::Target(target)) => Ok(target),
                    _ => self.client.read_link_inode(attr.inode).await,
                };
                let target = target.map_err(|error| error.context(name))?;
                local::create_symlink(&target, path, replace)?;
                Copied::Link
            }
            FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {
                local::create_node(path, attr, replace)?
            }
            FileKind::Directory => {
                let text =
                    format!("{name}: became a directory during the download: get the tree again");
                return Err(Error::new(Code::IsDirectory, text));
            }
        };
        if matches!(copied, Copied::Skipped(_)) {
            return Ok((copied, Vec::new()));
        }
        let saved = self.saved(attr).await?;
        Ok((copied, local::apply(path, &saved)?))
    }

    /// Fetches the metadata that belongs to `attr`.
    pub(super) async fn saved(&self, attr: &Attr) -> Result<Saved> {
        let xattrs = if attr.has_xattrs {
            Box::pin(self.client.xattrs_inode(attr, xattrs::is_portable)).await?
        } else {
            Vec::new()
        };
        Ok(Saved {
            xattrs,
            ..self.saved_without_xattrs(attr)
        })
    }

    pub(super) fn saved_without_xattrs(&self, attr: &Attr) -> Saved {
        let owners = self.transfer.options.owners;
        Saved {
            attr: attr.clone(),
            xattrs: Vec::new(),
            owners,
            acls: owners,
        }
    }

    /// Downloads a regular file.
    ///
    /// # Errors
    /// `Stale`, and nothing is written, if the file no longer matches `attr`. In the last attempt the error is `Busy`
    /// instead, and the data that was read is kept.
    async fn fetch(
        &self,
        (attr, reader): (&Attr, Arc<Reader>),
        name: String,
        path: &Path,
        replace: bool,
        is_last: bool,
    ) -> Result<(Copied, Vec<Mismatch>)> {
        let progress = &self.transfer.progress;
        self.client.note_read_of(attr);
        // This asks the leader unless the extents were listed a moment ago, also for an empty file.
        let (size, version) = reader.size_and_version().await?;
        // The times must belong to the contents.
        let is_good = || is_last || (version == attr.data_version && reader.is_all_of(version));
        let mut read = 0;
        let written = async {
            let mut file = if size > REPEATED_LEN_MAX {
                let source = SourceId::remote(self.client, attr.inode, version);
                Box::pin(NewFile::resume(path, source)).await?
            } else {
                NewFile::new(path).on(self.transfer.queue_for(size))
            };
            read = file.offset();
            Progress::add(&progress.bytes, read);
            let mut sequence = SequentialReader::new(reader.clone(), read..size);
            while is_good()
                && let Some(piece) = sequence.next().await?
            {
                let len = match &piece {
                    Piece::Data(bytes) => {
                        self.transfer.throttle(bytes.len() as u64).await;
                        bytes.len() as u64
                    }
                    Piece::Zeros(len) => *len,
                };
                file = file.write(piece).await?;
                read += len;
                Progress::add(&progress.bytes, len);
            }
            if !is_good() {
                let text = format!("{name}: was modified during the download");
                return Err(Error::new(Code::Stale, text));
            }
            file.commit(self.saved(attr).await?, replace).await
        };
        let written = written.await;
        if let Err(error) = &written {
            if error.code == Code::Stale || local::is_out_of_space(error) {
                local_part::remove(path);
            }
            progress.bytes.fetch_sub(read, Ordering::Relaxed);
        }
        let written = written?;
        if reader.is_all_of(version) {
            Ok((Copied::File(written.len), written.mismatches))
        } else {
            Err(changed(&name))
        }
    }

    /// Writes a regular file to a device, pipe or descriptor, and returns its length.
    pub(super) async fn stream(&self, entry: &Entry, stream: Stream) -> Result<u64> {
        let name = shown(&entry.remote).into_owned();
        self.client.note_read_of(&entry.attr);
        let reader = Reader::new(self.client.clone(), entry.attr.inode, name.clone())?;
        let reader = Arc::new(reader);
        let (size, version) = reader.size_and_version().await?;
        let contents = SequentialReader::new(reader.clone(), 0..size);
        let progress = &self.transfer.progress;
        let written = stream.write(&entry.local, contents, progress).await?;
        // There is no second attempt, because the bytes cannot be taken back.
        if !reader.is_all_of(version) {
            return Err(changed(&name));
        }
        self.transfer.copied(path_of(&entry.remote), &entry.local);
        Ok(written)
    }
}

impl Source for SequentialReader {
    async fn next(&mut self) -> Result<Option<Piece>> {
        SequentialReader::next(self).await
    }
}

/// The data that was read may mix several versions of the file.
fn changed(name: &str) -> Error {
    let text = format!(
        "{name}: changed while it was read; the data read was kept: get it again when it is not being written, or from a snapshot"
    );
    Error::new(Code::Busy, text)
}
