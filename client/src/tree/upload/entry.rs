//! Uploads one entry that is not a directory.

use super::attributes::{self, mtime_of};
use crate::client::Client;
use crate::client::files::publish::{PublishOptions, is_upload_retryable};
use crate::context::commit::RETRIES_MAX;
use crate::file::source::BoxedSource;
use crate::tree::hard_links::{HardLinks, LinkAction};
use crate::tree::local::{LocalFile, Mismatch, Opened};
use crate::tree::preserve::Change;
use crate::tree::resume::{REPEATED_LEN_MAX, ResumableUpload, SourceId};
use crate::tree::throttle::Throttled;
use crate::tree::xattrs::{self, is_portable};
use crate::tree::{Copied, Transfer, local_error, path_of};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, NodeKind, Op};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

/// Identifies a local file by device, inode number, length and modification time. The number alone is soon reused where
/// files come and go.
pub type FileKey = (u64, u64, u64, Nanos);

fn key_of(meta: &Metadata) -> FileKey {
    (meta.dev(), meta.ino(), meta.len(), mtime_of(meta))
}

/// An entry as it was when its directory was listed.
pub(super) struct Entry {
    pub path: PathBuf,
    pub meta: Metadata,
    pub parent: InodeId,
    pub name: Vec<u8>,
    /// The destination's path, for messages.
    pub remote: Vec<u8>,
}

/// The state that the entries of one upload share.
pub(super) struct Uploader<'a> {
    pub client: &'a Client,
    pub transfer: &'a Transfer,
    pub links: Option<&'a HardLinks<FileKey, InodeId>>,
}

/// The outcome of an upload.
pub(super) enum Stored {
    New(Attr),
    /// The entry is another name of this inode.
    Linked(InodeId),
    Skipped(String),
}

impl Stored {
    pub(super) fn copied(self, entry: &Entry) -> Copied {
        match self {
            Stored::New(attr) if entry.meta.is_file() => Copied::File(attr.size),
            Stored::New(_) if !entry.meta.is_symlink() => Copied::File(0),
            Stored::New(_) | Stored::Linked(_) => Copied::Link,
            Stored::Skipped(why) => Copied::Skipped(why),
        }
    }
}

/// A new inode, the local file that it was made from, and their differences.
type Made = (Attr, FileKey, Vec<Mismatch>);

impl Uploader<'_> {
    /// Uploads an entry, or links it to an earlier copy of the same file.
    pub(super) async fn upload(&self, entry: &Entry) -> Result<Stored> {
        let Uploader {
            client, transfer, ..
        } = *self;
        let meta = &entry.meta;
        let place = (entry.parent, &entry.name[..]);
        let to = path_of(&entry.remote);
        transfer.claim(place, &entry.remote, (meta.dev(), meta.ino()))?;
        let mut slot = None;
        if let Some(links) = self.links.filter(|_| meta.nlink() > 1) {
            match links.action_for(key_of(meta)).await {
                LinkAction::Copy(guard) => slot = Some(guard),
                LinkAction::Link(inode) if inode.shard() != entry.parent.shard() => {
                    transfer.warn(to, vec![Mismatch::hard_link()]);
                }
                LinkAction::Link(inode) => {
                    Box::pin(transfer.link(client, inode, place)).await?;
                    transfer.copied(&entry.path, to);
                    return Ok(Stored::Linked(inode));
                }
            }
        }
        let made = if meta.is_file() {
            Some(self.file(entry).await?)
        } else {
            Box::pin(self.node(entry)).await?
        };
        let Some((attr, key, mismatches)) = made else {
            let why = "only a superuser can upload a device";
            return Ok(Stored::Skipped(why.to_owned()));
        };
        // Another file may have taken the local name since the listing.
        if let Some(slot) = slot.as_mut().filter(|_| key == key_of(meta)) {
            **slot = Some(attr.inode);
        }
        transfer.copied(&entry.path, to);
        transfer.report_mismatches(to, mismatches)?;
        Ok(Stored::New(attr))
    }

    async fn file(&self, entry: &Entry) -> Result<Made> {
        let Uploader {
            client, transfer, ..
        } = *self;
        let options = &transfer.options;
        let _held = transfer.hold(entry.meta.len()).await?;
        let queue = transfer.queue_for(entry.meta.len());
        let mut retries = 0;
        loop {
            let progress = Some(transfer.progress.clone());
            let Opened {
                mut file,
                meta,
                xattrs,
                left_out,
            } = LocalFile::open_on(queue, &entry.path, true, progress).await?;
            let (wanted, preserved) = attributes::wanted(&meta, xattrs, transfer);
            let (mode, xattrs) = transfer.settler.initial(entry.parent, &wanted, preserved);
            let publish = PublishOptions {
                mode: mode.into(),
                mtime: Some(mtime_of(&meta)),
                replace: options.replace,
                xattrs,
                progress: None,
            };
            let published = if meta.len() > REPEATED_LEN_MAX {
                let source = SourceId::local(&meta);
                Box::pin(self.publish_resumably(entry, &mut file, source, &publish)).await
            } else {
                let source = Throttled::new(&mut file, transfer);
                client
                    .publish_at(entry.parent, &entry.name, source, &publish)
                    .await
            };
            match published {
                Ok(attr) => {
                    let finished = file.finish();
                    let change =
                        Change::created(client, (attr, publish.xattrs), wanted, preserved).await?;
                    let (attr, key, mut mismatches) = self.settle(change, &meta).await?;
                    mismatches.extend(left_out);
                    return finished.map(|()| (attr, key, mismatches));
                }
                Err(error) if is_upload_retryable(&error) && retries < RETRIES_MAX => {
                    tracing::info!(path = %entry.path.display(), %error, "retrying the upload");
                    retries += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn publish_resumably(
        &self,
        entry: &Entry,
        file: &mut LocalFile,
        source: SourceId,
        options: &PublishOptions,
    ) -> Result<Attr> {
        let client = self.client;
        let place = (entry.parent, &entry.name[..]);
        let unnamed = client.begin_upload(entry.parent).await?;
        let mut upload = Box::pin(ResumableUpload::start(client, place, &unnamed, source)).await?;
        let published = async {
            upload.skip(BoxedSource::new(&mut *file)).await?;
            upload
                .write(BoxedSource::new(Throttled::new(file, self.transfer)))
                .await?;
            client.publish_filled(place, unnamed.inode, options).await
        };
        let published = Box::pin(published).await;
        upload.finish(published.as_ref().err()).await;
        if let Err(error) = &published {
            client
                .abandon_upload(entry.parent, unnamed.inode, error)
                .await;
        }
        published
    }

    /// Creates a symbolic link or special file. Returns `None` for a device that the user may not create.
    async fn node(&self, entry: &Entry) -> Result<Option<Made>> {
        let Entry { path, meta, .. } = entry;
        let kind = meta.file_type();
        let unreadable = |error| local_error(path, "read", error);
        let xattrs = xattrs::read_at(path, is_portable).map_err(unreadable)?;
        let (wanted, options) = attributes::wanted(meta, xattrs, self.transfer);
        let (mode, _) = self
            .transfer
            .settler
            .initial(entry.parent, &wanted, options);
        let parent = entry.parent;
        let name = entry.name.clone();
        let op = if kind.is_symlink() {
            let target = std::fs::read_link(path).map_err(unreadable)?;
            Op::Symlink {
                parent,
                name,
                target: target.as_os_str().as_bytes().to_vec(),
                mtime: Some(mtime_of(meta)),
            }
        } else {
            Op::MakeNode {
                parent,
                name,
                mode: mode.into(),
                kind: match kind {
                    _ if kind.is_fifo() => NodeKind::Fifo,
                    _ if kind.is_socket() => NodeKind::Socket,
                    _ if kind.is_char_device() => NodeKind::CharDevice(meta.rdev()),
                    _ => NodeKind::BlockDevice(meta.rdev()),
                },
            }
        };
        let is_device = kind.is_char_device() || kind.is_block_device();
        let place = (parent, &entry.name[..]);
        let attr = match self.transfer.make(self.client, place, op).await {
            Err(error) if is_device && error.code == Code::NotPermitted => return Ok(None),
            made => made?,
        };
        let change = Change::created(self.client, (attr, Vec::new()), wanted, options).await?;
        self.settle(change, meta).await.map(Some)
    }

    async fn settle(&self, change: Change, meta: &Metadata) -> Result<Made> {
        let mut settled = self.transfer.settler.settle(self.client, change).await?;
        settled.mismatches.extend(attributes::clamped_time(meta));
        Ok((settled.attr, key_of(meta), settled.mismatches))
    }
}
