//! Copies and moves of files between shards or clusters, whose files can share neither chunks nor inodes.

use super::making::Planned;
use super::{Context, Entry, copy_entry};
use crate::client::Client;
use crate::client::namespace::{not_found, shown};
use crate::file::source::BoxedSource;
use crate::file::{Reader, SequentialReader};
use crate::tree::resume::{REPEATED_LEN_MAX, ResumableUpload, SourceId};
use crate::tree::{Throttled, Transfer};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::FileOffset;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, Expectation, FileKind, Op, View};
use std::sync::Arc;

impl Context {
    /// Whether the copy goes to another shard or cluster than its source is in.
    pub(super) fn moves_data(&self, entry: &Entry) -> bool {
        entry.attr.inode.shard() != entry.parent.shard()
            || !self.source.has_cluster_of(&self.client)
    }

    /// Reads a file and writes it to the empty file `copy`. A large file is resumable, and the caller finishes its `upload`.
    ///
    /// # Errors
    /// `Changed` if the file was modified meanwhile, other than by an append.
    pub(super) async fn copy_data<'a>(
        &'a self,
        file: &Planned,
        copy: &Attr,
        upload: &mut Option<ResumableUpload<'a>>,
    ) -> Result<()> {
        let (inode, len) = (file.entry.attr.inode, file.entry.attr.size);
        let unchanged_since = file.entry.attr.data_version;
        let held = self.transfer.hold(len).await?;
        let reader = Reader::new(self.source.clone(), inode, format!("inode {inode}"))?;
        let pieces_from = |offset| {
            let pieces = SequentialReader::new(Arc::new(reader), offset..len);
            BoxedSource::new(Throttled::new(pieces, &self.transfer))
        };
        let copied = if len > REPEATED_LEN_MAX {
            let place = (file.entry.parent, &file.entry.name[..]);
            let source = SourceId::remote(&self.source, inode, unchanged_since);
            let started = ResumableUpload::start(&self.client, place, copy, source);
            let upload = upload.insert(Box::pin(started).await?);
            upload.write(pieces_from(upload.offset())).await?
        } else {
            self.client
                .write_pieces(copy.inode, 0, pieces_from(0))
                .await?
        };
        drop(held);
        if self.source.view() != View::Live {
            return Ok(());
        }
        let now = self.source.stat_inodes(&[inode]).await?.swap_remove(0)?;
        if now.data_version == unchanged_since {
            return Ok(());
        }
        let changed = || Error::new(Code::Changed, "the file was modified during the copy");
        if copied < len || now.size <= len {
            return Err(changed());
        }
        let untouched = Expectation::Range {
            inode,
            offset: FileOffset(0),
            len,
            unchanged_since,
        };
        let check = Op::List {
            expectations: vec![untouched],
            ops: Vec::new(),
        };
        match self.source.mutate(check).await {
            Err(error) if error.code == Code::TooBig => Err(changed()),
            checked => checked.map(drop),
        }
    }
}

/// Moves anything but a directory by copying it with its attributes and then removing the source, as mv(1) does between
/// file systems. Use this when [`Client::rename`] fails with `CrossDevice`: a file with several names cannot have one of
/// them in another shard.
///
/// The copy appears atomically. An interruption after that leaves both names.
///
/// # Errors
/// Those of [`copy_file`](crate::copy_file); `Changed` if the source was modified or replaced meanwhile, in which case
/// it is kept.
pub async fn move_by_copy(
    client: &Client,
    from: &[u8],
    to: &[u8],
    transfer: &Arc<Transfer>,
) -> Result<()> {
    move_by_copy_boxed(client, from, to, transfer).await
}

#[inline(never)]
fn move_by_copy_boxed<'a>(
    client: &'a Client,
    from: &'a [u8],
    to: &'a [u8],
    transfer: &'a Arc<Transfer>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let here = client.resolve_parent(from).await?;
        let attr = here.attr.ok_or_else(|| not_found(from))?;
        if attr.kind == FileKind::Directory {
            let text = format!("{}: a directory cannot be moved by a copy", shown(from));
            return Err(Error::new(Code::IsDirectory, text));
        }
        let there = client.resolve_parent(to).await?;
        copy_entry(
            (client, client),
            from,
            &attr,
            to,
            there.parent.inode,
            &there.name,
            transfer,
        )
        .await?;
        let parent = here.parent.inode;
        let name = here.name;
        let inode = attr.inode;
        let expectations = vec![
            Expectation::Dentry {
                parent,
                name: name.clone(),
                inode: Some(inode),
            },
            Expectation::Data {
                inode,
                data_version: attr.data_version,
            },
        ];
        let ops = vec![Op::Unlink { parent, name }];
        let removed = client.mutate(Op::List { expectations, ops }).await;
        removed.map(drop).map_err(|error| {
            let (from, to) = (shown(from), shown(to));
            error.context(format!("{from} was copied to {to}, but cannot be removed"))
        })
    })
}
