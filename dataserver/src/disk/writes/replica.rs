//! Writes the replicas that repair fetches from other disks.
//!
//! A new replica is invisible until it is complete, durable and read back. It then atomically
//! replaces any bad or shorter copy on the disk.

use super::segment;
use super::writer::Purpose;
use crate::disk::directory::data_file::sync_directory;
use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::reads::reading;
use crate::disk::shared::Shared;
use crate::disk::{ChunkWriter, Disk, blocking};
use bytes::{Bytes, BytesMut};
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::limits::{CHUNK_LEN_MAX, SMALL_CHUNK_LEN_MAX};
use quarry_common::{Code, Error, Kind as ErrorKind, Result};
use std::path::Path;
use std::sync::Arc;

/// Writes a replica of a chunk; see [`Disk::create_copy`]. If dropped before the seal, it leaves
/// nothing behind. It occupies at most one blocking thread.
pub struct CopyWriter {
    disk: Disk,
    name: ChunkName,
    kind: Kind,
}

enum Kind {
    /// Streamed to a file.
    File(ChunkWriter),
    /// Buffered in memory, and then written to a segment.
    Small(BytesMut),
}

impl Disk {
    /// Like [`Disk::create_copy`] for the result of a merge, which gets less of the reserve than repair does.
    pub(crate) fn create_merged(
        &self,
        pool: PoolId,
        chunk: ChunkId,
        len: u32,
        inline_len: u64,
    ) -> Result<CopyWriter> {
        self.0.shared.check_merge_space(len.into(), inline_len)?;
        self.create_copy(pool, chunk, len)
    }

    /// Begins to write a copy of a chunk of `len` bytes. The disk may already have the chunk, unless it is open.
    /// Blocks to check the free space and the index, and to empty the trash if needed.
    ///
    /// # Errors
    /// `Busy` while it is being written or deleted; `DiskFull` with less than 2 % free, `DiskFailed`,
    /// `Overloaded`, `Stopping`; `Malformed` for an invalid length.
    pub fn create_copy(&self, pool: PoolId, chunk: ChunkId, len: u32) -> Result<CopyWriter> {
        let name = ChunkName { pool, chunk };
        let shared = &self.0.shared;
        if len == 0 || len > CHUNK_LEN_MAX {
            return Err(Error::malformed(format!(
                "invalid length for a replica: {len} bytes"
            )));
        }
        shared.check_repair_space(u64::from(len))?;
        // A file is always replaced by a file, so that one rename makes the switch atomic.
        let has_file = shared.chunk_path(name).exists();
        let kind = if len as usize <= SMALL_CHUNK_LEN_MAX && !has_file {
            Kind::Small(BytesMut::with_capacity(len as usize))
        } else {
            let claim = self.claim_copy(name)?;
            let shared = Arc::clone(shared);
            Kind::File(ChunkWriter::start(shared, claim, len, Purpose::Copy, None)?)
        };
        Ok(CopyWriter {
            disk: self.clone(),
            name,
            kind,
        })
    }

    fn claim_copy(&self, name: ChunkName) -> Result<crate::disk::ChunkGuard> {
        let shared = &self.0.shared;
        shared.health.check()?;
        if shared.stopping.load(std::sync::atomic::Ordering::Acquire) {
            return Err(segment::stopped());
        }
        let busy = || {
            let text = format!("{name} is being written on disk {}", shared.identity.disk);
            Error::new(Code::Busy, text)
        };
        let claim = shared
            .open_chunks
            .claim_again(name, || shared.index.get(name))?;
        claim.ok_or_else(busy)
    }

    /// Claims a chunk for a copy in a segment. Returns `None` if the disk already has these bytes. Blocks.
    fn claim_small_copy(
        &self,
        name: ChunkName,
        len: u32,
        crc: Crc,
    ) -> Result<Option<crate::disk::ChunkGuard>> {
        let claim = self.claim_copy(name)?;
        if is_superfluous(&self.0.shared, name, len, crc)? {
            return Ok(None);
        }
        if self.0.shared.chunk_path(name).exists() {
            Err(Error::new(
                Code::Busy,
                format!("{name} was stored as a file in the meantime"),
            ))
        } else {
            Ok(Some(claim))
        }
    }
}

impl CopyWriter {
    /// Appends the next bytes; see [`ChunkWriter::append`].
    ///
    /// # Errors
    /// As [`ChunkWriter::append`].
    pub async fn append(&mut self, pieces: Vec<Bytes>, crcs: &[Crc]) -> Result<()> {
        match &mut self.kind {
            Kind::File(writer) => self.disk.unless_hung(writer.append(pieces, crcs)).await,
            Kind::Small(data) => {
                let len: usize = pieces.iter().map(Bytes::len).sum();
                if data.len() + len > SMALL_CHUNK_LEN_MAX {
                    return Err(Error::malformed(format!(
                        "{} is too long for a small chunk",
                        self.name
                    )));
                }
                pieces
                    .iter()
                    .for_each(|piece| data.extend_from_slice(piece));
                Ok(())
            }
        }
    }

    /// Seals the copy at `len` bytes with CRC `crc`. On return it is durable, has been read back, and has replaced
    /// any bad or shorter replica. Any quarantine marker is removed.
    ///
    /// # Errors
    /// `Malformed` if the data does not match `len` and `crc`; disk errors. A mismatch on read-back fails the disk.
    pub async fn seal(self, len: u32, crc: Crc) -> Result<()> {
        let disk = self.disk.clone();
        disk.unless_hung(Box::pin(self.store(len, crc))).await
    }

    async fn store(self, len: u32, crc: Crc) -> Result<()> {
        let CopyWriter { disk, name, kind } = self;
        let data = match kind {
            Kind::File(writer) => return writer.seal(len, crc).await,
            Kind::Small(data) => data.freeze(),
        };
        if (data.len(), Crc::of(&data)) != (len as usize, crc) {
            return Err(Error::malformed(format!(
                "the copy of {name} does not match the expected length and checksum"
            )));
        }
        let looking = disk.clone();
        let claim = blocking(move || looking.claim_small_copy(name, len, crc));
        let Some(claim) = claim.await? else {
            return Ok(());
        };
        // The segment writer reads the record back before it points the index to it.
        disk.store_small(claim, data, crc, true).await?;
        blocking(move || unmark(&disk.0.shared, name)).await
    }
}

/// Whether the disk already has a good replica that starts with these bytes. One may have been written since repair
/// found the chunk missing, and it must be kept because it may be longer. The caller holds the claim, so the result
/// stays valid.
fn is_superfluous(shared: &Shared, name: ChunkName, len: u32, crc: Crc) -> Result<bool> {
    if shared.is_bad(name) {
        return Ok(false);
    }
    let entry = shared.index.get(name)?;
    let Some(entry) = entry.filter(|entry| entry.len() >= len) else {
        return Ok(false);
    };
    match reading::prefix_crc(&shared.path_of(name, &entry), name, &entry, len) {
        Ok(found) => Ok(found == crc),
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok(false),
        Err(error) => Err(error),
    }
}

/// Replaces the disk's replica with the complete, durable and verified file at `path`. The caller holds the claim.
///
/// Invariant: a crash leaves the old or the new file, with its own index entry or none. Recovery trusts an existing
/// entry, and rebuilds a missing one from the file. So the removal of an old file's entry is flushed before the
/// rename, even if an earlier deletion removed it.
///
/// The entry of an old segment record stays until after the rename, because recovery would not find the record
/// without it. If recovery finds both, the file wins because it is longer.
pub fn take_place(shared: &Shared, name: ChunkName, path: &Path, entry: Entry) -> Result<()> {
    if is_superfluous(shared, name, entry.len(), entry.crc())? {
        return shared.trash.put(path);
    }
    let index_failed = |error: Error| shared.index_failed(&error);
    let old = shared.index.get(name)?;
    let mut ready = Ok(());
    if let Some(Entry::File { .. }) = &old {
        shared.index.remove(name).map_err(index_failed)?;
        ready = shared.index.flush().map_err(index_failed);
    } else if old.is_none() && shared.index.may_come_back(name) {
        ready = shared.index.flush().map_err(index_failed);
    }
    let to = shared.chunk_path(name);
    let renamed = ready.and_then(|()| {
        std::fs::rename(path, &to).map_err(|error| shared.health.write_error("rename", path, error))
    });
    if let Err(error) = renamed {
        // The old file is still in place, so restore its entry.
        if let Some(old @ Entry::File { .. }) = old {
            shared.insist_on_entry(name, old)?;
        }
        return Err(error);
    }
    sync_directory(&shared.paths.folder(name.folder()), &shared.health)?;
    shared.insist_on_entry(name, entry)?;
    unmark(shared, name)
}

/// Clears a chunk's missing or quarantined state once its entry points to a good replica. Flushes the index before
/// removing a marker, so that a crash cannot restore the bad copy's entry without it.
pub fn unmark(shared: &Shared, name: ChunkName) -> Result<()> {
    shared.missing.forget(name);
    if shared.quarantine.reason(name).is_none() {
        return Ok(());
    }
    let flushed = shared.index.flush();
    flushed.map_err(|error| shared.index_failed(&error))?;
    shared.quarantine.remove(name, &shared.health)?;
    tracing::info!("{name} was repaired on disk {}", shared.identity.disk);
    Ok(())
}
