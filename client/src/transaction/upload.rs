//! Uploads the files of a transaction to unnamed inodes, and deletes those if it is not committed.

use super::Upload;
use crate::client::Client;
use crate::client::files::publish::PublishOptions;
use crate::file::progress::Progress;
use crate::file::source::{BoxedSource, Piece, ReaderSource, Source};
use crate::tree::local::{LocalFile, Opened};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, NewMode, Op, Staged, XattrMode};
use std::collections::VecDeque;
use std::io::{Cursor, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::io::AsyncRead;

/// A file that is ready to get its name.
pub(super) struct PendingFile {
    pub contents: Staged,
    pub mode: NewMode,
    pub mtime: Option<Nanos>,
}

/// The unnamed inodes of one attempt to commit. Dropping this deletes them.
pub(super) struct PendingFiles {
    client: Client,
    progress: Option<Arc<Progress>>,
    unnamed: Mutex<Vec<InodeId>>,
}

enum Origin {
    Local(Box<LocalFile>, PathBuf),
    Stream(ReaderSource<Box<dyn AsyncRead + Send + Unpin>>),
}

/// The contents of a file, whose first pieces may have been read already.
struct Input {
    head: VecDeque<Piece>,
    origin: Origin,
}

impl Input {
    async fn read(&mut self) -> Result<Option<Piece>> {
        match &mut self.origin {
            Origin::Local(file, _) => Source::next(&mut &mut **file).await,
            Origin::Stream(stream) => stream.next().await,
        }
    }

    /// Returns all of the contents if they fit inline. The pieces that it reads remain available.
    async fn read_if_small(&mut self) -> Result<Option<Vec<u8>>> {
        let mut all = Vec::new();
        while let Some(piece) = self.read().await? {
            self.head.push_back(piece.clone());
            match piece {
                Piece::Data(bytes) if all.len() + bytes.len() <= INLINE_LEN_MAX => {
                    all.extend(bytes)
                }
                _ => return Ok(None),
            }
        }
        Ok(Some(all))
    }

    /// Fails if a local file was written while it was read.
    fn finish(&mut self) -> Result<()> {
        let Origin::Local(file, path) = &mut self.origin else {
            return Ok(());
        };
        file.finish().map_err(|error| {
            let text = format!(
                "{}: changed while it was read: try again when it is not being written",
                path.display()
            );
            Error::new(error.code, text)
        })
    }
}

impl Source for &mut Input {
    async fn next(&mut self) -> Result<Option<Piece>> {
        match self.head.pop_front() {
            Some(piece) => Ok(Some(piece)),
            None => self.read().await,
        }
    }
}

/// Checks that a local path is a regular file that can be read.
pub(super) async fn check_local(path: PathBuf) -> Result<()> {
    let refuse = |code, why: &str| Error::new(code, format!("{}: {why}", path.display()));
    let opened = match tokio::fs::metadata(&path).await {
        Ok(meta) if meta.is_dir() => {
            let why = "is a directory: a transaction uploads single files";
            return Err(refuse(Code::IsDirectory, why));
        }
        Ok(meta) if !meta.is_file() => return Err(refuse(Code::Invalid, "not a regular file")),
        Ok(_) => tokio::fs::File::open(&path).await.map(drop),
        Err(error) => Err(error),
    };
    opened.map_err(|error| {
        let code = match error.kind() {
            ErrorKind::NotFound => Code::NotFound,
            ErrorKind::PermissionDenied => Code::AccessDenied,
            _ => Code::Io,
        };
        refuse(code, &format!("cannot read: {error}"))
    })
}

impl PendingFiles {
    pub fn new(client: Client, progress: Option<Arc<Progress>>) -> PendingFiles {
        PendingFiles {
            client,
            progress,
            unnamed: Mutex::default(),
        }
    }

    fn unnamed(&self) -> MutexGuard<'_, Vec<InodeId>> {
        lock(&self.unnamed)
    }

    /// Records that all files have got their names.
    pub fn handle_committed(&self) {
        self.unnamed().clear();
    }

    /// Uploads the file that is to appear at `path`.
    pub async fn add(&self, path: &[u8], upload: Upload) -> Result<PendingFile> {
        let stream = |reader: Box<dyn AsyncRead + Send + Unpin>, mode: NewMode| {
            (
                Origin::Stream(ReaderSource::new(reader)),
                mode,
                None,
                Vec::new(),
            )
        };
        let is_spooled = matches!(upload, Upload::Spooled(_));
        let (origin, mode, mtime, xattrs) = match upload {
            Upload::Bytes(bytes, mode) => stream(Box::new(Cursor::new(bytes)), mode),
            Upload::Reader(reader, mode) => stream(reader, mode),
            Upload::File(local) | Upload::Spooled(local) => {
                let Opened {
                    file, meta, xattrs, ..
                } = LocalFile::open(&local, false, None).await?;
                let mode = NewMode::from((meta.mode() & 0o7777) as u16);
                let mode = if is_spooled { mode.keeping_access() } else { mode };
                let mtime = Nanos::from_parts(meta.mtime(), meta.mtime_nsec() as u32);
                (
                    Origin::Local(Box::new(file), local),
                    mode,
                    Some(mtime),
                    xattrs,
                )
            }
        };
        let head = VecDeque::new();
        let mut input = Input { head, origin };
        let contents = match input.read_if_small().await? {
            Some(bytes) if xattrs.is_empty() => {
                if let Some(progress) = &self.progress {
                    Progress::add(&progress.bytes, bytes.len() as u64);
                }
                Staged::Inline(bytes)
            }
            _ => Staged::Unnamed(self.upload(path, &mut input, xattrs).await?),
        };
        input.finish()?;
        Ok(PendingFile {
            contents,
            mode,
            mtime,
        })
    }

    async fn upload(
        &self,
        path: &[u8],
        input: &mut Input,
        xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> Result<InodeId> {
        let (parent, inode) = self.create_near(path).await?;
        self.unnamed().push(inode);
        for (name, value) in xattrs {
            let mode = XattrMode::Set;
            let set = Op::SetXattr {
                inode,
                name,
                value,
                mode,
            };
            self.client.mutate(set).await?;
        }
        let options = PublishOptions {
            progress: self.progress.clone(),
            ..PublishOptions::default()
        };
        let input = BoxedSource::new(input);
        let filled = self.client.fill_unnamed(parent, inode, input, &options);
        filled.await.map(|()| inode)
    }

    /// Creates an unnamed file in the nearest directory on the way to `path` that exists and is writable. The
    /// transaction may yet create or replace the ones below it.
    async fn create_near(&self, path: &[u8]) -> Result<(InodeId, InodeId)> {
        let mut refusal = None;
        let mut candidates = Vec::new();
        match self.client.resolve(path, true).await {
            Ok(found) => {
                let directory = found.attr.filter(|attr| attr.kind == FileKind::Directory);
                candidates.extend(directory.map(|attr| attr.inode));
                candidates.push(found.parent.inode);
            }
            Err(error) if is_unusable(&error) => {}
            Err(error) => return Err(error),
        }
        let mut end = path.len();
        loop {
            for parent in std::mem::take(&mut candidates) {
                match self.client.create_unnamed(parent, 0o600).await {
                    Ok(created) => return Ok((parent, created.inode)),
                    Err(error) if is_unusable(&error) => refusal = refusal.or(Some(error)),
                    Err(error) => return Err(error),
                }
            }
            let Some(slash) = path[..end].iter().rposition(|byte| *byte == b'/') else {
                let missing = || Error::new(Code::NotFound, "no directory of the path exists");
                return Err(refusal.unwrap_or_else(missing));
            };
            end = slash;
            match self.client.stat(&path[..=slash]).await {
                Ok(directory) => candidates.push(directory.inode),
                Err(error) if is_unusable(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether an error only rules out one directory as the parent of a pending file.
fn is_unusable(error: &Error) -> bool {
    use Code::{AccessDenied, NotDirectory, NotFound, Stale, TooManySymlinks};
    matches!(
        error.code,
        NotFound | NotDirectory | AccessDenied | TooManySymlinks | Stale
    )
}

impl Drop for PendingFiles {
    fn drop(&mut self) {
        let unnamed = std::mem::take(&mut *self.unnamed());
        if !unnamed.is_empty() {
            self.client.release_unnamed_later(unnamed);
        }
    }
}
