//! Converts the library's errors, attributes and snapshots to Python objects.

use pyo3::prelude::*;
use pyo3::types::PyDict;
use quarry_client::FileVersion;
use quarry_common::Error;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, Snapshot};

/// Returns the exception for an error.
pub(crate) fn exception(py: Python<'_>, error: &Error) -> PyErr {
    // Cloning appends the cause to the text.
    let text = error.clone().text;
    let arguments = (format!("{:?}", error.code), error.errno(), text);
    let errors = py.import("quarry.errors");
    match errors.and_then(|errors| errors.call_method1("from_native", arguments)) {
        Ok(exception) => PyErr::from_value(exception),
        Err(failure) => failure,
    }
}

fn seconds(time: Nanos) -> f64 {
    let (seconds, nanos) = time.parts();
    seconds as f64 + f64::from(nanos) / 1e9
}

/// Returns attributes under the keys that fsspec uses. The access time is left out, because tools hash the result to
/// detect changes.
pub(crate) fn info<'py>(py: Python<'py>, attr: &Attr) -> PyResult<Bound<'py, PyDict>> {
    let (kind, size) = match attr.kind {
        FileKind::File => ("file", attr.size),
        FileKind::Directory => ("directory", 0),
        _ => ("other", 0),
    };
    let info = PyDict::new(py);
    info.set_item("type", kind)?;
    info.set_item("size", size)?;
    info.set_item("islink", attr.kind == FileKind::Symlink)?;
    info.set_item("mode", attr.mode)?;
    info.set_item("uid", attr.uid.0)?;
    info.set_item("gid", attr.gid.0)?;
    info.set_item("ino", attr.inode.0)?;
    info.set_item("nlink", attr.links)?;
    info.set_item("mtime", seconds(attr.mtime))?;
    info.set_item("created", seconds(attr.btime))?;
    info.set_item("version", FileVersion::of(attr).to_string())?;
    Ok(info)
}

/// A snapshot's name, its time in seconds since 1970, its size in bytes, and its number of files.
pub(crate) type SnapshotRow = (Vec<u8>, f64, u64, u64);

pub(crate) fn snapshot_row(snapshot: Snapshot) -> SnapshotRow {
    let taken_at = seconds(snapshot.taken_at());
    (snapshot.name, taken_at, snapshot.bytes, snapshot.files)
}
