//! Opening and reading files by path, and the public constructors of the file layer's types, which take a [`Client`].

mod copy_range;
mod in_doubt;
pub mod locate;
pub mod objects;
pub mod publish;
mod shared_files;
pub(crate) mod unnamed;

use crate::client::Client;
use crate::client::namespace::shown;
use crate::file::extents::Window;
use crate::file::progress::Progress;
use crate::file::{File, OpenOptions, Reader, SequentialReader, SharedFile};
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::files::{FileRead, FileReply};
use quarry_common::wire::meta::{Attr, DirEntry, FileKind, Read, ReadReply, SetAttr};
use std::ops::Range;
use std::sync::Arc;
use tokio::io::AsyncWrite;

impl Client {
    /// Opens the file at `path`.
    ///
    /// # Errors
    /// `NotFound`, `Exists`, `IsDirectory`, `AccessDenied`.
    pub async fn open(&self, path: &[u8], options: OpenOptions) -> Result<File> {
        let attr = if options.create_new {
            self.create(path, options.mode, true).await?
        } else {
            match self.stat(path).await {
                Err(error) if error.code == Code::NotFound && options.create => {
                    self.create(path, options.mode, false).await?
                }
                other => other?,
            }
        };
        self.open_attr(attr, shown(path).into_owned(), options)
            .await
    }

    /// Opens a file by inode.
    ///
    /// # Errors
    /// `Stale`, `IsDirectory`, `AccessDenied`.
    pub async fn open_inode(&self, inode: InodeId, options: OpenOptions) -> Result<File> {
        let attr = self.stat_inode(inode).await?;
        self.open_attr(attr, format!("inode {inode}"), options)
            .await
    }

    #[inline(never)]
    fn open_attr(
        &self,
        attr: Attr,
        name: String,
        options: OpenOptions,
    ) -> BoxFuture<'_, Result<File>> {
        Box::pin(async move {
            match attr.kind {
                FileKind::File => {}
                FileKind::Directory if !options.writes() => {
                    return Err(Error::new(
                        Code::IsDirectory,
                        format!("{name}: is a directory"),
                    ));
                }
                FileKind::Directory => {
                    let text = format!("{name}: is a directory and cannot be opened for writing");
                    return Err(Error::new(Code::IsDirectory, text));
                }
                _ => {
                    let text = format!("{name}: not a regular file");
                    return Err(Error::new(Code::Invalid, text));
                }
            }
            if options.writes() {
                self.context.check_writable()?;
            }
            let file = SharedFile::new(self.clone(), attr.inode, name.clone())?;
            if !options.writes() {
                self.note_read_of(&attr);
            }
            if options.truncate && options.writes() && attr.size > 0 {
                file.set_len(0).await?;
            }
            Ok(File::new(file, name, options))
        })
    }

    /// Copies the file at `path`, or a range of it, to `writer`, and returns the number of bytes written.
    ///
    /// # Errors
    /// `Io` if no replica of a chunk is readable or `writer` fails; `IsDirectory`.
    pub async fn read_to(
        &self,
        path: &[u8],
        writer: &mut (impl AsyncWrite + Unpin + Send),
        range: Option<Range<u64>>,
        progress: Option<Arc<Progress>>,
    ) -> Result<u64> {
        let reader = self.reader(path).await?;
        let range = match range {
            Some(range) => range,
            None => 0..reader.size().await?,
        };
        let sequence = SequentialReader::new(Arc::new(reader), range);
        sequence.write_to(writer, progress.as_ref()).await
    }

    /// Sends a read that also locates the contents of small files. Returns `None` if the leader is too old for it.
    pub(crate) async fn read_files(&self, read: FileRead) -> Result<Option<FileReply>> {
        let support = &self.context.shared.meta.file_reads;
        let view = self.view();
        if !support.is_likely() {
            return Ok(None);
        }
        match self.read(Read::Files { view, read }).await {
            Ok(ReadReply::Files(reply)) => Ok(Some(reply)),
            Ok(_) => Err(unexpected("attributes and extents")),
            Err(error) if error.code == Code::NotSupported => {
                support.handle_refused();
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Like [`Client::stat`], and also returns the extents of a small file.
    async fn stat_with_extents(&self, path: &[u8]) -> Result<(Attr, Option<Window>)> {
        let (base, rest) = self.begin(path)?;
        let read = FileRead::Resolve {
            base,
            path: rest.to_vec(),
        };
        let generation = Window::generation(&self.context, base);
        let reply = self.read_files(read).await;
        match reply.map_err(|error| error.context(shown(path)))? {
            Some(FileReply::File { attr, extents }) => {
                Ok((attr, extents.map(|page| Window::whole(page, generation))))
            }
            Some(_) => Err(unexpected("a resolved path")),
            None => Ok((self.stat(path).await?, None)),
        }
    }

    /// Opens a reader for the regular file at `path`.
    #[inline(never)]
    pub(crate) fn reader<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<Reader>> {
        Box::pin(async move {
            let (attr, extents) = self.stat_with_extents(path).await?;
            let name = shown(path).into_owned();
            match attr.kind {
                FileKind::File => {
                    self.note_read_of(&attr);
                    Ok(Reader::new(self.clone(), attr.inode, name)?.with_extents(extents))
                }
                FileKind::Directory => {
                    let text = format!("{name}: is a directory");
                    Err(Error::new(Code::IsDirectory, text))
                }
                _ => {
                    let text = format!("{name}: not a regular file");
                    Err(Error::new(Code::Invalid, text))
                }
            }
        })
    }

    /// Tells the prefetcher that the caller has listed `entries` of `dir`. `are_first` marks the start of a listing.
    ///
    /// If the caller then reads the small files in that order, the following ones are prefetched. Prefetching requires
    /// [`Client::subscribe_invalidations`].
    pub fn handle_listed(&self, dir: InodeId, entries: &[DirEntry], are_first: bool) {
        if self.context.snapshot_view.is_none() {
            self.prefetcher.handle_listed(dir, entries, are_first);
        }
    }
}

impl Reader {
    /// Opens an inode for reading. `name` identifies the file in error messages.
    ///
    /// # Errors
    /// `Overloaded` if the client has too many open files.
    pub fn new(client: Client, inode: InodeId, name: String) -> Result<Reader> {
        Reader::open(client.context, client.prefetcher, inode, name)
    }
}

impl SharedFile {
    /// Opens a regular file with a write-back buffer of its own, unlike [`Client::open_shared`].
    /// `name` identifies the file in error messages.
    ///
    /// # Errors
    /// `Overloaded` if the client has too many open files.
    pub fn new(client: Client, inode: InodeId, name: String) -> Result<Arc<SharedFile>> {
        let table = client.files.clone();
        Ok(table.open_private(Reader::new(client, inode, name)?))
    }

    /// Like [`SharedFile::set_attr`], but with the identity that `client` acts as. If possible, the attributes and the
    /// pending writes are committed in one mutation, so that identity must be allowed to write the file.
    ///
    /// # Errors
    /// Same as [`SharedFile::set_attr`].
    pub async fn set_attr_as(self: &Arc<Self>, client: Client, set: SetAttr) -> Result<Attr> {
        self.set_attr_with(client.context, set).await
    }
}
