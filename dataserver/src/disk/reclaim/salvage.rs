//! Brings back deleted chunks whose bytes are still on the disk: files in the trash, and dead records of segments.
//!
//! The disk must be [held](Disk::is_held), so that neither the trash nor the segments change during the search.

use super::compaction::Records;
use crate::disk::directory::health::io_error;
use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::reads::reading;
use crate::disk::recovery::{FileState, examine};
use crate::disk::shared::{Shared, parse_segment};
use crate::disk::writes::replica;
use crate::disk::{Disk, blocking};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::{Code, Error, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// A deleted chunk that may be recoverable.
pub struct DeletedChunk {
    /// The chunk.
    pub name: ChunkName,
    remains: Remains,
}

enum Remains {
    File(PathBuf),
    Record(Bytes),
}

/// A search for a disk's deleted chunks. A chunk may be found more than once.
pub struct Salvage {
    disk: Disk,
    /// The files that have not been searched yet.
    files: Vec<PathBuf>,
    segment: Option<Records>,
}

impl Salvage {
    /// Lists the files to search. Blocks.
    ///
    /// # Errors
    /// A directory of the disk cannot be listed.
    pub fn begin(disk: &Disk) -> Result<Salvage> {
        let paths = &disk.0.shared.paths;
        let mut files = Vec::new();
        for folder in [&paths.segments, &paths.trash] {
            let failed = |error| io_error("list", folder, error);
            for item in fs::read_dir(folder).map_err(failed)? {
                files.push(item.map_err(failed)?.path());
            }
        }
        Ok(Salvage {
            disk: disk.clone(),
            files,
            segment: None,
        })
    }

    /// The number of files that remain to be searched.
    pub fn files_left(&self) -> usize {
        self.files.len() + usize::from(self.segment.is_some())
    }

    /// Examines up to `limit` files and records, and returns those whose chunks the disk no longer has. Unreadable segments
    /// are skipped. Blocks.
    ///
    /// # Errors
    /// Index errors.
    pub fn step(&mut self, limit: usize) -> Result<Vec<DeletedChunk>> {
        let mut found = Vec::new();
        for _ in 0..limit {
            match self.next_candidate() {
                Ok(Some(deleted)) if is_absent(&self.disk.0.shared, deleted.name)? => {
                    found.push(deleted)
                }
                Ok(_) => {}
                Err(error) => tracing::warn!("cannot search a segment for deleted chunks: {error}"),
            }
        }
        Ok(found)
    }

    /// Advances by one record or one file.
    fn next_candidate(&mut self) -> Result<Option<DeletedChunk>> {
        if let Some(mut records) = self.segment.take() {
            let Some((head, data)) = records.next()? else {
                return Ok(None);
            };
            self.segment = Some(records);
            let (pool, chunk) = (head.pool, head.chunk);
            return Ok(Some(DeletedChunk {
                name: ChunkName { pool, chunk },
                remains: Remains::Record(data),
            }));
        }
        let Some(path) = self.files.pop() else {
            return Ok(None);
        };
        // The trash appends to a file's name, after a dot.
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let original = name.split('.').next().unwrap_or_default();
        if parse_segment(original).is_some() {
            self.segment = Some(Records::open(&path)?);
        }
        let remains = Remains::File(path);
        Ok(ChunkName::parse(original).map(|name| DeletedChunk { name, remains }))
    }

    /// Ends the search, and corrects the size of the trash. Blocks.
    pub fn finish(self) {
        self.disk.0.shared.trash.forget_missing();
    }
}

fn is_absent(shared: &Shared, name: ChunkName) -> Result<bool> {
    Ok(shared.is_bad(name) || !shared.index.contains(name)?)
}

impl Disk {
    /// Restores a deleted chunk if its first `len` bytes have the CRC `crc`, and returns whether it did.
    ///
    /// # Errors
    /// `Busy` while the chunk is being written; `DiskFull`; disk errors.
    pub async fn undelete(&self, deleted: DeletedChunk, len: u32, crc: Crc) -> Result<bool> {
        let disk = self.clone();
        let DeletedChunk { name, remains } = deleted;
        let data = match remains {
            Remains::File(path) => {
                return blocking(move || {
                    undelete_file(&disk.0.shared, name, &path, len, Some(crc))
                })
                .await;
            }
            Remains::Record(data) => data.slice(..data.len().min(len as usize)),
        };
        if (data.len(), Crc::of(&data)) != (len as usize, crc) {
            return Ok(false);
        }
        let create = move || {
            if is_absent(&disk.0.shared, name)? {
                disk.create_copy(name.pool, name.chunk, len).map(Some)
            } else {
                Ok(None)
            }
        };
        let Some(mut writer) = blocking(create).await? else {
            return Ok(false);
        };
        writer.append(vec![data], &[crc]).await?;
        writer.seal(len, crc).await.map(|()| true)
    }

    /// Restores a deleted fragment of `len` bytes if it matches its own checksums, and returns whether it did.
    ///
    /// # Errors
    /// As [`Disk::undelete`].
    pub(crate) async fn undelete_fragment(&self, deleted: DeletedChunk, len: u32) -> Result<bool> {
        let disk = self.clone();
        let DeletedChunk { name, remains } = deleted;
        let Remains::File(path) = remains else {
            return Ok(false);
        };
        blocking(move || undelete_file(&disk.0.shared, name, &path, len, None)).await
    }
}

fn undelete_file(
    shared: &Shared,
    name: ChunkName,
    path: &Path,
    len: u32,
    crc: Option<Crc>,
) -> Result<bool> {
    shared.health.check()?;
    let entry = match verified(shared, name, path, len, crc) {
        Ok(Some(entry)) => entry,
        Ok(None) => return Ok(false),
        Err(error) => {
            tracing::warn!("cannot recover {name} from {}: {error}", path.display());
            return Ok(false);
        }
    };
    let claim = shared
        .open_chunks
        .claim_again(name, || shared.index.get(name))?;
    let _claim = claim.ok_or_else(|| Error::new(Code::Busy, format!("{name} is being written")))?;
    if !is_absent(shared, name)? {
        return Ok(false);
    }
    replica::take_place(shared, name, path, entry).map(|()| true)
}

/// The index entry of the file at `path`, if all of it reads back and it begins with the expected bytes. Without
/// a `crc` it must have exactly the expected length.
fn verified(
    shared: &Shared,
    name: ChunkName,
    path: &Path,
    len: u32,
    crc: Option<Crc>,
) -> Result<Option<Entry>> {
    let (FileState::Sealed { entry, .. } | FileState::Part(entry)) =
        examine(path, shared.owner(name))?
    else {
        return Ok(None);
    };
    let is_expected = match crc {
        Some(crc) => entry.len() >= len && reading::prefix_crc(path, name, &entry, len)? == crc,
        None => entry.len() == len,
    };
    if !is_expected {
        return Ok(None);
    }
    reading::verify(path, name, &entry).map(|()| Some(entry))
}
