//! The native module of the Python package `quarry`: blocking calls into the client library.
//!
//! The module is private to the package, which builds the fsspec file system on it. Paths are absolute byte strings.
//! `quarry/_native.pyi` declares the same interface for type checkers.

mod buffer;
mod connection;
mod convert;
mod reader;
mod runtime;
mod transaction;
mod watcher;
mod writer;

use pyo3::prelude::*;

#[pymodule(name = "_native")]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<connection::Connection>()?;
    module.add_class::<reader::FileReader>()?;
    module.add_class::<watcher::Watcher>()?;
    module.add_class::<writer::FileWriter>()
}
