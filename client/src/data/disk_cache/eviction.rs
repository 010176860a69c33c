//! Deletes the least recently used cache files, with memory that does not grow with their number.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

/// After this many seconds without use, a file makes room for new data.
const UNUSED_AGE: u64 = 86_400;

/// After this many seconds, an unfinished file has been abandoned.
const UNFINISHED_AGE: u64 = 600;

/// Shrinks a cache to `size` bytes, and by up to a further eighth if it has unused files. Returns the bytes that remain.
pub fn evict(dir: &Path, size: u64, now: SystemTime) -> io::Result<u64> {
    let mut by_age = BTreeMap::<u64, u64>::new();
    visit(dir, now, |_, age, len| {
        *by_age.entry(age).or_default() += len;
        Ok(())
    })?;
    let mut total: u64 = by_age.values().sum();
    // From here on, the map has the bytes to delete.
    let mut left = total;
    for (age, len) in by_age.iter_mut().rev() {
        let limit = if *age > UNUSED_AGE {
            size - size / 8
        } else {
            size
        };
        *len = left.saturating_sub(limit).min(*len);
        left -= *len;
    }
    if left < total {
        visit(dir, now, |path, age, len| {
            if let Some(excess) = by_age.get_mut(&age).filter(|excess| **excess > 0) {
                remove(path)?;
                (*excess, total) = (excess.saturating_sub(len), total.saturating_sub(len));
            }
            Ok(())
        })?;
    }
    Ok(total)
}

/// Calls `each` with the path, the rounded age and the size of every cache file, and deletes abandoned ones.
fn visit(
    dir: &Path,
    now: SystemTime,
    mut each: impl FnMut(&Path, u64, u64) -> io::Result<()>,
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
            if !file.file_name().to_string_lossy().starts_with("new-") {
                // Keep the seven highest bits.
                let step = (age >> 7).next_power_of_two();
                each(&file.path(), age - age % step, about.blocks() * 512)?;
            } else if age > UNFINISHED_AGE {
                remove(&file.path())?;
            }
        }
    }
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
