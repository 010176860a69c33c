//! Verifies single chunks, and puts bad replicas into quarantine or takes them out.

use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::reads::reading;
use crate::disk::writes::open_chunks::ChunkGuard;
use crate::disk::writes::replica;
use crate::disk::{Disk, is_of_chunk, recovery, twice};
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;

impl Disk {
    /// Marks a replica as bad, durably. It is no longer served, and its id stays refused. Blocks.
    ///
    /// Errors: `ChunkMissing` if the disk does not have it sealed; `DiskFailed`.
    pub fn quarantine(&self, pool: PoolId, chunk: ChunkId, reason: &str) -> Result<()> {
        let name = ChunkName { pool, chunk };
        let shared = &self.0.shared;
        shared.health.check()?;
        if !shared.index.contains(name)? {
            return Err(Error::new(
                Code::ChunkMissing,
                format!("{name} is not on disk {}", shared.identity.disk),
            ));
        }
        shared.quarantine.put(name, reason, &shared.health)
    }

    /// Reads a sealed chunk from the device, and returns whether it matches its checksums. A bad replica is quarantined.
    /// Also returns `false` for a chunk that is missing or already quarantined. Blocks.
    ///
    /// Errors: index errors, `DiskFailed`.
    pub fn verify(&self, pool: PoolId, chunk: ChunkId) -> Result<bool> {
        let name = ChunkName { pool, chunk };
        let shared = &self.0.shared;
        if shared.open_chunks.get(name).is_some() {
            return Ok(true);
        }
        if shared.is_bad(name) {
            return Ok(false);
        }
        let verified = twice(|| {
            let Some(entry) = shared.index.get(name)? else {
                return Ok(false);
            };
            let verified = reading::verify(&shared.path_of(name, &entry), name, &entry);
            verified.map(|()| true)
        });
        match verified {
            Ok(is_good) => Ok(is_good),
            Err(error) if is_of_chunk(&error) => self.settle(name),
            Err(error) => Err(error),
        }
    }

    /// Verifies a suspect chunk again with exclusive access, because an IO error may be transient. Quarantines it if it is
    /// still bad, and returns whether it is good.
    fn settle(&self, name: ChunkName) -> Result<bool> {
        let shared = &self.0.shared;
        let look = || shared.index.get(name);
        // Another task is moving, replacing or deleting the chunk, and decides its state.
        let Some(claim) = shared.open_chunks.claim_again(name, look)? else {
            return Ok(false);
        };
        let Some(entry) = claim.durable() else {
            return Ok(false);
        };
        match reading::verify(&shared.path_of(name, &entry), name, &entry) {
            Ok(()) => Ok(true),
            Err(error) if is_of_chunk(&error) => {
                shared.quarantine.put(name, &error.text, &shared.health)?;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Releases a quarantined or missing chunk if it verifies after all: the IO error may have been transient, or an
    /// operator may have restored the file. Returns whether it was released. Blocks.
    ///
    /// A bad chunk is truncated to its longest flush that verifies, if that covers its first `needed` bytes.
    ///
    /// Errors: index errors, `DiskFailed`.
    pub fn reconsider(&self, pool: PoolId, chunk: ChunkId, needed: u32) -> Result<bool> {
        let name = ChunkName { pool, chunk };
        let shared = &self.0.shared;
        if !shared.is_bad(name) {
            return Ok(false);
        }
        let look = || shared.index.get(name);
        let Some(claim) = shared.open_chunks.claim_again(name, look)? else {
            return Ok(false);
        };
        let Some(entry) = claim.durable() else {
            return Ok(false);
        };
        match reading::verify(&shared.path_of(name, &entry), name, &entry) {
            Ok(()) => replica::unmark(shared, name).map(|()| true),
            Err(error) if is_of_chunk(&error) => {
                if self.is_shortened(&claim, &entry, needed) {
                    replica::unmark(shared, name).map(|()| true)
                } else {
                    Ok(false)
                }
            }
            Err(error) => Err(error),
        }
    }

    /// For a quarantined chunk file that has more than `len` bytes: the length and CRC of its longest flush or seal that
    /// verifies, if that starts with `len` bytes whose CRC is `crc`. Blocks.
    ///
    /// Errors: those that do not imply a bad replica.
    pub(crate) fn intact_prefix(
        &self,
        name: ChunkName,
        len: u32,
        crc: Crc,
    ) -> Result<Option<(u32, Crc)>> {
        let shared = &self.0.shared;
        if !shared.is_bad(name) {
            return Ok(None);
        }
        let is_longer = |entry: &Entry| matches!(entry, Entry::File { .. }) && entry.len() > len;
        let Some(entry) = shared.index.get(name)?.filter(is_longer) else {
            return Ok(None);
        };
        let path = shared.chunk_path(name);
        let intact = match reading::verify(&path, name, &entry) {
            Ok(()) => Some(entry),
            Err(error) if is_of_chunk(&error) => {
                recovery::part_of(&path, shared.owner(name)).unwrap_or_default()
            }
            Err(error) => return Err(error),
        };
        let intact = intact.filter(|intact| {
            intact.len() >= len && reading::prefix_crc(&path, name, intact, len) == Ok(crc)
        });
        Ok(intact.map(|intact| (intact.len(), intact.crc())))
    }

    /// Truncates a damaged chunk to its longest flush that verifies, if that has at least `needed` bytes.
    fn is_shortened(&self, claim: &ChunkGuard, entry: &Entry, needed: u32) -> bool {
        let shared = &self.0.shared;
        let name = claim.name();
        if matches!(entry, Entry::Small { .. }) {
            return false;
        }
        let part = match recovery::part_of(&shared.chunk_path(name), shared.owner(name)) {
            Ok(Some(part)) if (needed..entry.len()).contains(&part.len()) => part,
            Ok(_) => return false,
            Err(error) => {
                tracing::warn!("cannot verify {name}: {error}");
                return false;
            }
        };
        let (len, old_len) = (part.len(), entry.len());
        claim.set_durable(part.clone());
        match shared.index.replace(name, part) {
            Ok(()) => {
                tracing::warn!(
                    "{name} was truncated to its intact prefix, {len} of {old_len} bytes"
                )
            }
            Err(error) => tracing::warn!("{error}"),
        }
        true
    }

    /// The CRC of the first `len` bytes of a chunk; `None` if they are not durable here, or the replica is quarantined.
    /// Reads at most one block. Blocks.
    ///
    /// Errors: `ChecksumMismatch` if that block is bad; index errors.
    pub fn prefix_crc(&self, pool: PoolId, chunk: ChunkId, len: u32) -> Result<Option<Crc>> {
        let name = ChunkName { pool, chunk };
        let shared = &self.0.shared;
        if shared.is_bad(name) {
            return Ok(None);
        }
        twice(|| {
            let entry = match shared.open_chunks.get(name) {
                Some(durable) => durable,
                None => shared.index.get(name)?.map(Arc::new),
            };
            let Some(entry) = entry.filter(|entry| entry.len() >= len) else {
                return Ok(None);
            };
            reading::prefix_crc(&shared.path_of(name, &entry), name, &entry, len).map(Some)
        })
    }
}
