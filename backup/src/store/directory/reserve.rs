//! Space that a local repository sets aside, so that it can be pruned when its file system is full.
//!
//! A prune must write an announcement and a garbage list before it may delete anything. The reserve is a few files
//! without meaning, which are deleted one by one to make space for those writes. Each frees an inode as well as blocks.

use super::access::Access;
use rustix::fs::FallocateFlags;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The folder of the reserve.
pub const FOLDER: &str = "reserve";

/// A prune has at most four small objects and two new folders at a time, each of which takes a whole allocation unit.
const PIECES: usize = 8;

/// In total, enough for a garbage list of about 10,000 packs.
const PIECE_LEN: u64 = 64 << 10;

/// The paths of the pieces, except those that another program's file has taken.
fn pieces(root: &Path) -> impl Iterator<Item = PathBuf> {
    let folder = root.join(FOLDER);
    let is_foreign = |meta: fs::Metadata| !meta.is_file() || ![0, PIECE_LEN].contains(&meta.len());
    (0..PIECES)
        .map(move |number| folder.join(number.to_string()))
        .filter(move |path| !path.symlink_metadata().is_ok_and(is_foreign))
}

/// Creates the pieces that are missing. The folder must exist.
///
/// # Errors
/// As open(2) and write(2).
pub fn fill(root: &Path, access: &Access) -> io::Result<()> {
    for piece in pieces(root) {
        match piece.symlink_metadata() {
            Ok(meta) if meta.len().max(meta.blocks() * 512) >= PIECE_LEN => continue,
            // A copy of the repository has the names but not the blocks.
            Ok(_) => drop(fs::remove_file(&piece)),
            Err(_) => {}
        }
        match access.create_file(&piece).and_then(allocate) {
            Ok(()) => {}
            // Another process is filling it.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => {
                let _ = fs::remove_file(&piece);
                return Err(error);
            }
        }
    }
    Ok(())
}

fn allocate(mut file: File) -> io::Result<()> {
    let allocated = rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, PIECE_LEN);
    if allocated.is_ok() && file.metadata()?.blocks() * 512 >= PIECE_LEN {
        return Ok(());
    }
    // Random, because a file system that compresses would allocate nothing for zeros.
    let mut bytes = vec![0u8; PIECE_LEN as usize];
    rand::fill(&mut bytes[..]);
    file.write_all(&bytes)?;
    file.sync_all()
}

/// Deletes one piece. Returns false if none is left.
pub fn release(root: &Path) -> bool {
    pieces(root).any(|piece| fs::remove_file(piece).is_ok())
}
