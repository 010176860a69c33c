//! A connection to a cluster, with one method for each operation that the Python package needs.

use crate::buffer::Lent;
use crate::convert::{SnapshotRow, info, snapshot_row};
use crate::reader::FileReader;
use crate::runtime::{ProcessLocal, run};
use crate::transaction::{self, Item, local_path};
use crate::watcher::Watcher;
use crate::writer::FileWriter;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use quarry_client::{
    Client, ClientFile, Keep, OpenOptions, Options, SnapshotSelector, Transfer, TreeOptions,
    WatchOptions,
};
use quarry_common::Error;
use quarry_common::duration::parse_duration;
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::size::parse_size;
use quarry_common::wire::meta::{NewMode, RenameMode, SetAttr, SetTime, SnapshotChange};
use std::sync::Arc;
use std::time::Duration;

/// Longer timeouts are cut to a year, so that deadlines do not overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The name and the attributes of a directory entry.
type Entry<'py> = (Vec<u8>, Bound<'py, PyDict>);

fn timeout_option(name: &str, text: Option<String>, default: Duration) -> PyResult<Duration> {
    let Some(text) = text else {
        return Ok(default);
    };
    match parse_duration(&text) {
        Ok(timeout) if timeout.is_zero() => {
            Err(PyValueError::new_err(format!("{name}: must be above zero")))
        }
        Ok(timeout) => Ok(timeout.min(TIMEOUT_MAX)),
        Err(why) => Err(PyValueError::new_err(format!("{name}: {why}"))),
    }
}

fn transfer(replace: bool) -> Arc<Transfer> {
    let options = TreeOptions {
        replace,
        ..TreeOptions::default()
    };
    Arc::new(Transfer::new(options, Arc::default()))
}

/// A client of one cluster. Any number of threads may use it, but not a forked child.
#[pyclass(frozen, module = "quarry._native")]
pub(crate) struct Connection {
    client: ProcessLocal<Client>,
}

#[pymethods]
impl Connection {
    #[new]
    #[pyo3(signature = (cluster, timeout, transfer_timeout, same_host_reads, cache=None))]
    fn new(
        py: Python<'_>,
        cluster: Option<Vec<u8>>,
        timeout: Option<String>,
        transfer_timeout: Option<String>,
        same_host_reads: bool,
        cache: Option<(Vec<u8>, String)>,
    ) -> PyResult<Connection> {
        let cache = cache.map(|(dir, size)| parse_size(&size).map(|size| (local_path(dir), size)));
        let disk_cache = cache
            .transpose()
            .map_err(|why| PyValueError::new_err(format!("cache_size: {why}")))?;
        let usual = Options::default();
        let options = Options {
            meta_deadline: timeout_option("timeout", timeout, usual.meta_deadline)?,
            data_deadline: timeout_option(
                "transfer_timeout",
                transfer_timeout,
                usual.data_deadline,
            )?,
            same_host_reads,
            disk_cache,
            ..usual
        };
        let client = run(py, async move {
            let cluster = cluster.map(local_path);
            let (_, file) = ClientFile::find(cluster.as_deref())?;
            Box::pin(Client::connect_on_demand(file, options)).await
        })?;
        let client = ProcessLocal::new(py, client)?;
        Ok(Connection { client })
    }

    /// Returns this connection for an open file. Its calls fail after the next restore of the metadata.
    fn until_restore(&self, py: Python<'_>) -> PyResult<Connection> {
        let client = ProcessLocal::new(py, self.client.get()?.until_restore())?;
        Ok(Connection { client })
    }

    /// The bytes that were and were not found in the disk cache.
    fn cache_stats(&self) -> PyResult<(u64, u64)> {
        let stats = self.client.get()?.disk_cache_stats();
        Ok((stats.hit_bytes, stats.miss_bytes))
    }

    /// Ends the session. The next change opens a new one.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move { client.close().await })
    }

    fn stat<'py>(
        &self,
        py: Python<'py>,
        path: Vec<u8>,
        follow: bool,
    ) -> PyResult<Bound<'py, PyDict>> {
        let client = self.client.get()?;
        let attr = run(py, async move {
            let client = client.for_path(&path).await?;
            if follow { client.stat(&path).await } else { client.lstat(&path).await }
        })?;
        info(py, &attr)
    }

    fn entries<'py>(&self, py: Python<'py>, path: Vec<u8>) -> PyResult<Vec<Entry<'py>>> {
        let client = self.client.get()?;
        let listed = run(py, async move {
            let client = client.for_path(&path).await?;
            let mut dir = client.open_dir(&path, true).await?;
            let mut listed = Vec::new();
            while let Some(entry) = Box::pin(dir.next()).await? {
                let Some(attr) = entry.attr else {
                    return Err(Error::bug("a listing has no attributes"));
                };
                listed.push((entry.name, attr));
            }
            Ok(listed)
        })?;
        let mut entries = Vec::with_capacity(listed.len());
        for (name, attr) in listed {
            entries.push((name, info(py, &attr)?));
        }
        Ok(entries)
    }

    fn mkdir(&self, py: Python<'_>, path: Vec<u8>, umask: u16, parents: bool) -> PyResult<()> {
        let client = self.client.get()?;
        let mode = NewMode { bits: 0o777, umask };
        run(py, async move {
            if parents {
                Box::pin(client.mkdir_all(&path, mode)).await.map(drop)
            } else {
                Box::pin(client.mkdir(&path, mode)).await.map(drop)
            }
        })
    }

    fn rmdir(&self, py: Python<'_>, path: Vec<u8>) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move { Box::pin(client.rmdir(&path)).await })
    }

    fn unlink(&self, py: Python<'_>, path: Vec<u8>) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move { Box::pin(client.unlink(&path)).await })
    }

    fn remove_tree(&self, py: Python<'_>, path: Vec<u8>) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move {
            Box::pin(client.remove_tree(&path)).await.map(drop)
        })
    }

    /// Sets the access and modification times of an existing entry to the current time.
    fn touch(&self, py: Python<'_>, path: Vec<u8>) -> PyResult<()> {
        let client = self.client.get()?;
        let set = SetAttr {
            mtime: Some(SetTime::Now),
            atime: Some(SetTime::Now),
            ..SetAttr::default()
        };
        run(py, async move {
            Box::pin(client.set_attr(&path, true, set)).await.map(drop)
        })
    }

    fn rename(&self, py: Python<'_>, source: Vec<u8>, destination: Vec<u8>) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move {
            Box::pin(client.rename(&source, &destination, RenameMode::Replace)).await
        })
    }

    /// Copies a file without moving its data.
    fn copy_file(
        &self,
        py: Python<'_>,
        source: Vec<u8>,
        destination: Vec<u8>,
        umask: u16,
    ) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move {
            let client = client.for_path(&source).await?;
            let attr = client.stat(&source).await?;
            let keep = Keep::Permissions { mask: umask };
            let transfer = transfer(true);
            let copy = quarry_client::copy_file(
                &client,
                &source,
                attr,
                &destination,
                keep,
                false,
                &transfer,
            );
            Box::pin(copy).await
        })
    }

    /// Downloads a file, and returns its length.
    fn get_file(&self, py: Python<'_>, path: Vec<u8>, local: Vec<u8>) -> PyResult<u64> {
        let client = self.client.get()?;
        run(py, async move {
            let client = client.for_path(&path).await?;
            let local = local_path(local);
            let transfer = transfer(true);
            Box::pin(quarry_client::get_file(&client, &path, &local, &transfer)).await
        })
    }

    fn put_file(
        &self,
        py: Python<'_>,
        local: Vec<u8>,
        path: Vec<u8>,
        replace: bool,
    ) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move {
            let local = local_path(local);
            let transfer = transfer(replace);
            let put = quarry_client::put_file(&client, &local, &path, &transfer);
            Box::pin(put).await.map(drop)
        })
    }

    /// Opens `path` for reading, or the file `inode` that had that path.
    #[pyo3(signature = (path, inode))]
    fn open(&self, py: Python<'_>, path: Vec<u8>, inode: Option<u64>) -> PyResult<FileReader> {
        FileReader::open(py, self.client.get()?, path, inode)
    }

    /// Starts to upload a file.
    fn create(
        &self,
        py: Python<'_>,
        path: Vec<u8>,
        umask: u16,
        replace: bool,
    ) -> PyResult<FileWriter> {
        FileWriter::create(py, self.client.get()?, path, umask, replace)
    }

    /// Appends `data` durably to a file, which is created if it is missing. Each 64 MiB are appended atomically.
    fn append(
        &self,
        py: Python<'_>,
        path: Vec<u8>,
        data: PyBuffer<u8>,
        umask: u16,
    ) -> PyResult<()> {
        let client = self.client.get()?;
        let options = OpenOptions {
            append: true,
            create: true,
            mode: NewMode { bits: 0o666, umask },
            ..OpenOptions::default()
        };
        // SAFETY: the buffer is only read, and that has ended when `run` returns.
        let mut lent = unsafe { Lent::of(&data) }?;
        run(py, async move {
            let mut file = Box::pin(client.open(&path, options)).await?;
            while lent.remaining() > 0 {
                let record = lent.take(CHUNK_LEN_MAX as usize);
                Box::pin(file.append(record)).await?;
            }
            Box::pin(file.close()).await
        })
    }

    fn snapshots(&self, py: Python<'_>, path: Vec<u8>) -> PyResult<Vec<SnapshotRow>> {
        let client = self.client.get()?;
        let all = run(py, async move { client.snapshots(&path).await })?;
        Ok(all.into_iter().map(snapshot_row).collect())
    }

    fn take_snapshot(&self, py: Python<'_>, path: Vec<u8>, name: Vec<u8>) -> PyResult<SnapshotRow> {
        let client = self.client.get()?;
        let taken = run(py, async move {
            Box::pin(client.take_snapshot(&path, &name)).await
        })?;
        Ok(snapshot_row(taken))
    }

    fn delete_snapshot(&self, py: Python<'_>, path: Vec<u8>, name: Vec<u8>) -> PyResult<()> {
        let client = self.client.get()?;
        run(py, async move {
            let wanted = SnapshotSelector::named(name);
            let snapshot = client.snapshot(&path, &wanted).await?;
            Box::pin(client.change_snapshot(&snapshot, SnapshotChange::Delete)).await
        })
    }

    fn watch(
        &self,
        py: Python<'_>,
        path: Vec<u8>,
        cursor: Option<String>,
        existing: bool,
        expire: Option<String>,
    ) -> PyResult<Watcher> {
        let client = self.client.get()?;
        let mut options = WatchOptions::default();
        let lifetime = expire.map(|text| timeout_option("expire", Some(text), Duration::ZERO));
        (options.cursor, options.existing, options.lifetime) =
            (cursor, existing, lifetime.transpose()?);
        Watcher::new(
            py,
            run(
                py,
                async move { client.watch_changes(&path, options).await },
            )?,
        )
    }

    fn forget_cursor(&self, py: Python<'_>, path: Vec<u8>, name: String) -> PyResult<bool> {
        let client = self.client.get()?;
        run(py, async move {
            Box::pin(client.forget_cursor(&path, &name, None)).await
        })
    }

    /// Commits a transaction, and returns the new values of its counters.
    fn commit(&self, py: Python<'_>, items: Vec<Item>, umask: u16) -> PyResult<Vec<i64>> {
        let client = self.client.get()?;
        run(py, async move {
            let transaction = transaction::build(&client, items, umask)?;
            let committed = Box::pin(transaction.commit()).await;
            committed.map(|done| done.counters).map_err(Error::from)
        })
    }
}
