//! The operations on an open file that only block devices need.

use super::SharedFile;
use quarry_common::error::Result;
use quarry_common::wire::meta::Source;
use std::ops::Range;

impl SharedFile {
    /// Makes the file a block device, which keeps its writes through temporary failures. The caller must hold the
    /// file's exclusive lock for as long as it writes.
    ///
    /// Short, scattered writes then share chunks, however few they are.
    pub(crate) fn use_as_block_device(&self) {
        let mut state = self.state();
        state.is_block_device = true;
        state.keeps_writes = true;
    }

    /// Makes the next failure of write-back discard the buffer. No write may outlive the lock that fences it.
    pub(crate) fn stop_keeping_writes(&self) {
        self.state().keeps_writes = false;
    }

    /// Returns whether every accepted write is durable.
    #[doc(hidden)]
    pub fn is_durable(&self) -> bool {
        let state = self.state();
        state.is_settled() && state.failed.is_none()
    }

    /// Like [`SharedFile::punch`], but also works while earlier writes wait for space. Not cancel-safe.
    pub(crate) async fn trim(&self, range: Range<u64>) -> Result<()> {
        let mut write_back = self.write_back.lock().await;
        if let Err(error) = self.commit_all(&mut write_back).await {
            self.stall_or_lose(&mut write_back, &error);
        }
        self.check_nothing_lost()?;
        let cleared = self.clear(range.clone(), Source::Punch).await;
        cleared.map_err(|error| self.named(error))?;
        if self.is_stalled() {
            self.change(|state| state.dirty.discard_fresh(&range));
        }
        Ok(())
    }

    /// Like [`SharedFile::check`], but also fails once accepted writes were lost.
    pub(crate) fn check_nothing_lost(&self) -> Result<()> {
        self.check()?;
        let failed = self.state().failed.clone();
        failed.map_or(Ok(()), |error| Err(self.named(error)))
    }

    /// Returns the ranges that hold committed or buffered data at the start of `range`, and the offset up to which that
    /// list is complete. The ranges are in no order, and may overlap each other or extend beyond `range`.
    pub(crate) async fn data_ranges(&self, range: Range<u64>) -> Result<(Vec<Range<u64>>, u64)> {
        // Read the buffer first: data that is committed in the meantime is then found in the extents.
        let buffered = self.state().dirty.read(&range);
        let buffered = buffered.into_iter();
        let mut data: Vec<Range<u64>> = buffered
            .map(|(at, bytes)| at..at + bytes.len() as u64)
            .collect();
        let window = self.reader.window(range.start, 1).await?;
        let committed = window.extents().iter();
        let committed =
            committed.map(|extent| extent.offset.0..extent.offset.0.saturating_add(extent.len));
        data.extend(committed.filter(|found| found.start < range.end && found.end > range.start));
        Ok((data, window.end().min(range.end)))
    }
}
