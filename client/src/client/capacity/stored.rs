//! Measures the disk space of a file, with its replicas and fragments.

use crate::client::Client;
use crate::file::extents::Window;
use quarry_common::error::Result;
use quarry_common::map::Redundancy;
use quarry_common::wire::meta::{Attr, ExtentSource, FileKind};

/// The disk space of files. Holes and inline data take none, and data that files share counts for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredSize {
    /// Bytes of file data in replicated chunks.
    pub replicated: u64,
    /// Bytes of file data in erasure-coded chunks.
    pub erasure_coded: u64,
    /// Bytes that both take on all disks together.
    pub stored: u64,
}

impl StoredSize {
    /// Counts `len` bytes of a chunk of `chunk_len`, with their share of its padding.
    fn count(&mut self, redundancy: Redundancy, len: u64, chunk_len: u32) {
        match redundancy.scheme() {
            Some(scheme) => {
                self.erasure_coded += len;
                self.stored += scheme.stored_len(chunk_len) * len / u64::from(chunk_len.max(1));
            }
            None => {
                self.replicated += len;
                self.stored += len * redundancy.members() as u64;
            }
        }
    }
}

impl std::ops::AddAssign for StoredSize {
    fn add_assign(&mut self, other: StoredSize) {
        self.replicated += other.replicated;
        self.erasure_coded += other.erasure_coded;
        self.stored += other.stored;
    }
}

impl Client {
    /// Returns the disk space of the file with these attributes, from its extents. Other kinds of inodes take none.
    ///
    /// # Errors
    /// `AccessDenied` unless the user may read the file; those of any metaserver request.
    pub async fn stored_size(&self, file: &Attr) -> Result<StoredSize> {
        let mut size = StoredSize::default();
        let mut at = 0;
        let mut map = self.map();
        while file.kind == FileKind::File && at < file.size {
            let window = Window::fetch_to(&self.context, file.inode, at, file.size).await?;
            for extent in window.extents() {
                let ExtentSource::Chunk {
                    pool, chunk_len, ..
                } = extent.source
                else {
                    continue;
                };
                if map.pool(pool).is_err() {
                    map = self.update_map().await?;
                }
                let end = extent.offset.0.saturating_add(extent.len).min(window.size);
                let len = end.saturating_sub(extent.offset.0.max(at));
                size.count(map.pool(pool)?.redundancy, len, chunk_len);
            }
            if window.end() <= at {
                break;
            }
            at = window.end();
        }
        Ok(size)
    }
}
