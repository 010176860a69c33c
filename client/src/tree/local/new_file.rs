//! Writes a file to the local file system. It has a temporary name until it is complete.

use super::create::{parent_of, rename_no_replace};
use super::metadata::{Saved, Selection, apply_to_file};
use super::queue::{BlockingQueue, run_on};
use super::temporary::{self, create_locked, has_name, journal_of};
use crate::file::source::Piece;
use crate::tree::local_error;
use crate::tree::mismatch::Mismatch;
use crate::tree::resume::SourceId;
use crate::tree::resume::local_part::{self, Journal};
use bytes::Bytes;
use quarry_common::error::Result;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};

/// Bytes gathered for one write.
const WRITE_LEN: usize = 1 << 20;

/// A file of at most this many bytes may be written by the caller's thread, because handing it to another takes longer.
/// (Measured: 48,786 files restored in 5.7 s instead of 8.5.)
const SHORT_LEN_MAX: usize = 256 << 10;

/// Closes a duplicate of a file's descriptor. Network file systems flush on close and report a lack of space only then.
/// On a local disk this costs nothing, unlike an fsync(2) for each small file.
///
/// # Errors
/// As close(2).
fn close_twin(file: &File) -> io::Result<()> {
    loop {
        let twin = file.try_clone()?.into_raw_fd();
        // SAFETY: this function owns the descriptor, and never uses it again, even if closing fails. (The standard
        // library and rustix discard the result of close.)
        if unsafe { libc::close(twin) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}

/// A local file that is being written under a temporary name. Dropping it before [`NewFile::commit`] removes the
/// temporary file.
pub struct NewFile {
    target: PathBuf,
    temporary: PathBuf,
    /// Present if a later download can resume this file. It is dropped before the file, whose lock protects it.
    journal: Option<Journal>,
    /// Open from the first write until the file has its name.
    file: Option<File>,
    gathered: Vec<Bytes>,
    gathered_len: usize,
    gathered_at: u64,
    at: u64,
    /// The end of the last data that was written, excluding a trailing hole.
    written: u64,
    /// Whether the caller's thread writes the file if it is short.
    by_caller: bool,
    queue: Option<BlockingQueue>,
    mismatches: Vec<Mismatch>,
    /// [`close_twin`], except in tests.
    close_twin: fn(&File) -> io::Result<()>,
}

/// The result of [`NewFile::commit`].
#[derive(Debug)]
pub struct Committed {
    /// The file's length in bytes.
    pub len: u64,
    /// The differences from the saved metadata.
    pub mismatches: Vec<Mismatch>,
}

impl Drop for NewFile {
    fn drop(&mut self) {
        let Some(file) = &self.file else { return };
        // Nothing more can be done about a file that cannot be removed.
        if let Some(journal) = &self.journal {
            if !journal.is_empty() || !has_name(file, &self.temporary) {
                return;
            }
            let _ = std::fs::remove_file(journal_of(&self.temporary));
        }
        let _ = std::fs::remove_file(&self.temporary);
    }
}

impl NewFile {
    /// Prepares a file that will be named `target`. Nothing is created until the first write.
    pub fn new(target: &Path) -> NewFile {
        NewFile {
            temporary: temporary::beside(target),
            target: target.to_path_buf(),
            journal: None,
            file: None,
            gathered: Vec::new(),
            gathered_len: 0,
            gathered_at: 0,
            at: 0,
            written: 0,
            by_caller: false,
            queue: None,
            mismatches: Vec::new(),
            close_twin,
        }
    }

    /// Like [`NewFile::new`], but starts with the data of an earlier download of `source`, and leaves its own data for
    /// the next one if it is dropped.
    pub(in crate::tree) async fn resume(target: &Path, source: SourceId) -> Result<NewFile> {
        let opened = NewFile::new(target).blocking(move |new| {
            match local_part::open(&new.target, source) {
                Ok((file, journal)) => {
                    new.temporary = local_part::path_for(&new.target);
                    (new.file, new.journal) = (Some(file), Some(journal));
                }
                Err(error) => tracing::info!(%error, "cannot use the part of a download"),
            }
            Ok(())
        });
        let mut new = opened.await?;
        if let Some(journal) = &mut new.journal {
            journal.verify(&new.temporary).await;
        }
        new.blocking(NewFile::rewind).await
    }

    fn rewind(&mut self) -> io::Result<()> {
        if let (Some(file), Some(journal)) = (&self.file, &mut self.journal) {
            let offset = journal.rewind(file)?;
            (self.at, self.gathered_at, self.written) = (offset, offset, offset);
            if offset > 0 {
                tracing::info!(offset, "resuming a download");
            }
        }
        Ok(())
    }

    /// The offset of the next write.
    pub(crate) fn offset(&self) -> u64 {
        self.at
    }

    /// Writes a small file on the caller's thread instead of the blocking pool. Use this only if the caller has no
    /// connections to keep alive in the meantime.
    pub fn by_caller(mut self) -> NewFile {
        self.by_caller = true;
        self
    }

    /// Makes the system calls on `queue`, if there is one.
    pub(crate) fn on(mut self, queue: Option<&BlockingQueue>) -> NewFile {
        self.queue = queue.cloned();
        self
    }

    /// Appends data or a hole.
    ///
    /// # Errors
    /// As write(2), naming the file.
    pub async fn write(self, piece: Piece) -> Result<NewFile> {
        let mut new = self;
        match piece {
            Piece::Data(bytes) => {
                new.at += bytes.len() as u64;
                new.gathered_len += bytes.len();
                new.gathered.push(bytes);
                if new.gathered_len >= WRITE_LEN {
                    return new.blocking(NewFile::flush).await;
                }
            }
            Piece::Zeros(len) => {
                if new.gathered_len > 0 {
                    new = new.blocking(NewFile::flush).await?;
                }
                new.at += len;
                new.gathered_at = new.at;
            }
        }
        Ok(new)
    }

    /// Flushes buffered data, sets the metadata as [`apply`](super::apply) does, and renames the file to its target.
    /// The file gets its name even if some metadata cannot be set.
    ///
    /// # Errors
    /// System call errors, which name the file. `Exists` if the target exists and `replace` is false. After an error,
    /// the target is unchanged.
    pub async fn commit(self, saved: Saved, replace: bool) -> Result<Committed> {
        self.commit_with(saved, Selection::Preserved, replace).await
    }

    pub(super) async fn commit_with(
        self,
        saved: Saved,
        selection: Selection,
        replace: bool,
    ) -> Result<Committed> {
        let done = self.blocking(move |new| {
            new.flush()?;
            new.name(&saved, selection, replace)
        });
        let mut done = done.await?;
        Ok(Committed {
            len: done.at,
            mismatches: std::mem::take(&mut done.mismatches),
        })
    }

    pub(super) fn target(&self) -> &Path {
        &self.target
    }

    async fn blocking(
        self,
        work: impl FnOnce(&mut NewFile) -> io::Result<()> + Send + 'static,
    ) -> Result<NewFile> {
        let is_short = self.file.is_none() && self.gathered_len <= SHORT_LEN_MAX;
        let by_caller = self.by_caller && is_short;
        let queue = self.queue.clone();
        let work = move || {
            let mut new = self;
            match work(&mut new) {
                Ok(()) => Ok(new),
                Err(error) => Err(local_error(&new.target, "write", error)),
            }
        };
        if by_caller {
            return work();
        }
        run_on(queue.as_ref(), work).await?
    }

    fn open(&mut self) -> io::Result<&mut File> {
        if self.file.is_none() {
            let created = create_locked(&self.temporary).map_err(|error| match error.kind() {
                io::ErrorKind::PermissionDenied => {
                    let text = format!(
                        "{error}: the directory {} must be writable, because the file is written under a temporary name",
                        parent_of(&self.target).display()
                    );
                    io::Error::new(error.kind(), text)
                }
                _ => error,
            });
            self.file = Some(created?);
        }
        self.file
            .as_mut()
            .ok_or_else(|| io::Error::other("the file is not open"))
    }

    fn flush(&mut self) -> io::Result<()> {
        let gathered = std::mem::take(&mut self.gathered);
        let is_after_hole = self.gathered_at != self.written;
        let at = self.gathered_at;
        let file = self.open()?;
        if is_after_hole {
            rustix::fs::seek(&*file, rustix::fs::SeekFrom::Start(at))?;
        }
        write_all(file, &gathered)?;
        if let Some(journal) = &mut self.journal {
            journal.add(at, &gathered)?;
        }
        if self.gathered_len > 0 {
            self.written = self.at;
        }
        self.gathered_at = self.at;
        self.gathered_len = 0;
        Ok(())
    }

    fn name(&mut self, saved: &Saved, selection: Selection, replace: bool) -> io::Result<()> {
        let len = self.at;
        let written = self.written;
        let close_twin = self.close_twin;
        let file = self.open()?;
        if written < len {
            // A hole at the end.
            file.set_len(len)?;
        }
        // Write errors must show while the old file still exists, and a late flush would change the times.
        close_twin(file)?;
        self.mismatches = apply_to_file(file, saved, selection)?;
        if let (Some(file), Some(_)) = (&self.file, &self.journal) {
            if !has_name(file, &self.temporary) {
                return Err(io::Error::other(
                    "its temporary file was removed during the download",
                ));
            }
            self.journal = None;
            let _ = std::fs::remove_file(journal_of(&self.temporary));
        }
        if replace {
            std::fs::rename(&self.temporary, &self.target)?
        } else {
            rename_no_replace(&self.temporary, &self.target)?
        }
        // Closing it here keeps that system call off the runtime's threads.
        self.file = None;
        Ok(())
    }
}

/// Writes all `pieces` in order, using vectored writes.
///
/// # Errors
/// As writev(2).
pub fn write_all(file: &mut File, pieces: &[Bytes]) -> io::Result<()> {
    use std::io::Write;
    let mut slices: Vec<IoSlice> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let batch = rest.len().min(512);
        match file.write_vectored(&rest[..batch]) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut rest, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::Attr;

    #[tokio::test]
    async fn a_file_that_runs_out_of_space_on_close_replaces_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("file");
        std::fs::write(&target, "old").unwrap();
        for (has_space, there) in [(false, "old"), (true, "new")] {
            let mut new = NewFile::new(&target);
            if !has_space {
                new.close_twin = |_| Err(rustix::io::Errno::NOSPC.into());
            }
            let new = new.write(Piece::Data("new".into())).await.unwrap();
            let attr = Attr {
                mode: 0o600,
                ..Attr::default()
            };
            let finished = new.finish(attr, Vec::new(), false, true);
            assert_eq!(finished.await.is_ok(), has_space);
            assert_eq!(std::fs::read_to_string(&target).unwrap(), there);
            let names = std::fs::read_dir(folder.path()).unwrap();
            assert_eq!(names.count(), 1, "nothing unfinished is left");
        }
    }
}
