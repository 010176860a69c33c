//! Deletes the least recently used cache files, with memory that does not grow with their number.

use super::disk::{CacheSpace, Disk};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

/// After this many seconds without use, a file may be evicted for new data.
const UNUSED_AGE: u64 = 86_400;

/// After this many seconds, an unfinished file has been abandoned.
const UNFINISHED_AGE: u64 = 600;

/// Shrinks a cache to its capacity: `size` bytes, or what its disk can spare. If it has unused files, up to a further
/// eighth goes. Returns the bytes that remain, and the capacity.
pub fn evict(dir: &Path, size: u64, now: SystemTime) -> io::Result<(u64, CacheSpace)> {
    let mut by_age = BTreeMap::<u64, CacheSpace>::new();
    visit(dir, now, |_, age, file| {
        let sum = by_age.entry(age).or_default();
        *sum = sum.plus(file);
        Ok(())
    })?;
    let mut total = by_age
        .values()
        .copied()
        .fold(CacheSpace::default(), CacheSpace::plus);
    let mut capacity = Disk::of(dir)?.capacity(total);
    capacity.bytes = capacity.bytes.min(size);
    // From here on, the map has the amounts to delete.
    let mut left = total;
    for (age, sum) in by_age.iter_mut().rev() {
        let excess = left.zip(capacity, |left, limit| {
            if *age > UNUSED_AGE {
                left.saturating_sub(limit - limit / 8)
            } else {
                left.saturating_sub(limit)
            }
        });
        *sum = excess.zip(*sum, u64::min);
        left = left.minus(*sum);
    }
    if left != total {
        visit(dir, now, |path, age, file| {
            if let Some(excess) = by_age.get_mut(&age).filter(|excess| !excess.is_zero()) {
                remove(path)?;
                (*excess, total) = (excess.minus(file), total.minus(file));
            }
            Ok(())
        })?;
    }
    Ok((total.bytes, capacity))
}

/// Calls `each` with the path, the rounded age and the size of every cache file, and deletes abandoned ones.
fn visit(
    dir: &Path,
    now: SystemTime,
    mut each: impl FnMut(&Path, u64, CacheSpace) -> io::Result<()>,
) -> io::Result<()> {
    let folders = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        folders => folders?,
    };
    for folder in folders {
        let folder = folder?;
        if !folder.file_type()?.is_dir() {
            continue;
        }
        for file in fs::read_dir(folder.path())? {
            let file = file?;
            // Another client may have removed it.
            let Ok(about) = file.metadata() else { continue };
            let age = now
                .duration_since(about.modified()?)
                .unwrap_or_default()
                .as_secs();
            let name = file.file_name();
            let name = name.to_string_lossy();
            if is_unit(&name) {
                // Keep the seven highest bits.
                let step = (age >> 7).next_power_of_two();
                let bytes = about.blocks() * 512;
                each(
                    &file.path(),
                    age - age % step,
                    CacheSpace { bytes, files: 1 },
                )?;
            } else if name.strip_prefix("new-").is_some_and(is_id) && age > UNFINISHED_AGE {
                remove(&file.path())?;
            }
        }
    }
    Ok(())
}

fn is_id(text: &str) -> bool {
    text.len() == 16 && u64::from_str_radix(text, 16).is_ok()
}

/// Whether a name has the form `POOL-CHUNK-NUMBER`. Other files are not the cache's to delete.
fn is_unit(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    let parts: Vec<&str> = name.split('-').collect();
    matches!(parts[..], [pool, chunk, number] if is_number(pool) && is_id(chunk) && is_number(number))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
