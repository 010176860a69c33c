//! Verifies single chunks, and puts bad replicas into quarantine or takes them out.

use super::entry::Entry;
use super::name::ChunkName;
use super::open_chunks::ChunkGuard;
use super::{Disk, is_of_chunk, reading, recovery, replica, twice};
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;

impl Disk {
    /// Marks a chunk as a bad copy: it is not served any more and its id stays refused. Durable when it
    /// returns. Blocks.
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

    /// Whether the bytes of a chunk that the disk has sealed are what they should be, read from the disk. A bad
    /// copy is set aside. `false` then, and if the chunk is not here or was set aside already. Blocks.
    ///
    /// Errors: those of the index, `DiskFailed`.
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

    /// Looks once more at a chunk that seems to be bad, while nobody moves, replaces or deletes it, and marks it if it is:
    /// an error of the disk may pass. Whether it is good.
    fn settle(&self, name: ChunkName) -> Result<bool> {
        let shared = &self.0.shared;
        let look = || shared.index.get(name);
        // Who has it has the last word.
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

    /// Takes the mark from a chunk that was set aside, or was missing, if all of its bytes are what its entry says after
    /// all: an error of the disk may have passed, or somebody has brought the file back. Whether they are. Blocks.
    ///
    /// One that is bad still ends at its longest flush that verifies, if nobody needs more than that: its first `needed` bytes.
    ///
    /// Errors: those of the index, `DiskFailed`.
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
            Err(error) if is_of_chunk(&error) => match self.is_shortened(&claim, &entry, needed) {
                true => replica::unmark(shared, name).map(|()| true),
                false => Ok(false),
            },
            Err(error) => Err(error),
        }
    }

    /// Lets a chunk whose bytes are not what `entry` says end at its longest flush that verifies, if it has one of at least so many
    /// bytes.
    fn is_shortened(&self, claim: &ChunkGuard, entry: &Entry, needed: u32) -> bool {
        let (shared, name) = (&self.0.shared, claim.name());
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

    /// The CRC of the first `len` bytes of a chunk, which are durable here; `None` if they are not, or the copy
    /// was set aside. Reads one block at most. Blocks.
    ///
    /// Errors: `ChecksumMismatch` if that block is bad; those of the index.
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
