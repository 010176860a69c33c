//! The part of a download: a temporary file whose name follows from its target, and a journal of checksums beside it.
//!
//! Neither is synced. A later download reads the part and keeps the longest prefix that matches the journal. The lock
//! on the part protects both names.

use super::prefix::{Prefix, Scanner};
use super::{SourceId, decode, encode, part_number};
use crate::file::source::BoxedSource;
use crate::tree::LocalFile;
use crate::tree::local::temporary::{self, journal_of};
use crate::tree::local::{parent_of, rename_no_replace};
use bytes::Bytes;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const FORMAT: u64 = 1;

/// The length of the journal's header, and of each entry.
const ENTRY_LEN: u64 = 16;

/// Bytes of data between two entries.
const ENTRY_EVERY_LEN: u64 = if cfg!(test) { 1 << 20 } else { 32 << 20 };

/// The most that is read of a journal, enough for 128 TiB.
const JOURNAL_LEN_MAX: u64 = 64 << 20;

/// How long a process that was just killed may take to release its lock.
const LOCK_WAIT: Duration = Duration::from_secs(1);

/// Returns the path of this user's part for `target`.
pub(crate) fn path_for(target: &Path) -> PathBuf {
    let name = target.file_name().unwrap_or_default().as_bytes();
    let number = part_number(rustix::process::geteuid().as_raw(), name);
    temporary::numbered(target, number as u32)
}

/// Removes the part for `target`, unless a download is using it. One that cannot be removed is left to expire.
pub(in crate::tree) fn remove(target: &Path) {
    temporary::remove_unused(&path_for(target)).ok();
}

/// The checksums of a part's prefixes.
pub(in crate::tree) struct Journal {
    file: File,
    entries: Vec<Prefix>,
    written: Prefix,
    /// Bytes of data since the last entry.
    unrecorded: u64,
}

/// Opens or creates the part for `target`, and locks it.
///
/// # Errors
/// The part is in use or belongs to another user, or the file system has no locks.
pub(in crate::tree) fn open(target: &Path, source: SourceId) -> io::Result<(File, Journal)> {
    temporary::remove_expired(parent_of(target)).ok();
    let path = path_for(target);
    let fresh_path = temporary::beside(target);
    let fresh = temporary::create_locked(&fresh_path)?;
    let file = reuse_or_replace(&path, fresh, &fresh_path);
    std::fs::remove_file(fresh_path).ok();
    let file = file?;
    match Journal::open(&journal_of(&path), &file.metadata()?, source) {
        Ok(journal) => Ok((file, journal)),
        Err(error) => std::fs::remove_file(path).and(Err(error)),
    }
}

fn reuse_or_replace(path: &Path, fresh: File, fresh_path: &Path) -> io::Result<File> {
    fresh.try_lock()?;
    let deadline = Instant::now() + LOCK_WAIT;
    loop {
        match temporary::open_locked(path) {
            Ok(file) if is_private(&file, &fresh.metadata()?) => return Ok(file),
            Ok(_locked) => return std::fs::rename(fresh_path, path).map(|()| fresh),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return rename_no_replace(fresh_path, path).map(|()| fresh);
            }
            Err(error)
                if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline =>
            {
                std::thread::sleep(LOCK_WAIT / 20);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Whether `file` is as private as a new temporary file. Some file systems impose an owner and a mode.
fn is_private(file: &File, new: &Metadata) -> bool {
    file.metadata()
        .is_ok_and(|meta| (meta.uid(), meta.mode(), meta.nlink()) == (new.uid(), new.mode(), 1))
}

impl Journal {
    fn open(path: &Path, part: &Metadata, source: SourceId) -> io::Result<Journal> {
        let journal = |file, entries| Journal {
            file,
            entries,
            written: Prefix::default(),
            unrecorded: 0,
        };
        let header = [FORMAT, source.0];
        if let Ok(file) = temporary::open_locked(path)
            && is_private(&file, part)
        {
            let mut bytes = Vec::new();
            (&file).take(JOURNAL_LEN_MAX).read_to_end(&mut bytes)?;
            if let Some(numbers) = decode(&bytes).strip_prefix(&header) {
                let entries = numbers.as_chunks().0.iter();
                return Ok(journal(
                    file,
                    entries.map(|&[len, crc]| Prefix { len, crc }).collect(),
                ));
            }
        }
        std::fs::remove_file(path).ok();
        let mut file = temporary::create_locked(path)?;
        file.write_all(&encode(&header))?;
        Ok(journal(file, Vec::new()))
    }

    /// Reads the part at `path`, and forgets the entries from the first one that it does not match.
    pub async fn verify(&mut self, path: &Path) {
        let mut matching = 0;
        if !self.is_empty()
            && let Ok(mut opened) = LocalFile::open(path, false, None).await
        {
            let mut part = BoxedSource::new(&mut opened.file);
            let mut scanner = Scanner::default();
            while let Some(entry) = self.entries.get(matching)
                && scanner.verify(&mut part, *entry).await.unwrap_or(false)
            {
                matching += 1;
            }
        }
        self.entries.truncate(matching);
    }

    /// Cuts the journal and its part after the last entry, and returns the part's length.
    pub fn rewind(&mut self, part: &File) -> io::Result<u64> {
        self.written = self.entries.last().copied().unwrap_or_default();
        let journal_len = (1 + self.entries.len() as u64) * ENTRY_LEN;
        for (mut file, len) in [(&self.file, journal_len), (part, self.written.len)] {
            // ext4 flushes a file on close if it was ever truncated to nothing.
            if file.metadata()?.len() != len {
                file.set_len(len)?;
            }
            file.seek(SeekFrom::Start(len))?;
        }
        Ok(self.written.len)
    }

    /// Records data that was written to the part at `offset`, after everything else.
    pub fn add(&mut self, offset: u64, pieces: &[Bytes]) -> io::Result<()> {
        self.written.add_zeros(offset - self.written.len);
        pieces.iter().for_each(|piece| self.written.add_data(piece));
        self.unrecorded += self.written.len - offset;
        if self.unrecorded >= ENTRY_EVERY_LEN {
            self.unrecorded = 0;
            self.file
                .write_all(&encode(&[self.written.len, self.written.crc]))?;
            self.entries.push(self.written);
        }
        Ok(())
    }

    /// Whether there is nothing to resume.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::source::Piece;
    use crate::tree::local::{NewFile, tidy};
    use quarry_common::wire::meta::Attr;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{FileExt, PermissionsExt};

    const MIB: u64 = 1 << 20;

    /// Writes up to `end` MiB, of which the second is a hole. Also returns how many were resumed.
    async fn download(target: &Path, source: u64, end: u64) -> (NewFile, u64) {
        let mut file = NewFile::resume(target, SourceId(source)).await.unwrap();
        let resumed = file.offset() / MIB;
        for at in resumed..end {
            let data = Piece::Data(vec![at as u8 ^ 1; 1 << 20].into());
            let piece = if at == 1 { Piece::Zeros(MIB) } else { data };
            file = file.write(piece).await.unwrap();
        }
        (file, resumed)
    }

    async fn commit(file: NewFile) -> bool {
        let attr = Attr {
            mode: 0o600,
            ..Attr::default()
        };
        file.finish(attr, Vec::new(), false, true).await.is_ok()
    }

    fn edit(path: &Path) -> File {
        File::options().write(true).open(path).unwrap()
    }

    /// Interrupts a download after 4 MiB, changes its part, and returns how many MiB the next one keeps.
    async fn kept_after(source: u64, change: fn(&Path) -> io::Result<()>) -> u64 {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("file");
        drop(download(&target, 0, 4).await);
        change(&path_for(&target)).unwrap();
        let (file, resumed) = download(&target, source, 5).await;
        assert!(commit(file).await);
        assert!(
            fs::read(target).unwrap() == [1, 0, 3, 2, 5].map(|byte| vec![byte; 1 << 20]).concat()
        );
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        resumed
    }

    #[tokio::test]
    async fn only_the_undamaged_start_of_a_part_is_kept() {
        assert_eq!(kept_after(0, |_| Ok(())).await, 4);
        assert_eq!(kept_after(0, |part| edit(part).set_len(9 * MIB)).await, 4);
        assert_eq!(
            kept_after(0, |part| edit(part).set_len(4 * MIB - 1)).await,
            3
        );
        assert_eq!(
            kept_after(0, |part| edit(part).write_all_at(b"x", MIB)).await,
            1
        );
        assert_eq!(
            kept_after(0, |part| edit(&journal_of(part)).set_len(40)).await,
            1
        );
        assert_eq!(kept_after(0, |part| fs::remove_file(part)).await, 0);
    }

    #[tokio::test]
    async fn a_part_of_another_source_or_with_wider_access_is_not_used() {
        assert_eq!(kept_after(1, |_| Ok(())).await, 0);
        let share = |part: &Path| fs::set_permissions(part, Permissions::from_mode(0o644));
        assert_eq!(kept_after(0, share).await, 0);
    }

    #[tokio::test]
    async fn a_part_is_kept_until_it_expires() {
        assert_eq!(kept_after(0, |part| tidy(parent_of(part))).await, 4);
        let age = |part: &Path| edit(&journal_of(part)).set_modified(std::time::UNIX_EPOCH);
        assert_eq!(kept_after(0, age).await, 0);
    }

    #[tokio::test]
    async fn a_download_never_uses_or_names_the_part_of_a_running_one() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("file");
        let (first, _) = download(&target, 0, 3).await;
        assert_eq!(download(&target, 0, 1).await.1, 0);
        fs::remove_file(path_for(&target)).unwrap();
        let (second, _) = download(&target, 0, 1).await;
        assert!(!commit(first).await && !target.exists());
        assert!(commit(second).await);
    }
}
