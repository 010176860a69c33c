//! Reads local files for upload, skipping holes.

use super::queue::{BlockingQueue, run_on};
use crate::file::progress::Progress;
use crate::file::source::{Piece, Source, cut_zeros};
use crate::tree::local_error;
use crate::tree::mismatch::Mismatch;
use crate::tree::xattrs::{self, Xattrs};
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::limits::BLOCK_LEN;
use quarry_common::task;
use rustix::fs::SeekFrom;
use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinHandle;

/// Bytes read at a time.
const READ_LEN: u64 = 1 << 20;

/// A local file that is read block by block, one block ahead. Holes are skipped. `&mut LocalFile` is a [`Source`].
pub struct LocalFile {
    path: PathBuf,
    pieces: VecDeque<Piece>,
    next: Option<JoinHandle<(Rest, io::Result<Step>)>>,
    progress: Option<Arc<Progress>>,
    counted: u64,
    finished: bool,
    /// Whether the file was modified while it was read.
    changed: bool,
}

/// An opened file with its metadata.
pub struct Opened {
    /// The contents.
    pub file: LocalFile,
    /// Mode, owner, times.
    pub meta: Metadata,
    /// The extended attributes that are preserved.
    pub xattrs: Xattrs,
    /// The extended attributes that are not preserved.
    pub left_out: Vec<Mismatch>,
}

/// The read position in an open file.
struct Cursor {
    file: File,
    /// The metadata at the time of opening.
    meta: Metadata,
    at: u64,
    /// The end of the data region that was last found.
    data_until: u64,
    sparse: bool,
    /// Whether the end of the file was reached.
    ended: bool,
    /// Whether the file was modified before that.
    changed: bool,
}

/// The result of one read.
enum Step {
    Data(Bytes),
    Zeros(u64),
    End,
}

/// The state after a read.
enum Rest {
    More(Box<Cursor>),
    /// The file has been read and closed. `changed` is set if it was written to meanwhile.
    Ended {
        changed: bool,
    },
}

impl Cursor {
    /// Closes the file at its end, so that small files that wait for their upload hold no descriptors.
    fn into_rest(self) -> Rest {
        if self.ended {
            Rest::Ended {
                changed: self.changed,
            }
        } else {
            Rest::More(Box::new(self))
        }
    }

    /// Reads the next piece. At the end, checks whether the file has changed since it was opened.
    fn step(&mut self) -> io::Result<Step> {
        let step = self.read()?;
        self.ended = match &step {
            Step::End => true,
            Step::Data(bytes) if (bytes.len() as u64) < READ_LEN && !self.sparse => true,
            Step::Data(_) | Step::Zeros(_) => self.has_outgrown()?,
        };
        if self.ended {
            self.changed = self.has_changed()?;
        }
        Ok(step)
    }

    /// Whether the original length has been read and the file has grown. Following a fast writer would never end.
    /// Files in /proc have more contents than their length says, but that length stays the same.
    fn has_outgrown(&self) -> io::Result<bool> {
        let was = self.meta.len();
        Ok(self.at >= was && self.file.metadata()?.len() > was)
    }

    /// Whether the file was modified since it was opened. Some kernel files are shorter than their reported length.
    ///
    /// # Errors
    /// The file shrank before it was read completely.
    fn has_changed(&self) -> io::Result<bool> {
        let now = self.file.metadata()?;
        let len = now.len();
        let was = self.meta.len();
        if self.at < was && len < was {
            return Err(io::Error::other(format!(
                "it shrank from {was} to {len} bytes during the upload: put it again when it is not being written"
            )));
        }
        let written_at = |meta: &Metadata| (meta.mtime(), meta.mtime_nsec());
        Ok(len != was || written_at(&now) != written_at(&self.meta))
    }

    fn read(&mut self) -> io::Result<Step> {
        if self.sparse && self.at >= self.data_until {
            let size = self.file.metadata()?.len();
            let data = match rustix::fs::seek(&self.file, SeekFrom::Data(self.at)) {
                // The length may be too small, so only a read can find the end.
                _ if self.at >= size => {
                    self.sparse = false;
                    self.at
                }
                Ok(data) => data,
                // No data up to the end.
                Err(rustix::io::Errno::NXIO) => size,
                // The file system cannot report holes, so read everything.
                Err(rustix::io::Errno::INVAL | rustix::io::Errno::OPNOTSUPP) => {
                    self.sparse = false;
                    self.at
                }
                Err(error) => return Err(error.into()),
            };
            let block = BLOCK_LEN as u64;
            let skip_to = if data >= size { size } else { data / block * block };
            if self.sparse && data < size {
                let hole = match rustix::fs::seek(&self.file, SeekFrom::Hole(data)) {
                    // It shrank just now: reading finds the end.
                    Err(rustix::io::Errno::NXIO) => size,
                    found => found?,
                };
                self.data_until = hole.next_multiple_of(block);
            }
            if skip_to > self.at {
                let zeros = skip_to - self.at;
                self.at = skip_to;
                return Ok(Step::Zeros(zeros));
            }
        }
        let mut wanted = READ_LEN;
        if self.sparse {
            wanted = wanted.min(self.data_until.max(self.at + 1) - self.at);
        }
        // One byte more than is expected lets the next read find the end. A full-sized buffer would cost a small file
        // more than reading it.
        let expected = self.meta.len().saturating_sub(self.at).saturating_add(1);
        let mut bytes: Vec<u8> = Vec::with_capacity(match expected {
            // The length of a kernel file says nothing, and some must be read in one call.
            1 => wanted,
            expected => expected.min(wanted),
        } as usize);
        // Whole buffers, so that blocks stay aligned to the file.
        while (bytes.len() as u64) < wanted {
            if bytes.len() == bytes.capacity() {
                bytes.reserve_exact(wanted as usize - bytes.len());
            }
            let at = self.at + bytes.len() as u64;
            let spare = rustix::buffer::spare_capacity(&mut bytes);
            match rustix::io::pread(&self.file, spare, at) {
                Ok(0) => break,
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.at += bytes.len() as u64;
        Ok(if bytes.is_empty() { Step::End } else { Step::Data(bytes.into()) })
    }
}

impl LocalFile {
    /// Opens a regular file and reads its first block. The bytes are counted in `progress`, and subtracted again if the
    /// transfer does not complete.
    ///
    /// # Errors
    /// As open(2), naming the file.
    pub async fn open(
        path: &Path,
        owners: bool,
        progress: Option<Arc<Progress>>,
    ) -> Result<Opened> {
        LocalFile::open_on(None, path, owners, progress).await
    }

    /// Like [`LocalFile::open`], on `queue` if there is one.
    pub(crate) async fn open_on(
        queue: Option<&BlockingQueue>,
        path: &Path,
        owners: bool,
        progress: Option<Arc<Progress>>,
    ) -> Result<Opened> {
        let name = path.to_path_buf();
        let open = move || {
            // A pipe that took the file's place must not block the open.
            use std::os::unix::fs::OpenOptionsExt;
            File::options()
                .read(true)
                .custom_flags(rustix::fs::OFlags::NONBLOCK.bits() as i32)
                .open(name)
        };
        LocalFile::start_on(queue, path, open, owners, progress).await
    }

    /// Like [`LocalFile::open`] for a file that `open` returns. `path` is used in messages.
    ///
    /// # Errors
    /// As [`LocalFile::open`].
    pub async fn start(
        path: &Path,
        open: impl FnOnce() -> io::Result<File> + Send + 'static,
        owners: bool,
        progress: Option<Arc<Progress>>,
    ) -> Result<Opened> {
        LocalFile::start_on(None, path, open, owners, progress).await
    }

    async fn start_on(
        queue: Option<&BlockingQueue>,
        path: &Path,
        open: impl FnOnce() -> io::Result<File> + Send + 'static,
        owners: bool,
        progress: Option<Arc<Progress>>,
    ) -> Result<Opened> {
        let path = path.to_path_buf();
        let opened = run_on(queue, move || {
            let file = open()?;
            let meta = file.metadata()?;
            if !meta.is_file() {
                return Err(io::Error::other("not a regular file"));
            }
            let xattrs = xattrs::read_with_rest(&file, owners)?;
            let mut cursor = Cursor {
                // Preallocated space counts as blocks, but can be skipped like a hole.
                sparse: meta.len() > READ_LEN || meta.blocks() * 512 < meta.len(),
                file,
                meta: meta.clone(),
                at: 0,
                data_until: 0,
                ended: false,
                changed: false,
            };
            let first = cursor.step()?;
            Ok((cursor.into_rest(), first, meta, xattrs))
        });
        let (rest, first, meta, (xattrs, left_out)) = opened
            .await?
            .map_err(|error| local_error(&path, "read", error))?;
        let mut file = LocalFile {
            path,
            pieces: VecDeque::new(),
            next: None,
            progress,
            counted: 0,
            finished: false,
            changed: false,
        };
        file.handle(rest, first);
        Ok(Opened {
            file,
            meta,
            xattrs,
            left_out,
        })
    }

    fn handle(&mut self, rest: Rest, step: Step) {
        match step {
            Step::End => {}
            Step::Zeros(len) => self.pieces.push_back(Piece::Zeros(len)),
            Step::Data(bytes) => self.pieces = cut_zeros(bytes),
        }
        let mut cursor = match rest {
            Rest::More(cursor) => cursor,
            Rest::Ended { changed } => {
                self.changed = changed;
                return;
            }
        };
        self.next = Some(task::spawn_blocking(move || {
            let step = cursor.step();
            (cursor.into_rest(), step)
        }));
    }

    /// Ends a completed transfer, so that its bytes stay counted.
    ///
    /// # Errors
    /// `Busy` if the file was modified meanwhile, so that the data read may mix several versions.
    pub fn finish(&mut self) -> Result<()> {
        self.finished = true;
        if !self.changed {
            return Ok(());
        }
        let text = format!(
            "{}: changed while it was read; the data read was stored: put it again when it is not being written",
            self.path.display()
        );
        Err(Error::new(Code::Busy, text))
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if let (Some(progress), false) = (&self.progress, self.finished) {
            progress.bytes.fetch_sub(self.counted, Ordering::Relaxed);
        }
    }
}

impl Source for &mut LocalFile {
    async fn next(&mut self) -> Result<Option<Piece>> {
        loop {
            if let Some(piece) = self.pieces.pop_front() {
                let len = match &piece {
                    Piece::Data(bytes) => bytes.len() as u64,
                    Piece::Zeros(len) => *len,
                };
                self.counted += len;
                if let Some(progress) = &self.progress {
                    Progress::add(&progress.bytes, len);
                }
                return Ok(Some(piece));
            }
            let Some(next) = self.next.take() else {
                return Ok(None);
            };
            let (rest, step) = next
                .await
                .map_err(|error| Error::bug("a file read task failed").with_source(error))?;
            let step = step.map_err(|error| local_error(&self.path, "read", error))?;
            self.handle(rest, step);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Seek, Write};
    use std::os::unix::fs::FileExt;

    async fn pieces(path: &Path) -> Vec<Piece> {
        let mut file = LocalFile::open(path, false, None).await.unwrap().file;
        let mut source = &mut file;
        let mut all = Vec::new();
        while let Some(piece) = source.next().await.unwrap() {
            all.push(piece);
        }
        all
    }

    fn content(pieces: &[Piece]) -> Vec<u8> {
        let mut all = Vec::new();
        for piece in pieces {
            match piece {
                Piece::Data(bytes) => all.extend_from_slice(bytes),
                Piece::Zeros(len) => all.resize(all.len() + *len as usize, 0),
            }
        }
        all
    }

    #[tokio::test]
    async fn a_sparse_file_is_read_without_its_holes_and_whole() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sparse");
        let mut file = File::create(&path).unwrap();
        file.write_all(b"begin").unwrap();
        file.seek(io::SeekFrom::Start((5 << 20) + 4_096)).unwrap();
        file.write_all(&[7; 100_000]).unwrap();
        file.set_len(9 << 20).unwrap();
        drop(file);
        let pieces = pieces(&path).await;
        assert!(content(&pieces) == std::fs::read(&path).unwrap());
        let data: usize = pieces
            .iter()
            .map(|piece| match piece {
                Piece::Data(bytes) => bytes.len(),
                Piece::Zeros(_) => 0,
            })
            .sum();
        assert!(data <= 5 * BLOCK_LEN, "{data}");
    }

    #[tokio::test]
    async fn a_file_that_is_modified_while_it_is_read_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let touched = File::create(&path).unwrap();
        for len in [1_000, 3 << 20] {
            std::fs::write(&path, vec![1; len]).unwrap();
            for (to, failed) in [(len as u64, false), (len as u64, true), (9 << 20, true)] {
                let mut file = LocalFile::open(&path, false, None).await.unwrap().file;
                // A short one has been read by now.
                let event = failed && len > 1_000;
                if failed {
                    touched.set_len(to).unwrap();
                    touched.set_modified(std::time::UNIX_EPOCH).unwrap();
                }
                let mut source = &mut file;
                while source.next().await.unwrap().is_some() {}
                let finished = file.finish();
                assert_eq!(finished.is_err(), event, "{len} to {to}");
                if let Err(error) = finished {
                    assert!(error.text.contains("file: changed while"), "{error}");
                }
                std::fs::write(&path, vec![1; len]).unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_file_that_shrinks_while_it_is_read_fails_and_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        for sparse in [false, true] {
            let file = File::create(&path).unwrap();
            if !sparse {
                std::fs::write(&path, vec![1; 9 << 20]).unwrap();
            }
            file.set_len(9 << 20).unwrap();
            file.write_all_at(b"x", 5 << 20).unwrap();
            let mut reading = LocalFile::open(&path, false, None).await.unwrap().file;
            file.set_len(3).unwrap();
            let mut source = &mut reading;
            let error = loop {
                match source.next().await {
                    Ok(piece) => assert!(piece.is_some(), "it ended as if nothing had been"),
                    Err(error) => break error,
                }
            };
            assert!(
                error
                    .text
                    .contains("file: cannot read: it shrank from 9437184 to 3 bytes"),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn kernel_files_are_read_whole_whatever_their_length_says() {
        for path in [
            "/proc/version",
            "/proc/filesystems",
            "/sys/devices/system/cpu/possible",
        ] {
            let expected = std::fs::read(path).unwrap();
            assert_ne!(
                std::fs::metadata(path).unwrap().len(),
                expected.len() as u64
            );
            assert_eq!(content(&pieces(Path::new(path)).await), expected, "{path}");
        }
    }

    #[tokio::test]
    async fn reading_ends_although_the_file_grows_faster() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        std::fs::write(&path, vec![1; 4 << 20]).unwrap();
        let mut log = File::options().append(true).open(&path).unwrap();
        let mut file = LocalFile::open(&path, false, None).await.unwrap().file;
        let (mut source, mut count) = (&mut file, 0);
        while source.next().await.unwrap().is_some() {
            log.write_all(&vec![2; 2 << 20]).unwrap();
            count += 1;
            assert!(count < 10, "it follows the writer");
        }
        assert_eq!(file.finish().unwrap_err().code, Code::Busy);
    }

    #[tokio::test]
    async fn files_around_the_length_of_a_read_are_whole() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        for len in [0, 1, (1 << 20) - 1, 1 << 20, (1 << 20) + 1, 3 << 20] {
            let bytes: Vec<u8> = (0..len).map(|at: usize| (at % 251) as u8 + 1).collect();
            std::fs::write(&path, &bytes).unwrap();
            assert!(content(&pieces(&path).await) == bytes, "{len}");
        }
    }
}
