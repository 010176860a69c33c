//! Reads, allocates, seeks in and copies file contents.

use super::open::OpenFile;
use crate::fuse::errno::FsResult;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use bytes::Bytes;
use fuser::Errno;
use quarry_client::MemoryPermit;
use std::sync::Arc;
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
        self.hand_over_open(open).await?;
        let file = self.file_to_read(open);
        if !open.in_snapshot && self.is_direct() {
            // The kernel does not revalidate before a direct read, and cached extents could be
            // stale.
            file.attr_placed().await?;
        }
        let mut permit = self.client.reserve_read_memory(len.into()).await;
        let reading = file.read_at(offset, len as usize);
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

    /// Reads past the page cache, or from a snapshot.
    pub async fn read_directly(
        &self,
        open: &OpenFile,
        offset: u64,
        len: u32,
    ) -> FsResult<BytesRead> {
        let inode = open.file.inode();
        if !open.in_snapshot && self.may_hide_dirty_pages(inode) {
            self.kernel
                .file(inode)
                .invalidate(offset..offset + u64::from(len))
                .await;
        }
        let found = self.read(open, offset, len).await?;
        self.note_read(open).await;
        Ok(found)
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
        self.hand_over_for(requester, open.file.inode()).await?;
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
            self.inodes
                .file(open.file.inode(), |state| state.raise_size_bound(end));
        }
        Ok(())
    }

    /// Seeks with `SEEK_DATA` or `SEEK_HOLE`. The kernel handles all other modes.
    pub async fn lseek(&self, open: Arc<OpenFile>, offset: i64, whence: i32) -> FsResult<i64> {
        let from = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
        self.hand_over_open(&open).await?;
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
        self.hand_over_open(&from).await?;
        self.hand_over_for(requester, to.file.inode()).await?;
        self.clear_set_id_for_write(requester, to.file.inode())
            .await?;
        let source = self.file_to_read(&from);
        let copied = to
            .file
            .clone_range_from(to_offset, &source, from_offset, len)
            .await?;
        let end = to_offset + copied;
        self.inodes
            .file(to.file.inode(), |state| state.raise_size_bound(end));
        self.note_read(&from).await;
        Ok(copied as u32)
    }
}
