//! Files as objects, for gateways to object protocols. A put, a delete and a lookup each take one metadata request.
//!
//! See [`quarry_common::wire::meta::object`] for how keys map to paths.

use crate::client::Client;
use crate::context::attr_of;
use crate::data::assembler::{Assembler, Batch, Written};
use crate::file::extents::Window;
use crate::file::{Piece, Reader, SequentialReader};
use crate::meta::unexpected;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::Version;
use quarry_common::wire::meta::files::{FileRead, FileReply};
use quarry_common::wire::meta::object::{ObjectLookup, ObjectOp, ObjectPath, ObjectPut};
use quarry_common::wire::meta::{Attr, Contents, Expected, ExtentPage, Op, Read, ReadReply};
use std::ops::Range;
use std::sync::Arc;

/// The bytes of holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Writes the contents of a new object to the dataservers. Dropping it discards them.
///
/// All contents are committed by one mutation, which has space for about 60 GiB.
pub struct ObjectWriter {
    assembler: Assembler,
    size: u64,
}

/// Contents that are durable but not visible yet. Dropping them before [`Client::put_object`] discards them.
#[derive(Debug)]
pub struct StagedObject {
    written: Vec<Written>,
    size: u64,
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
}

impl ObjectWriter {
    /// Appends data. Waits while too much of it is not durable yet.
    ///
    /// # Errors
    /// The failure of an earlier write, such as `ClusterFull`.
    pub async fn write(&mut self, bytes: Bytes) -> Result<()> {
        let offset = self.size;
        self.size += bytes.len() as u64;
        self.assembler.write(offset, bytes).await
    }

    /// Waits until all data is durable.
    ///
    /// # Errors
    /// Same as [`ObjectWriter::write`].
    pub async fn finish(mut self) -> Result<StagedObject> {
        Ok(StagedObject {
            written: self.assembler.take().await?,
            size: self.size,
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
    /// Looks for an object, and returns it with its metadata.
    ///
    /// # Errors
    /// `NotFound` if the bucket is missing; `AccessDenied` if a directory on the way cannot be searched.
    pub async fn find_object(&self, path: &ObjectPath) -> Result<ObjectLookup> {
        let (view, read) = (self.view(), FileRead::Object(path.clone()));
        match self.read(Read::Files { view, read }).await? {
            ReadReply::Files(FileReply::Object(lookup)) => Ok(*lookup),
            _ => Err(unexpected("an object")),
        }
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
            pieces: SequentialReader::new(reader.clone(), range),
            reader,
            version: attr.data_version,
            zeros: 0,
        })
    }

    /// Starts to write the contents of a new object.
    pub fn object_writer(&self) -> ObjectWriter {
        ObjectWriter {
            assembler: Assembler::new(self.context.shared.data.clone()),
            size: 0,
        }
    }

    /// Creates or replaces an object atomically. `staged` is where its contents come from, if they are new. Small
    /// objects that are put concurrently share a request.
    ///
    /// # Errors
    /// Those of [`ObjectOp::Put`] and [`Client::mutate`]. If [`is_upload_retryable`](crate::is_upload_retryable) says
    /// so, nothing was changed and the contents must be written again.
    pub async fn put_object(&self, put: ObjectPut, staged: Option<StagedObject>) -> Result<Attr> {
        let reply = self.context.commit(put.into()).await;
        // The chunks had to stay open until the commit was answered.
        drop(staged);
        attr_of(reply?)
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
}
