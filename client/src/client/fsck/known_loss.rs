//! Tells any user whether a file needs data that the cluster knows to be unreadable.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::file::Reader;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, FileOffset, InodeId, PoolId};
use quarry_common::wire::meta::admin::{AdminOp, AdminReply};
use quarry_common::wire::meta::scrub::{ScrubOp, ScrubReply};
use quarry_common::wire::meta::{Attr, ExtentSource, FileKind};
use std::collections::HashSet;
use std::sync::Arc;

/// The length of each read that tests an extent.
const READ_LEN: u64 = 1 << 20;

/// The chunks that have no good replica, as far as the disks have told the leader.
#[derive(Default)]
pub(crate) struct KnownLoss {
    chunks: HashSet<(PoolId, ChunkId)>,
    /// The disks have lost more chunks than they can name.
    is_incomplete: bool,
}

impl KnownLoss {
    /// Asks the leader. One of an earlier release, or one that cannot be reached, knows of no loss.
    pub(crate) async fn fetch(client: &Client) -> KnownLoss {
        let reply = client
            .admin(AdminOp::Scrub(ScrubOp::UnreadableChunks))
            .await;
        let known = reply.and_then(|reply| match reply {
            AdminReply::Scrub(ScrubReply::UnreadableChunks {
                chunks,
                is_incomplete,
            }) => Ok(KnownLoss {
                chunks: chunks.into_iter().collect(),
                is_incomplete,
            }),
            _ => Err(unexpected("the unreadable chunks")),
        });
        known.unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && !self.is_incomplete
    }

    /// Reads the ranges of a file that may be affected, because their blocks can be intact, or repaired by now.
    ///
    /// # Errors
    /// `Io` if one of them is lost; cluster errors.
    pub(crate) async fn check(&self, client: &Client, file: &Attr, path: &[u8]) -> Result<()> {
        if self.is_empty() || file.kind != FileKind::File {
            return Ok(());
        }
        let reader = Arc::new(Reader::new(client.clone(), file.inode, shown(path).into())?);
        (self.check_prefix(client, &reader, file.inode, file.size)).await
    }

    /// Like [`KnownLoss::check`], for the first `len` bytes of the file of `reader`.
    pub(crate) async fn check_prefix(
        &self,
        client: &Client,
        reader: &Arc<Reader>,
        inode: InodeId,
        len: u64,
    ) -> Result<()> {
        let mut at = 0;
        while at < len && !self.is_empty() {
            let extents = (client.extents(inode, FileOffset(at), len - at)).await?;
            at = (extents.last()).map_or(len, |last| last.offset.0 + last.len);
            for extent in extents {
                let ExtentSource::Chunk { pool, chunk, .. } = extent.source else {
                    continue;
                };
                if !self.is_incomplete && !self.chunks.contains(&(pool, chunk)) {
                    continue;
                }
                let end = extent.offset.0 + extent.len;
                for offset in (extent.offset.0..end).step_by(READ_LEN as usize) {
                    let read = reader.read_at(offset, READ_LEN.min(end - offset) as usize);
                    read.await.map_err(|error| match error.code {
                        Code::ChecksumMismatch => Error::new(Code::Io, error.text),
                        _ => error,
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Like [`KnownLoss::check`], but returns whether data is lost.
    pub(crate) async fn affects(&self, client: &Client, file: &Attr, path: &[u8]) -> Result<bool> {
        match self.check(client, file, path).await {
            Err(error) if error.code == Code::Io => Ok(true),
            checked => checked.map(|()| false),
        }
    }
}
