//! Reads, writes, allocates, seeks in and copies file contents.

use super::open::OpenFile;
use crate::coherence::inodes::PageState;
use crate::coherence::page_invalidator::locked_part;
use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use bytes::Bytes;
use fuser::{Errno, WriteFlags};
use quarry_client::MemoryPermit;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// Limit on the bytes copied per call, because the reply holds a 32-bit count.
const COPY_MAX: u64 = 1 << 30;

/// `fallocate` checks the free space for requests of at least this size.
const SPACE_CHECK_LEN_MIN: u64 = 64 << 20;

/// A read that takes longer releases its memory reservation until the data arrives.
const MEMORY_HOLD_MAX: Duration = Duration::from_secs(5);

/// The data of a read, and its memory reservation, which is held until the reply.
pub type BytesRead = (Vec<Bytes>, MemoryPermit);

impl MountState {
    pub async fn read(&self, open: &OpenFile, offset: u64, len: u32) -> FsResult<BytesRead> {
        self.hand_over_open(open, false).await?;
        if !open.in_snapshot && self.is_direct.load(Ordering::Relaxed) {
            // The kernel does not revalidate before a direct read, and cached extents could be
            // stale.
            open.file.attr_placed().await?;
        }
        let mut permit = self.client.reserve_read_memory(len.into()).await;
        let reading = open.file.read_at(offset, len as usize);
        tokio::pin!(reading);
        let pieces = match timeout(MEMORY_HOLD_MAX, &mut reading).await {
            Ok(pieces) => pieces?,
            // The data may be unavailable for days, which must not block other reads.
            Err(_) => {
                drop(permit);
                let pieces = reading.await?;
                permit = self.client.reserve_read_memory(len.into()).await;
                pieces
            }
        };
        Ok((pieces, permit))
    }

    pub async fn write(
        &self,
        mut requester: Requester,
        open: Arc<OpenFile>,
        offset: u64,
        bytes: Bytes,
        (flags, open_flags): (WriteFlags, i32),
        is_direct: bool,
    ) -> FsResult<u32> {
        let len = bytes.len() as u32;
        // Use the current flags, which fcntl(2) can change.
        let appends = open_flags & libc::O_APPEND != 0;
        // Pages of a mapping keep their offset, whichever handle the kernel writes them through.
        let is_page = flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let (inode, end) = (open.file.inode(), offset + u64::from(len));
        let is_buffered = !is_page && !is_direct;
        let admitted = is_buffered.then(|| self.probes.zeroings.write(inode, offset..end));
        if is_buffered && self.probes.zeroings.threatens(inode, offset..end) {
            // This write holds the file's lock, so it is the last that a finished zeroing can have damaged.
            self.probes.zeroings.delay_unlock(inode).await;
            self.probes.zeroings.handle_locked(inode);
            return Err(Errno::EINTR.into());
        }
        let last = Some(locked_part(offset..end)).filter(|last| is_buffered && !last.is_empty());
        let _last_page = last.map(|last| self.page_invalidator.begin(inode, last, true));
        if let Some(cache) = &self.writeback {
            open.file.check()?;
            // The cache takes only data at the end of a file that has no set-id bits and was never
            // read, so no cached page goes stale.
            let at = (!appends || is_page).then_some(offset);
            if cache.write(inode, at, &bytes).await? {
                self.inodes.raise_size_bound(inode, end);
                return Ok(len);
            }
        }
        // Clear set-id bits first, so that a caller killed in between has changed no data. Through
        // an overlay, the kernel decides by the credentials of the overlay's mounter.
        requester.loses_set_id = flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        if requester.loses_set_id || !is_page && self.permissions.only_kernel_checks() {
            self.clear_set_id_for_write(requester, open.file.inode())
                .await?;
        }
        if appends && !is_page {
            if self.inodes.pages(inode) != PageState::None {
                self.inodes.set_page_state(inode, PageState::Mixed);
            }
            open.file.check_appended(&open.reported_losses)?;
            open.file.append_deferred(bytes).await?;
            open.has_appended.store(true, Ordering::Relaxed);
            // The kernel did not update its pages, because it does not know the append's
            // offset.
            Box::pin(self.after_append(&open.file, end)).await;
        } else {
            open.file.write_at(offset, bytes).await?;
            drop(admitted);
            self.inodes.raise_size_bound(inode, end);
            if is_direct {
                self.after_direct_write(inode, offset..end).await;
            } else if is_buffered {
                self.after_buffered_write(inode, offset..end).await;
            }
        }
        if (self.writeback.as_ref()).is_some_and(|cache| cache.is_near_quota(inode, end)) {
            Box::pin(self.sync(open.clone())).await?;
        }
        Ok(len)
    }

    pub async fn fallocate(
        &self,
        requester: Requester,
        open: Arc<OpenFile>,
        offset: u64,
        len: u64,
        mode: i32,
    ) -> FsResult<()> {
        let end = offset.checked_add(len).ok_or(Errno::EFBIG)?;
        self.hand_over_open(&open, true).await?;
        self.clear_set_id_for_write(requester, open.file.inode())
            .await?;
        let keeps_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        // A caller that allocates this much wants to know whether the space exists.
        let checks_space = len >= SPACE_CHECK_LEN_MIN && mode & !libc::FALLOC_FL_KEEP_SIZE == 0;
        if checks_space {
            let space = self.space.get(&self.client).await?;
            // A total of zero means that no disk has reported yet.
            let exceeds = |len| space.total > 0 && len > space.free;
            if exceeds(len) && exceeds(end.saturating_sub(open.file.attr().await?.size)) {
                return Err(Errno::ENOSPC.into());
            }
        }
        match mode & !libc::FALLOC_FL_KEEP_SIZE {
            // Space cannot be reserved for one file, but the file's times still change.
            0 if keeps_size => {
                open.file.extend(0).await?;
            }
            0 => {
                open.file.extend(end).await?;
            }
            libc::FALLOC_FL_PUNCH_HOLE if keeps_size => open.file.punch(offset..end, true).await?,
            libc::FALLOC_FL_ZERO_RANGE => open.file.punch(offset..end, keeps_size).await?,
            _ => return Err(Errno::EOPNOTSUPP.into()),
        }
        if !keeps_size {
            self.inodes.raise_size_bound(open.file.inode(), end);
        }
        Ok(())
    }

    /// Seeks with `SEEK_DATA` or `SEEK_HOLE`. The kernel handles all other modes.
    pub async fn lseek(&self, open: Arc<OpenFile>, offset: i64, whence: i32) -> FsResult<i64> {
        let from = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
        self.hand_over_open(&open, false).await?;
        let found = match whence {
            libc::SEEK_DATA => self.next_data(&open, from).await?,
            libc::SEEK_HOLE => self.next_hole(&open, from).await?,
            _ => return Err(Errno::EINVAL.into()),
        };
        let found = found.ok_or(Errno::ENXIO)?;
        Ok(i64::try_from(found).map_err(|_| Errno::EOVERFLOW)?)
    }

    pub async fn copy(
        &self,
        requester: Requester,
        (from, from_offset): (Arc<OpenFile>, u64),
        (to, to_offset): (Arc<OpenFile>, u64),
        len: u64,
    ) -> FsResult<u32> {
        let len = len.min(COPY_MAX);
        self.hand_over_open(&from, false).await?;
        self.hand_over_open(&to, true).await?;
        self.clear_set_id_for_write(requester, to.file.inode())
            .await?;
        let copied = to
            .file
            .clone_range_from(to_offset, &from.file, from_offset, len)
            .await?;
        let end = to_offset + copied;
        self.inodes.raise_size_bound(to.file.inode(), end);
        self.note_read(&from).await;
        Ok(copied as u32)
    }
}
