//! Files as objects, for gateways to object protocols. A put, a delete and a lookup each take one metadata request
//! within a shard.
//!
//! See [`quarry_common::wire::meta::object`] for how keys map to paths.

use crate::client::Client;
use crate::client::files::publish::PublishOptions;
use crate::context::attr_of;
use crate::data::assembler::{Assembler, Batch, Written};
use crate::file::extents::Window;
use crate::file::source::{BoxedSource, Buffered};
use crate::file::{Piece, Reader, SequentialReader};
use crate::meta::expect_reply;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::limits::EXTENTS_PER_COMMAND_MAX;
use quarry_common::wire::meta::border::{Border, Goal};
use quarry_common::wire::meta::files::{FileRead, FileReply};
use quarry_common::wire::meta::object::{
    ObjectAccess, ObjectLookup, ObjectOp, ObjectPath, ObjectPut, USUAL_UMASK,
};
use quarry_common::wire::meta::{Attr, Contents, Expected, ExtentPage, Op, Read, ReadReply, View};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The bytes of holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Contents up to this length are kept until they are committed, in case they were written for the wrong shard.
const KEPT_LEN_MAX: u64 = 1 << 20;

/// After this long a [`Place`] is looked up again, because a directory above it may have been moved or closed.
const PLACE_TTL: Duration = Duration::from_secs(1);

/// The most borders between shards that are followed to find a [`Place`].
const BORDERS_MAX: usize = 64;

/// The path of an object from the last border on, with which one shard can store it alone.
#[derive(Debug)]
struct Place {
    /// `None` if the path is not known to leave the first shard.
    path: Option<ObjectPath>,
    found_at: Instant,
}

impl Place {
    fn shard(&self) -> ShardId {
        let path = self.path.as_ref();
        path.map_or(ShardId::FIRST, |path| path.base.shard())
    }
}

/// Writes the contents of a new object to the dataservers. Dropping it discards them.
pub struct ObjectWriter {
    assembler: Assembler,
    /// The ranges that [`ObjectWriter::drain`] has made durable.
    written: Vec<Written>,
    size: u64,
    place: Place,
    kept: Option<Buffered>,
}

/// Contents that are durable but not visible yet. Dropping them before [`Client::put_object`] discards them.
#[derive(Debug)]
pub struct StagedObject {
    written: Vec<Written>,
    size: u64,
    /// The chunks belong to this place's shard.
    place: Place,
    /// All contents, if they are short.
    kept: Option<Buffered>,
}

/// Reads a range of one version of a file, with read-ahead.
pub struct ObjectReader {
    reader: Arc<Reader>,
    pieces: SequentialReader,
    version: Version,
    /// The bytes that have not been returned yet.
    left: u64,
    /// How many of them belong to the current hole.
    zeros: u64,
    /// The end of the range, and of the part that `pieces` reads.
    end: u64,
    pieces_end: u64,
    /// `pieces` does not read across a multiple of this.
    step: u64,
}

impl ObjectWriter {
    /// Appends data. Waits while too much of it is not durable yet.
    ///
    /// # Errors
    /// The failure of an earlier write, such as `ClusterFull`.
    pub async fn write(&mut self, bytes: Bytes) -> Result<()> {
        let offset = self.size;
        self.size += bytes.len() as u64;
        match &mut self.kept {
            Some(kept) if self.size <= KEPT_LEN_MAX => kept.0.push_back(Piece::Data(bytes.clone())),
            kept => *kept = None,
        }
        self.assembler.write(offset, bytes).await
    }

    /// Makes the data so far durable, which frees its memory and its streams. More can follow, in a new chunk.
    #[doc(hidden)]
    pub async fn drain(&mut self) -> Result<()> {
        if self.size > 0 {
            self.kept = None;
            self.written.extend(self.assembler.take().await?);
        }
        Ok(())
    }

    /// Waits until all data is durable.
    ///
    /// # Errors
    /// Same as [`ObjectWriter::write`].
    pub async fn finish(mut self) -> Result<StagedObject> {
        self.written.extend(self.assembler.take().await?);
        Ok(StagedObject {
            written: self.written,
            size: self.size,
            place: self.place,
            kept: self.kept,
        })
    }
}

impl StagedObject {
    /// Returns the value for [`ObjectPut::contents`].
    pub fn contents(&self) -> Contents {
        let Batch { extents, receipts } = Batch::of(&self.written);
        Contents::Extents {
            size: self.size,
            extents,
            receipts,
        }
    }
}

impl ObjectReader {
    /// Discards the read-ahead, and goes back by `unused` bytes. From then on, it reads at most `step` bytes ahead.
    #[doc(hidden)]
    pub fn restart(&mut self, unused: u64, step: u64) {
        (self.left, self.zeros, self.step) = (self.left + unused, 0, step);
        let offset = self.end - self.left;
        self.pieces_end = (offset - offset % step).saturating_add(step).min(self.end);
        self.pieces = SequentialReader::new(self.reader.clone(), offset..self.pieces_end);
    }

    /// Returns the next bytes, or `None` at the end of the range.
    ///
    /// # Errors
    /// `Changed` if the file was modified in place, so bytes of two versions are never mixed; otherwise the same as
    /// [`Reader::read_at`]. A file that is deleted or replaced stays readable.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        while self.left > 0 {
            let bytes = if self.zeros > 0 {
                let len = self.zeros.min(ZEROS.len() as u64);
                self.zeros -= len;
                Bytes::from_static(&ZEROS[..len as usize])
            } else {
                if self.end - self.left == self.pieces_end {
                    self.restart(0, self.step);
                }
                let piece = self.pieces.next().await?;
                match piece.filter(|_| self.reader.is_all_of(self.version)) {
                    Some(Piece::Data(bytes)) => bytes,
                    Some(Piece::Zeros(len)) => {
                        self.zeros = len;
                        continue;
                    }
                    None => {
                        let text = "the file was modified while it was being read: read it again";
                        return Err(Error::new(Code::Changed, text));
                    }
                }
            };
            self.left = self.left.saturating_sub(bytes.len() as u64);
            return Ok(Some(bytes));
        }
        Ok(None)
    }
}

impl Client {
    /// Looks up an object, and returns it with its metadata.
    ///
    /// # Errors
    /// `NotFound` if the bucket is missing; `AccessDenied` if a directory on the way cannot be searched.
    pub async fn find_object(&self, path: &ObjectPath) -> Result<ObjectLookup> {
        let view = self.view();
        let read = FileRead::Object(path.clone());
        let reply = self.read(Read::Files { view, read }).await?;
        expect_reply!(reply, ReadReply::Files(FileReply::Object(lookup)) => *lookup, "an object")
    }

    /// Starts to read `range`, which lies within the file that `attr` describes. `extents` are those that
    /// [`Client::find_object`] has just returned, and save a request.
    ///
    /// # Errors
    /// Same as [`Reader::new`].
    pub fn read_object(
        &self,
        attr: &Attr,
        extents: Option<ExtentPage>,
        range: Range<u64>,
    ) -> Result<ObjectReader> {
        let reader = Reader::new(self.clone(), attr.inode, format!("inode {}", attr.inode))?;
        let reader = Arc::new(reader.with_extents(extents.map(|page| Window::whole(page, None))));
        self.note_read_of(attr);
        Ok(ObjectReader {
            left: range.end.saturating_sub(range.start),
            end: range.end,
            pieces_end: range.end,
            step: u64::MAX,
            pieces: SequentialReader::new(reader.clone(), range),
            reader,
            version: attr.data_version,
            zeros: 0,
        })
    }

    /// Starts to write the contents of a new object at `path`. In a cluster with several shards, look up a path with
    /// [`Client::find_object`] before writing more than 1 MiB, or the first such put may have to be repeated.
    pub async fn object_writer(&self, path: &ObjectPath) -> ObjectWriter {
        let place = self.place_object(path).await;
        ObjectWriter {
            assembler: Assembler::new(self.context.data(), place.shard()),
            written: Vec::new(),
            size: 0,
            place,
            kept: Some(Buffered::default()),
        }
    }

    /// Follows an object's path across shards. This is only a guess, so the put reports any error.
    async fn place_object(&self, path: &ObjectPath) -> Place {
        let path = if self.is_sharded() {
            Box::pin(self.after_last_border(path)).await
        } else {
            None
        };
        let found_at = Instant::now();
        Place { path, found_at }
    }

    async fn after_last_border(&self, path: &ObjectPath) -> Option<ObjectPath> {
        let view = View::Live;
        let read = FileRead::Object(path.clone());
        let mut shard = path.base.shard();
        let mut read = Read::Files { view, read };
        let mut last = None;
        for _ in 0..BORDERS_MAX {
            let Ok(ReadReply::Border(border)) = self.context.read_in(shard, read).await else {
                break;
            };
            let Border::Path(cursor) = *border else {
                break;
            };
            let Goal::Object(below) = &cursor.goal else {
                break;
            };
            let relative = cursor.rest.iter().skip_while(|byte| **byte == b'/');
            last = Some(ObjectPath {
                base: cursor.at,
                bucket: relative.copied().collect(),
                key: below.key.clone(),
            });
            (shard, read) = (cursor.at.shard(), cursor.into_read(view));
        }
        last
    }

    /// Creates or replaces an object atomically. `pending` holds its uploaded contents, if they are new. Small objects
    /// that are put concurrently share a request.
    ///
    /// # Errors
    /// Those of [`ObjectOp::Put`] and [`Client::mutate`]. If [`is_upload_retryable`](crate::is_upload_retryable) says
    /// so, nothing was changed and the contents must be written again. `CrossDevice` if the object cannot share the
    /// chunks of [`Contents::Shared`].
    pub async fn put_object(&self, put: ObjectPut, pending: Option<StagedObject>) -> Result<Attr> {
        self.put_object_with(put, None, pending).await
    }

    /// Like [`Client::put_object`], for a file that may have permissions of its own.
    #[doc(hidden)]
    pub async fn put_object_with(
        &self,
        put: ObjectPut,
        access: Option<ObjectAccess>,
        pending: Option<StagedObject>,
    ) -> Result<Attr> {
        let found;
        let place = match &pending {
            Some(pending) if pending.place.found_at.elapsed() < PLACE_TTL => &pending.place,
            _ => {
                found = self.place_object(&put.path).await;
                &found
            }
        };
        let fits_one_command = |pending: &StagedObject| {
            pending.place.shard() == place.shard()
                && pending.written.len() <= EXTENTS_PER_COMMAND_MAX
        };
        if pending.as_ref().is_none_or(fits_one_command) {
            let mut direct = put.clone();
            if let Some(path) = &place.path {
                direct.path = path.clone();
            }
            let is_misplaced = |code| match code {
                Code::CrossDevice => true,
                Code::Stale | Code::NotFound | Code::NotDirectory => place.path.is_some(),
                _ => false,
            };
            match self.context.commit(direct.into_op(access.clone())).await {
                Err(error) if is_misplaced(error.code) => {}
                // The chunks had to stay open until here.
                reply => return attr_of(reply?),
            }
        }
        Box::pin(self.put_in_steps(put, access, pending)).await
    }

    /// Puts an object by way of an unnamed file: a transaction across shards carries no receipts, and one command only
    /// so many.
    async fn put_in_steps(
        &self,
        mut put: ObjectPut,
        access: Option<ObjectAccess>,
        pending: Option<StagedObject>,
    ) -> Result<Attr> {
        let Some(pending) = pending.filter(|pending| pending.size > 0) else {
            return attr_of(self.mutate(put.into_op(access)).await?);
        };
        let dir = self.find_object(&put.path).await?.dir;
        let inode = self.create_unnamed(dir, 0o600).await?.inode;
        put.contents = Contents::Unnamed(inode);
        let stored = match self.fill_object(dir, inode, pending).await {
            Ok(()) => self.mutate(put.into_op(access)).await.and_then(attr_of),
            Err(error) => Err(error),
        };
        if stored.is_err() {
            self.release_unnamed_later(vec![inode]);
        }
        stored
    }

    /// Gives pending contents to an unnamed file that was created in `dir`.
    async fn fill_object(&self, dir: InodeId, inode: InodeId, pending: StagedObject) -> Result<()> {
        if pending.place.shard() == inode.shard() {
            return self
                .commit_invisible(inode, &pending.written, Some(pending.size))
                .await;
        }
        let Some(kept) = pending.kept else {
            let text = "the object's directory is now in another shard: send the object again";
            return Err(Error::new(Code::Stale, text));
        };
        self.fill_unnamed(
            dir,
            inode,
            BoxedSource::new(kept),
            &PublishOptions::default(),
        )
        .await
    }

    /// Deletes an object if it exists. The request is submitted by the call, and concurrent ones share a request.
    ///
    /// # Errors
    /// Those of [`ObjectOp::Delete`] and [`Client::mutate`].
    pub fn delete_object(
        &self,
        path: ObjectPath,
        expected: Option<Expected>,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        let deleted = self.mutate_grouped(Op::Object(ObjectOp::Delete { path, expected }));
        async move { deleted.await.map(drop) }
    }

    /// Like [`Client::delete_object`], for objects that are put with `umask`. A cluster below feature level 3 ignores it.
    ///
    /// # Errors
    /// Same as [`Client::delete_object`].
    #[doc(hidden)]
    pub async fn delete_object_with_umask(
        &self,
        path: ObjectPath,
        expected: Option<Expected>,
        umask: u16,
    ) -> Result<()> {
        if umask != USUAL_UMASK {
            let path = path.clone();
            let delete = ObjectOp::DeleteWithUmask {
                path,
                expected,
                umask,
            };
            match self.mutate_grouped(Op::Object(delete)).await {
                Err(error) if error.code == Code::NotSupported => {}
                deleted => return deleted.map(drop),
            }
        }
        self.delete_object(path, expected).await
    }
}
