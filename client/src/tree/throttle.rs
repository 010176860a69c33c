//! Limits the bandwidth of a transfer.

use super::Transfer;
use crate::file::source::{Piece, Source};
use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::limits::BLOCK_LEN;
use quarry_common::sync::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How much unused time a transfer may make up for. This absorbs the inaccuracy of timers.
const BURST: Duration = Duration::from_millis(50);

pub(super) struct RateLimit {
    bytes_per_second: u64,
    /// When the bytes that have been admitted so far are paid for.
    next: Mutex<Instant>,
}

impl Transfer {
    /// Limits the data that all uploads and downloads of this transfer move together. Holes do not count, and 0 means
    /// no limit.
    pub fn with_rate_limit(mut self, bytes_per_second: u64) -> Transfer {
        self.rate_limit = (bytes_per_second > 0).then(|| RateLimit {
            bytes_per_second,
            next: Mutex::new(Instant::now()),
        });
        self
    }

    /// The limit in bytes per second.
    pub(crate) fn rate_limit(&self) -> Option<u64> {
        Some(self.rate_limit.as_ref()?.bytes_per_second)
    }

    /// Waits until `len` more bytes are within the limit.
    pub(crate) async fn throttle(&self, len: u64) {
        let Some(limit) = &self.rate_limit else {
            return;
        };
        let until = {
            let mut next = lock(&limit.next);
            let now = Instant::now();
            let cost = Duration::from_secs_f64(len as f64 / limit.bytes_per_second as f64);
            *next = (*next).max(now.checked_sub(BURST).unwrap_or(now)) + cost;
            *next
        };
        tokio::time::sleep_until(until).await;
    }
}

/// A source that keeps to a transfer's limit. It passes data on in blocks, so that a chunk's stream never idles long.
pub(crate) struct Throttled<'a, S> {
    source: S,
    transfer: &'a Transfer,
    rest: Bytes,
}

impl<'a, S> Throttled<'a, S> {
    pub(crate) fn new(source: S, transfer: &'a Transfer) -> Self {
        Throttled {
            source,
            transfer,
            rest: Bytes::new(),
        }
    }
}

impl<S: Source> Source for Throttled<'_, S> {
    async fn next(&mut self) -> Result<Option<Piece>> {
        if self.rest.is_empty() {
            match self.source.next().await? {
                Some(Piece::Data(bytes)) if self.transfer.rate_limit().is_some() => {
                    self.rest = bytes;
                }
                other => return Ok(other),
            }
        }
        let block = self.rest.split_to(self.rest.len().min(BLOCK_LEN));
        self.transfer.throttle(block.len() as u64).await;
        Ok(Some(Piece::Data(block)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::source::ReaderSource;
    use crate::tree::TreeOptions;
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn data_is_limited_and_holes_are_free() {
        let transfer = Transfer::new(TreeOptions::default(), Arc::default());
        let transfer = transfer.with_rate_limit(BLOCK_LEN as u64);
        let contents = [vec![1; 10 * BLOCK_LEN], vec![0; 100 * BLOCK_LEN]].concat();
        let mut source = Throttled::new(ReaderSource::new(&contents[..]), &transfer);
        let begun = Instant::now();
        while source.next().await.unwrap().is_some() {}
        assert_eq!(begun.elapsed().as_secs(), 10);
    }
}
