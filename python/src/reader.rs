//! Reads a file into Python's memory. Read-ahead continues between calls while they are sequential.

use crate::buffer::Lent;
use crate::convert::info;
use crate::runtime::{ProcessLocal, run};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyTypeError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};
use quarry_client::{Client, Piece, Reader, SequentialReader, escaped};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, View};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use tokio::sync::Mutex;

/// A run that starts with at most this many bytes may be a record of a stride, which [`Reader::read_at`] prefetches.
const RECORD_LEN_MAX: usize = 512 << 10;

/// A run of reads of which each starts where the previous one ended.
struct Run {
    start: u64,
    position: u64,
    /// The end of the range that `pieces` covers.
    end: u64,
    pieces: SequentialReader,
    /// The rest of a piece that did not fit into the last read.
    pending: Option<Piece>,
}

impl Run {
    fn new(reader: &Arc<Reader>, offset: u64) -> Run {
        Run {
            start: offset,
            position: offset,
            end: offset,
            pieces: SequentialReader::new(reader.clone(), offset..offset),
            pending: None,
        }
    }

    /// Fills `target`, or stops at the end of the file.
    async fn fill(&mut self, reader: &Arc<Reader>, target: &mut Lent) -> Result<()> {
        if self.end == self.start && (1..=RECORD_LEN_MAX).contains(&target.remaining()) {
            let data = reader.read_at(self.start, target.remaining()).await?;
            self.position += target.put(&data) as u64;
            self.end = self.position;
            self.pieces = SequentialReader::new(reader.clone(), self.end..self.end);
            return Ok(());
        }
        // At most as much is read ahead as the run has read, so a random read fetches nothing extra.
        let wanted = target.remaining() as u64;
        let earned = self.position - self.start;
        if self.end - self.position < wanted.max(earned / 2) {
            self.end = self.position.saturating_add(wanted.max(earned));
            self.pieces.extend_to(self.end);
        }
        while target.remaining() > 0 {
            let piece = match self.pending.take() {
                Some(piece) => Some(piece),
                None => self.pieces.next().await?,
            };
            let len = match piece {
                Some(Piece::Data(data)) => {
                    let len = target.put(&data);
                    self.pending = (len < data.len()).then(|| Piece::Data(data.slice(len..)));
                    len as u64
                }
                Some(Piece::Zeros(count)) => {
                    let len = target.put_zeros(count) as u64;
                    self.pending = (len < count).then(|| Piece::Zeros(count - len));
                    len
                }
                None => {
                    self.end = self.position;
                    break;
                }
            };
            self.position += len;
        }
        Ok(())
    }
}

struct OpenFile {
    reader: Arc<Reader>,
    /// Taken during a read, so that one that fails or is cancelled leaves nothing behind.
    run: Mutex<Option<Run>>,
}

impl OpenFile {
    async fn read(self: Arc<Self>, offset: u64, mut target: Lent) -> Result<usize> {
        let previous = self.run.lock().await.take();
        let continued = previous.filter(|run| run.position == offset);
        let mut run = continued.unwrap_or_else(|| Run::new(&self.reader, offset));
        let wanted = target.remaining();
        Box::pin(run.fill(&self.reader, &mut target)).await?;
        *self.run.lock().await = Some(run);
        Ok(wanted - target.remaining())
    }
}

/// A file that is open for reading. It stays readable if it is replaced or deleted.
#[pyclass(frozen, module = "quarry._native")]
pub(crate) struct FileReader {
    file: ProcessLocal<Arc<OpenFile>>,
    attr: Attr,
}

impl FileReader {
    /// Opens `path`, or the file `inode` that had that path.
    pub(crate) fn open(
        py: Python<'_>,
        client: Client,
        path: Vec<u8>,
        inode: Option<u64>,
    ) -> PyResult<FileReader> {
        let (file, attr) = run(py, async move {
            let name = escaped(&path);
            let client = client.for_path(&path).await?;
            let attr = match inode {
                Some(inode) => {
                    let found = client.stat_inode(InodeId(inode)).await;
                    found.map_err(|error| error.context(&name))?
                }
                None => client.stat(&path).await?,
            };
            if attr.kind != FileKind::File {
                return Err(not_a_file(&name, &attr));
            }
            if matches!(client.view(), View::Live) {
                client.note_read(&client.begin_read(&attr), None);
            }
            let reader = Arc::new(Reader::new(client, attr.inode, name)?);
            let run = Mutex::new(None);
            Ok((Arc::new(OpenFile { reader, run }), attr))
        })?;
        let file = ProcessLocal::new(py, file)?;
        Ok(FileReader { file, attr })
    }
}

/// The error for an entry that is not a regular file.
pub(crate) fn not_a_file(name: &str, attr: &Attr) -> Error {
    match attr.kind {
        FileKind::Directory => Error::new(Code::IsDirectory, format!("{name}: is a directory")),
        _ => Error::new(Code::Invalid, format!("{name}: not a regular file")),
    }
}

#[pymethods]
impl FileReader {
    /// Returns the attributes that the file had when it was opened.
    fn info<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        info(py, &self.attr)
    }

    /// Fails if the metadata was restored after the file was opened.
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        match self.file.get()?.reader.check_not_restored() {
            Ok(()) => Ok(()),
            failed => run(py, async move { failed }),
        }
    }

    /// Fills `buffer` from `offset`, and returns the number of bytes, which is less only at the end of the file.
    fn read_into(&self, py: Python<'_>, offset: u64, buffer: PyBuffer<u8>) -> PyResult<usize> {
        if buffer.readonly() {
            return Err(PyTypeError::new_err("the buffer is read-only"));
        }
        // SAFETY: the buffer is writable, and the read has ended when `run` returns.
        let target = unsafe { Lent::of(&buffer) }?;
        run(py, self.file.get()?.read(offset, target))
    }

    /// Returns `length` bytes from `offset`, or fewer at the end of the file.
    fn read<'py>(
        &self,
        py: Python<'py>,
        offset: u64,
        length: usize,
    ) -> PyResult<Bound<'py, PyAny>> {
        let size = ffi::Py_ssize_t::try_from(length)?;
        // `PyBytes::new_with` would clear the memory first, under the GIL.
        // SAFETY: the GIL is held, and the call returns a new reference or null.
        let bytes = unsafe {
            Bound::from_owned_ptr_or_err(py, ffi::PyBytes_FromStringAndSize(std::ptr::null(), size))
        }?;
        // SAFETY: the object is a `bytes`.
        let start: *mut u8 = unsafe { ffi::PyBytes_AsString(bytes.as_ptr()) }.cast();
        // SAFETY: the object has `length` bytes that no other code can see yet, and outlives `run`.
        let target = unsafe { Lent::new(start, length) };
        target.prefer_huge_pages();
        let filled = run(py, self.file.get()?.read(offset, target))?;
        if filled == length {
            return Ok(bytes);
        }
        // SAFETY: the read has initialized this many bytes.
        let data = unsafe { std::slice::from_raw_parts(start, filled) };
        Ok(PyBytes::new(py, data).into_any())
    }
}
