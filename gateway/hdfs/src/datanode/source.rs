//! Reads a range of a block from the cluster, with read-ahead within the gateway's memory budget.

use super::Connection;
use super::budget::{Budget, FREE_LEN, Permit};
use super::failure::{Failure, Result};
use super::readers::OpenFile;
use crate::blocks::{Access, opened_version};
use crate::gateway::Gateway;
use crate::proto::{BaseHeader, TransferStatus};
use bytes::Bytes;
use quarry_client::{Client, Reader};
use quarry_common::task;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Snapshot, View};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// The unit and the depth of read-ahead, as in the client library.
const UNIT_LEN: usize = 1 << 20;
const UNITS_MAX: usize = 4;

/// Bytes that were read, and the memory that they take.
pub(crate) struct Unit {
    pub data: Bytes,
    _permit: Option<Permit>,
}

impl AsRef<[u8]> for Unit {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Yields a range in units. All but the last are multiples of [`FREE_LEN`], so no checksummed piece spans two.
pub(crate) struct Source {
    reader: Arc<Reader>,
    budget: Budget,
    /// The range of the file that has not been requested yet.
    rest: Range<u64>,
    in_flight: VecDeque<AbortOnDropHandle<Result<Unit>>>,
    /// Grows with each unit that is consumed: clients ask for the rest of a block even if they want a few bytes.
    depth: usize,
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
            in_flight: VecDeque::new(),
            depth: 0,
        }
    }

    /// Returns the next unit, or `None` at the end of the range. It is an error if the file ends earlier.
    pub async fn next(&mut self) -> Result<Option<Unit>> {
        while !self.rest.is_empty() && self.in_flight.len() < self.depth {
            let len = self.next_len(UNIT_LEN);
            match self.budget.for_read_ahead(len) {
                Some(permit) => self.request(len, permit),
                None => break,
            }
        }
        self.depth = UNITS_MAX.min(self.depth + 1);
        match self.in_flight.pop_front() {
            Some(unit) => Ok(Some(unit.await??)),
            None if self.rest.is_empty() => Ok(None),
            None => {
                let (offset, len) = (self.rest.start, self.next_len(FREE_LEN));
                self.rest.start += len as u64;
                Box::pin(load(self.reader.clone(), offset, len, None))
                    .await
                    .map(Some)
            }
        }
    }

    /// Whether all units have been returned.
    pub fn is_finished(&self) -> bool {
        self.rest.is_empty() && self.in_flight.is_empty()
    }

    fn next_len(&self, most: usize) -> usize {
        (self.rest.end - self.rest.start).min(most as u64) as usize
    }

    fn request(&mut self, len: usize, permit: Permit) {
        let task = task::spawn(load(
            self.reader.clone(),
            self.rest.start,
            len,
            Some(permit),
        ));
        self.in_flight.push_back(AbortOnDropHandle::new(task));
        self.rest.start += len as u64;
    }
}

async fn load(
    reader: Arc<Reader>,
    offset: u64,
    len: usize,
    permit: Option<Permit>,
) -> Result<Unit> {
    let data = reader.read_at(offset, len).await?;
    if data.len() < len {
        let text = "the file ends before the requested range: it may have been truncated";
        return Err(Failure::new(TransferStatus::Error, text));
    }
    Ok(Unit {
        data,
        _permit: permit,
    })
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
