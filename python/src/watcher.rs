//! A watcher of the changes below a directory.

use crate::convert::info;
use crate::runtime::{ProcessLocal, run};
use pyo3::prelude::*;
use pyo3::types::PyDict;
use quarry_client::{Change, Difference};
use std::sync::Arc;
use tokio::sync::Mutex;

/// The kind of a change, its path, the earlier path of a renamed entry, and its last attributes.
type ChangeRow<'py> = (
    &'static str,
    Vec<u8>,
    Option<Vec<u8>>,
    Option<Bound<'py, PyDict>>,
);

/// The number of a batch, the name of its snapshot, and its changes.
type BatchRow<'py> = (u64, Vec<u8>, Vec<ChangeRow<'py>>);

#[pyclass(frozen, module = "quarry._native")]
pub(crate) struct Watcher(ProcessLocal<Arc<Mutex<quarry_client::ChangeFeed>>>);

impl Watcher {
    pub(crate) fn new(py: Python<'_>, watcher: quarry_client::ChangeFeed) -> PyResult<Watcher> {
        ProcessLocal::new(py, Arc::new(Mutex::new(watcher))).map(Watcher)
    }
}

fn row(py: Python<'_>, one: Difference) -> PyResult<ChangeRow<'_>> {
    let change = match one.change {
        Change::Created => "created",
        Change::Deleted => "deleted",
        Change::Modified => "modified",
        Change::Renamed => "renamed",
    };
    let attr = one.new.or(one.old).map(|attr| info(py, &attr));
    Ok((change, one.path, one.from, attr.transpose()?))
}

#[pymethods]
impl Watcher {
    fn next<'py>(&self, py: Python<'py>, waits: bool) -> PyResult<Option<BatchRow<'py>>> {
        let watcher = self.0.get()?;
        let batch = run(py, async move {
            let mut watcher = watcher.lock().await;
            if waits { watcher.next_batch().await.map(Some) } else { watcher.poll().await }
        })?;
        let Some(batch) = batch else { return Ok(None) };
        let changes = batch.changes.into_iter().map(|one| row(py, one));
        Ok(Some((
            batch.number,
            batch.snapshot.name,
            changes.collect::<PyResult<_>>()?,
        )))
    }

    fn acknowledge(&self, py: Python<'_>) -> PyResult<()> {
        let watcher = self.0.get()?;
        run(py, async move {
            Box::pin(watcher.lock().await.acknowledge()).await
        })
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let watcher = self.0.get()?;
        run(
            py,
            async move { Box::pin(watcher.lock().await.close()).await },
        )
    }
}
