//! Append-only temporary storage that moves from memory to an unnamed file when it grows.

use quarry_common::error::{Code, Error, Result};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// `f_type` of tmpfs and ramfs, whose files take memory.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// A directory with less free space is used only if there is no better one.
const FREE_MIN: u64 = 1 << 30;

/// A byte sequence of which at most about `buffer_max` bytes are in memory. The file disappears with the process.
pub(super) struct Scratch {
    file: Option<(File, PathBuf)>,
    /// Bytes in the file. `buffer` holds those that follow.
    flushed: u64,
    buffer: Vec<u8>,
    buffer_max: usize,
}

impl Scratch {
    pub(super) fn new(buffer_max: usize) -> Scratch {
        Scratch {
            file: None,
            flushed: 0,
            buffer: Vec::new(),
            buffer_max,
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.flushed + self.buffer.len() as u64
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() < self.buffer_max {
            return Ok(());
        }
        let (file, directory) = match &mut self.file {
            Some(file) => file,
            none => none.insert(create(candidates())?),
        };
        file.write_all_at(&self.buffer, self.flushed)
            .map_err(|error| failed(directory, error))?;
        self.flushed += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Reads `len` bytes at `offset`, which must have been appended.
    pub(super) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        let in_file = self.flushed.saturating_sub(offset).min(len as u64) as usize;
        let mut bytes = vec![0; len];
        if let Some((file, directory)) = &self.file {
            file.read_exact_at(&mut bytes[..in_file], offset)
                .map_err(|error| failed(directory, error))?;
        }
        let start = offset.saturating_sub(self.flushed) as usize;
        bytes[in_file..].copy_from_slice(&self.buffer[start..start + len - in_file]);
        Ok(bytes)
    }

    /// Bytes of memory held.
    #[cfg(test)]
    pub(super) fn resident(&self) -> usize {
        self.buffer.capacity()
    }
}

/// The directories to try, best first: those on a disk with enough space, then the others by free space.
fn candidates() -> Vec<PathBuf> {
    let variable = |name| {
        let value = std::env::var_os(name).filter(|value| !value.is_empty());
        value.map(PathBuf::from)
    };
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let all = [
        variable("TMPDIR"),
        Some("/var/tmp".into()),
        cache,
        Some("/tmp".into()),
    ];
    let mut all: Vec<PathBuf> = all.into_iter().flatten().collect();
    all.sort_by_cached_key(|directory| match rustix::fs::statfs(directory) {
        Ok(fs) => {
            let free = fs.f_bavail.saturating_mul(fs.f_bsize as u64);
            rank(IN_MEMORY.contains(&(fs.f_type as u32)), free)
        }
        Err(_) => u64::MAX,
    });
    all
}

/// Lower is better. All suitable directories rank the same, so that their order decides.
fn rank(is_in_memory: bool, free: u64) -> u64 {
    if !is_in_memory && free >= FREE_MIN { 0 } else { (u64::MAX - free).max(1) }
}

fn create(directories: Vec<PathBuf>) -> Result<(File, PathBuf)> {
    let mut first = None;
    for directory in directories {
        match tempfile::tempfile_in(&directory) {
            Ok(file) => return Ok((file, directory)),
            Err(error) => drop(first.get_or_insert_with(|| failed(&directory, error))),
        }
    }
    Err(first.unwrap_or_else(|| Error::bug("no directory for temporary files")))
}

/// The code is neither `Io` nor `DiskFull`: those mean that the repository is damaged or full.
fn failed(directory: &Path, error: io::Error) -> Error {
    let text = format!(
        "cannot keep the repository's index in a temporary file in {}: {error}: set TMPDIR to a writable directory on \
         a disk with 250 bytes free for each blob",
        directory.display()
    );
    Error::new(Code::Configuration, text).with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_span_the_file_and_the_buffer() {
        let bytes: Vec<u8> = (0..=255).collect();
        let mut scratch = Scratch::new(100);
        for piece in bytes.chunks(7) {
            scratch.append(piece).unwrap();
        }
        assert!(scratch.flushed > 0 && !scratch.buffer.is_empty());
        for start in 0..=bytes.len() {
            for end in start..=bytes.len() {
                let read = scratch.read(start as u64, end - start).unwrap();
                assert_eq!(read, bytes[start..end]);
            }
        }
    }

    #[test]
    fn a_disk_with_space_is_preferred_to_memory_and_to_a_full_disk() {
        assert!(rank(false, FREE_MIN) < rank(true, 100 * FREE_MIN));
        assert!(rank(true, FREE_MIN) < rank(false, 0));
        assert_eq!(rank(false, FREE_MIN), rank(false, 100 * FREE_MIN));
    }

    #[test]
    fn an_unusable_directory_is_skipped_or_named() {
        let good = tempfile::tempdir().unwrap();
        let bad = good.path().join("missing");
        let (_file, used) = create(vec![bad.clone(), good.path().into()]).unwrap();
        assert_eq!(used, good.path());
        assert_eq!(std::fs::read_dir(good.path()).unwrap().count(), 0);
        let error = create(vec![bad]).unwrap_err();
        assert_eq!(error.code, Code::Configuration);
        assert!(error.text.contains("missing") && error.text.contains("TMPDIR"));
    }
}
