//! Reads a range of a block from the cluster, with read-ahead within the gateway's memory budget.

use super::Connection;
use super::budget::{Budget, FREE_LEN, Permit};
use super::failure::{Failure, Result};
use super::readers::OpenFile;
use crate::blocks::{Access, opened_version};
use crate::gateway::Gateway;
use crate::proto::{BaseHeader, TransferStatus};
use bytes::Bytes;
use quarry_client::{Client, Reader, SequentialReader};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Snapshot, View};
use std::ops::Range;
use std::sync::Arc;

/// The maximum length of a [`BudgetedBuffer`].
const READ_LEN_MAX: usize = 1 << 20;

/// The least read window of the client library, which takes a larger one from its own budget.
const WINDOW_LEN: usize = quarry_common::net::BUFFER_LEN;

/// Bytes that were read, and the memory that they take.
pub(crate) struct BudgetedBuffer {
    pub data: Bytes,
    _permit: Option<Arc<Permit>>,
}

impl AsRef<[u8]> for BudgetedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Yields a range in buffers. All but the last are multiples of [`FREE_LEN`], so no checksummed piece spans two.
pub(crate) struct Source {
    reader: Arc<Reader>,
    budget: Budget,
    /// The range of the file that has not been returned yet, and the bytes that have.
    rest: Range<u64>,
    returned: u64,
    read_ahead: Option<(SequentialReader, Arc<Permit>)>,
}

impl Source {
    /// Opens a range of the block that `header` names, if its token allows that.
    pub(super) async fn open(
        connection: &Connection,
        header: &BaseHeader,
        range: Range<u64>,
    ) -> Result<Source> {
        let (token, client) = connection.authorize(header).await?;
        let Access::Read { view, block_size } = token.access else {
            return Err(Failure::bad_token("does not allow reading"));
        };
        if range.end > block_size {
            let text = format!("the range ends after the block, which has {block_size} bytes");
            return Err(Failure::invalid(text));
        }
        let (inode, start) = (token.block.inode, token.block.start);
        let open = || Reader::new(in_view(client, view), inode, format!("inode {inode}"));
        let reader = match header.token.as_ref().and_then(opened_version) {
            Some(version) => {
                let snapshot = match view {
                    View::Live => None,
                    View::Snapshot { dir, at } => Some((dir, at)),
                };
                let file = OpenFile {
                    uid: token.uid,
                    inode,
                    snapshot,
                    version,
                };
                connection.gateway.datanode.readers.get(file, open)?
            }
            None => Arc::new(open()?),
        };
        Ok(Source::new(
            &connection.gateway,
            reader,
            start + range.start..start + range.end,
        ))
    }

    /// Reads a range of a file.
    pub fn new(gateway: &Gateway, reader: Arc<Reader>, range: Range<u64>) -> Source {
        Source {
            reader,
            budget: gateway.datanode.budget.clone(),
            rest: range,
            returned: 0,
            read_ahead: None,
        }
    }

    /// Returns the next buffer, or `None` at the end of the range. It is an error if the file ends earlier.
    pub async fn next(&mut self) -> Result<Option<BudgetedBuffer>> {
        if self.is_finished() {
            return Ok(None);
        }
        let offset = self.rest.start;
        if self.returned > 0
            && self.read_ahead.is_none()
            && let Some(permit) = self.budget.for_read_ahead(self.next_len(WINDOW_LEN))
        {
            self.read_ahead = Some((
                SequentialReader::new(self.reader.clone(), offset..offset),
                Arc::new(permit),
            ));
        }
        let len = self.next_len(if self.read_ahead.is_some() { READ_LEN_MAX } else { FREE_LEN });
        let (data, _permit) = match &mut self.read_ahead {
            Some((pieces, permit)) => {
                // Clients ask for the rest of a block even if they want a few bytes.
                let earned = self.returned.next_multiple_of(READ_LEN_MAX as u64);
                pieces.extend_to(self.rest.end.min(offset + earned));
                (
                    Box::pin(pieces.next_bytes(len)).await?,
                    Some(permit.clone()),
                )
            }
            None => (Box::pin(self.reader.read_at(offset, len)).await?, None),
        };
        if data.len() < len {
            let text = "the file ends before the requested range: it may have been truncated";
            return Err(Failure::new(TransferStatus::Error, text));
        }
        self.rest.start += len as u64;
        self.returned += len as u64;
        Ok(Some(BudgetedBuffer { data, _permit }))
    }

    /// Whether all buffers have been returned.
    pub fn is_finished(&self) -> bool {
        self.rest.is_empty()
    }

    fn next_len(&self, most: usize) -> usize {
        (self.rest.end - self.rest.start).min(most as u64) as usize
    }
}

fn in_view(client: Client, view: View) -> Client {
    let View::Snapshot { dir, at } = view else {
        return client;
    };
    // Reads by inode need only the directory and the version.
    let snapshot = Snapshot {
        dir,
        at,
        name: Vec::new(),
        bytes: 0,
        files: 0,
        directories: 0,
        holds: Vec::new(),
        locked_until: Nanos(0),
        schedule: None,
    };
    client.in_snapshot(&snapshot, b"/")
}
