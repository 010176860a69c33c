//! Uploads a file from a series of Python buffers. The file appears only if all of them arrived and `finish` is called.

use crate::buffer::Lent;
use crate::reader::not_a_file;
use crate::runtime::{ProcessLocal, flatten, run};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use quarry_client::{Client, Piece, PublishOptions, Source, escaped};
use quarry_common::wire::meta::{FileKind, NewMode};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;

/// The length of the pieces in which data is passed on, which is that of a frame on the wire.
const PIECE_LEN: usize = 1 << 20;

/// Pieces that may wait for the upload before a write blocks.
const QUEUED_PIECES_MAX: usize = 4;

/// The receiving end of an upload. `None` marks the end of the file, and a closed channel abandons the upload.
struct Queue(mpsc::Receiver<Option<Piece>>);

impl Source for Queue {
    async fn next(&mut self) -> Result<Option<Piece>> {
        self.0.recv().await.ok_or_else(abandoned)
    }
}

fn abandoned() -> Error {
    let text = "nothing was stored, because an earlier write failed or was interrupted";
    Error::new(Code::Io, text)
}

/// An upload in progress. Dropping it abandons the upload.
struct Upload {
    queue: mpsc::Sender<Option<Piece>>,
    task: JoinHandle<Result<()>>,
}

impl Upload {
    async fn start(client: Client, path: Vec<u8>, umask: u16, replace: bool) -> Result<Upload> {
        let name = escaped(&path);
        let place = client.resolve_through(&path).await?;
        match &place.attr {
            Some(_) if !replace => {
                return Err(Error::new(Code::Exists, format!("{name}: already exists")));
            }
            Some(attr) if attr.kind != FileKind::File => return Err(not_a_file(&name, attr)),
            _ => {}
        }
        let mode = NewMode { bits: 0o666, umask }.keeping_access();
        let options = PublishOptions {
            mode: mode.replacing(place.attr.as_ref()),
            replace,
            ..PublishOptions::default()
        };
        let (queue, pieces) = mpsc::channel(QUEUED_PIECES_MAX);
        let client = client.until_restore();
        let task = tokio::spawn(async move {
            let parent = place.parent.inode;
            let publish = client.publish_at(parent, &place.name, Queue(pieces), &options);
            let published = Box::pin(publish).await;
            published.map(drop).map_err(|error| error.context(name))
        });
        Ok(Upload { queue, task })
    }

    async fn send(self, piece: Option<Piece>) -> Result<Upload> {
        if self.queue.send(piece).await.is_ok() {
            return Ok(self);
        }
        flatten(self.task.await)?;
        Err(Error::bug("an upload ended before its data"))
    }
}

/// A file that is being written. If it is dropped before `finish`, nothing is stored.
#[pyclass(frozen, module = "quarry._native")]
pub(crate) struct FileWriter {
    /// Taken during a call, so that one that fails or is cancelled abandons the upload.
    upload: ProcessLocal<Arc<Mutex<Option<Upload>>>>,
}

impl FileWriter {
    pub(crate) fn create(
        py: Python<'_>,
        client: Client,
        path: Vec<u8>,
        umask: u16,
        replace: bool,
    ) -> PyResult<FileWriter> {
        let upload = run(py, Upload::start(client, path, umask, replace))?;
        let upload = ProcessLocal::new(py, Arc::new(Mutex::new(Some(upload))))?;
        Ok(FileWriter { upload })
    }
}

#[pymethods]
impl FileWriter {
    /// Adds `data` to the file. Waits while the dataservers are behind.
    fn write(&self, py: Python<'_>, data: PyBuffer<u8>) -> PyResult<()> {
        let slot = self.upload.get()?;
        // SAFETY: the buffer is only read, and that has ended when `run` returns.
        let mut lent = unsafe { Lent::of(&data) }?;
        run(py, async move {
            let mut slot = slot.lock().await;
            let mut upload = slot.take().ok_or_else(abandoned)?;
            while lent.remaining() > 0 {
                let piece = Piece::Data(lent.take(PIECE_LEN));
                upload = upload.send(Some(piece)).await?;
            }
            *slot = Some(upload);
            Ok(())
        })
    }

    /// Publishes the file. It is durable when this returns.
    fn finish(&self, py: Python<'_>) -> PyResult<()> {
        let slot = self.upload.get()?;
        run(py, async move {
            let upload = slot.lock().await.take().ok_or_else(abandoned)?;
            let upload = upload.send(None).await?;
            flatten(upload.task.await)
        })
    }
}
