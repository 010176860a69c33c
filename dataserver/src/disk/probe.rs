//! Writes a small chunk file, reads it back from the device, and deletes it.

use super::Disk;
use super::directory::health::Health;
use super::format::layout::SECTOR_LEN;
use super::format::name::ChunkName;
use super::reads::reading;
use super::shared::{Shared, copy_path};
use super::writes::chunk_file::ChunkFile;
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::limits::FRAME_LEN_MAX;
use quarry_common::wire::data::probe::ProbeOutcome;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

impl Disk {
    /// Returns the probe, which blocks. [`Disk::stop`] waits for it, as it does for a writer.
    pub(crate) fn chunk_probe(&self) -> impl FnOnce() -> ProbeOutcome + use<> {
        let shared = Arc::clone(&self.0.shared);
        move || probe(&shared)
    }
}

fn probe(shared: &Shared) -> ProbeOutcome {
    // Heartbeats report a disk that is full or has failed.
    let takes_writes = || {
        shared
            .health
            .check()
            .and_then(|()| shared.check_space(FRAME_LEN_MAX as u64))
            .is_ok()
    };
    if shared.stopping.load(Ordering::Acquire) || !takes_writes() {
        return ProbeOutcome::Unknown;
    }
    // No pool has this id. After a crash, every release removes the file as an unfinished copy.
    let name = ChunkName {
        pool: PoolId(0),
        chunk: ChunkId(rand::random()),
    };
    let path = copy_path(&shared.paths, name);
    let began = Instant::now();
    let _io = shared.health.watchdog.begin();
    let verified = write_and_verify(shared, name, &path).map_err(|error| error.text);
    let removed = std::fs::remove_file(&path)
        .map_err(|error| format!("cannot remove {}: {error}", path.display()));
    match verified.and(removed) {
        Ok(()) => ProbeOutcome::Took(began.elapsed()),
        Err(_) if !takes_writes() => ProbeOutcome::Unknown,
        Err(cause) => ProbeOutcome::Failed(cause),
    }
}

fn write_and_verify(shared: &Shared, name: ChunkName, path: &Path) -> Result<()> {
    // No data depends on this file, so an error does not fail the disk for good.
    let health = Health::scratch();
    let data = Bytes::from(name.chunk.0.to_le_bytes().repeat(SECTOR_LEN / 8));
    let len = data.len() as u32;
    let crc = Crc::of(&data);
    let mut file = ChunkFile::create(
        path,
        shared.owner(name),
        len,
        shared.preallocated.share(),
        shared.direct_io,
        &shared.buffers,
        &health,
    )?;
    file.allocate(len, 0, &health)?;
    file.append(&[data], &[crc], &health)?;
    let entry = file.seal(len, crc, &health)?;
    file.close(&shared.buffers);
    reading::verify(path, name, &entry)
}
