//! Splits a byte stream (a file, a directory or a span list) into blobs and stores them.

use super::chunker::Chunker;
use super::failed_task;
use super::writer::{Kind, Writer};
use crate::format::contents::{Contents, INLINE_LEN_MAX, SPAN_VERSION, SPANS_MAX, Span};
use crate::format::ids::BlobId;
use crate::format::record;
use bytes::Bytes;
use quarry_common::error::{Error, Result};
use quarry_common::task;
use std::sync::Arc;
use tokio::task::JoinHandle;

/// Initial buffer capacity: enough for a typical blob, unless the file is shorter.
const BLOB_CAPACITY: u64 = 1280 << 10;

enum Part {
    Ready(Span),
    /// The task continues even if this stream is dropped, because other streams may have deduplicated against the blob.
    Queued(u32, JoinHandle<Result<BlobId>>),
}

/// A byte stream that is being stored.
pub struct Stream {
    writer: Arc<Writer>,
    kind: Kind,
    chunker: Chunker,
    blob: Vec<u8>,
    /// The expected number of remaining bytes.
    expected: u64,
    parts: Vec<Part>,
}

impl Stream {
    /// Starts a stream. `expected` is its length, if that is known.
    pub fn new(writer: Arc<Writer>, kind: Kind, expected: u64) -> Stream {
        Stream {
            chunker: Chunker::new(writer.table.clone()),
            writer,
            kind,
            blob: Vec::new(),
            expected,
            parts: Vec::new(),
        }
    }

    /// Adds bytes.
    ///
    /// # Errors
    /// Store errors.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let mut rest = bytes;
        while !rest.is_empty() {
            let end = self.chunker.cut(rest);
            let (now, after) = rest.split_at(end.unwrap_or(rest.len()));
            if self.blob.is_empty() {
                let capacity = self.expected.min(BLOB_CAPACITY) as usize;
                self.blob.reserve_exact(capacity.max(now.len()));
            }
            self.blob.extend_from_slice(now);
            self.expected = self.expected.saturating_sub(now.len() as u64);
            rest = after;
            if end.is_some() {
                self.end_blob().await?;
            }
        }
        Ok(())
    }

    /// Appends a hole.
    ///
    /// # Errors
    /// Store errors.
    pub async fn zeros(&mut self, len: u64) -> Result<()> {
        if !self.blob.is_empty() {
            self.chunker.reset();
            self.end_blob().await?;
        }
        self.expected = self.expected.saturating_sub(len);
        self.parts.push(Part::Ready(Span::Hole(len)));
        Ok(())
    }

    async fn end_blob(&mut self) -> Result<()> {
        let bytes = Bytes::from(std::mem::take(&mut self.blob));
        let len = bytes.len() as u32;
        let turn = self.writer.turns.clone().acquire_owned().await;
        let turn =
            turn.map_err(|error| Error::bug("the blob semaphore is closed").with_source(error))?;
        let writer = self.writer.clone();
        let kind = self.kind;
        let stored = task::spawn(async move {
            let _turn = turn;
            writer.store(kind, bytes).await
        });
        self.parts.push(Part::Queued(len, stored));
        Ok(())
    }

    /// Finishes the stream and returns its contents.
    ///
    /// # Errors
    /// Store errors.
    pub async fn finish(mut self) -> Result<Contents> {
        if self.parts.is_empty() && self.blob.len() <= INLINE_LEN_MAX {
            return Ok(Contents::Inline(self.blob));
        }
        let mut spans = Vec::with_capacity(self.parts.len() + 1);
        for part in self.parts {
            spans.push(match part {
                Part::Ready(span) => span,
                Part::Queued(len, stored) => {
                    let id = stored.await.map_err(failed_task)??;
                    Span::Blob { id, len }
                }
            });
        }
        if !self.blob.is_empty() {
            // A buffer with much spare capacity would be held until its pack is stored.
            self.blob.shrink_to_fit();
            let len = self.blob.len() as u32;
            let id = self.writer.store(self.kind, self.blob.into()).await?;
            spans.push(Span::Blob { id, len });
        }
        let mut depth = 0;
        while spans.len() > SPANS_MAX {
            let list = record::encode_all(SPAN_VERSION, &spans);
            spans = cut(&self.writer, &list).await?;
            depth += 1;
        }
        Ok(Contents::Spans { depth, spans })
    }
}

/// Stores a list in blobs.
async fn cut(writer: &Writer, mut list: &[u8]) -> Result<Vec<Span>> {
    let mut chunker = Chunker::new(writer.table.clone());
    let mut spans = Vec::new();
    while !list.is_empty() {
        let (blob, after) = list.split_at(chunker.cut(list).unwrap_or(list.len()));
        let len = blob.len() as u32;
        let id = writer.store(Kind::Tree, Bytes::copy_from_slice(blob));
        let id = id.await?;
        spans.push(Span::Blob { id, len });
        list = after;
    }
    Ok(spans)
}
