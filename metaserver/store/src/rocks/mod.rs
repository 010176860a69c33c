//! The RocksDB backend: one column family per family, no write-ahead log, and flushes that are atomic across families.
//!
//! Layout: `<dir>/<generation>/` holds one database, where the generation is eight decimal digits. An import builds the
//! next generation under a temporary name and renames it into place. The old one is removed when its last view is
//! dropped. At startup the highest generation is current, and anything else is left over from a crash.

mod loader;
mod options;
pub(crate) mod read_only;
#[cfg(test)]
mod tests;
mod verify;

pub use loader::Loader;
pub use options::{Resources, RocksOptions, Sizes};

use crate::{Batch, Family, Kv, KvRead, Visit, blocking, io_error, rocks_error};
use bytes::Bytes;
use options::{Use, family_options, open_db};
use quarry_common::durable::sync_directory;
use quarry_common::sync::{lock, read_lock, write_lock};
use quarry_common::{Error, Result};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    ColumnFamily, DB, DBRawIterator, ErrorKind, FlushOptions, Options, ReadOptions, Snapshot,
    WriteBatch, WriteOptions,
};
use std::fs;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard};
use verify::Tables;

/// The state in RocksDB.
pub struct Rocks {
    dir: PathBuf,
    resources: Resources,
    /// The options with which a [`Loader`] writes tables.
    table_options: Options,
    /// The tables of the last copy that [`Kv::open_copy`] has verified.
    verified: Mutex<Option<Tables>>,
    current: RwLock<Arc<Generation>>,
}

// These are part of the released API. The options lack them, but never change.
impl std::panic::UnwindSafe for Rocks {}
impl std::panic::RefUnwindSafe for Rocks {}

/// One RocksDB. The fields are dropped in this order: closed first, then removed.
struct Generation {
    db: DB,
    dir: GenerationDir,
}

/// The directory of a generation, and whether to remove it after the database is closed.
struct GenerationDir {
    path: PathBuf,
    number: u64,
    replaced: AtomicBool,
}

/// The directory in which an import is built before it is renamed into place.
const IMPORTING: &str = "importing";

impl Drop for GenerationDir {
    fn drop(&mut self) {
        if self.replaced.load(Ordering::Acquire)
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a replaced state directory; will retry at the next start");
        }
    }
}

impl Rocks {
    /// Opens the state in `dir`, or makes an empty one.
    ///
    /// Fails with `ChecksumMismatch` if a file is missing or damaged, rather than lose flushed data, and with `Io` if
    /// another process has the state open.
    pub fn open(dir: &Path, options: RocksOptions) -> Result<Rocks> {
        Rocks::open_with(dir, &options.into())
    }

    /// Like [`Rocks::open`], with a cache that other states may share.
    #[doc(hidden)]
    pub fn open_with(dir: &Path, resources: &Resources) -> Result<Rocks> {
        fs::create_dir_all(dir).map_err(|error| io_error(dir, "cannot be created", error))?;
        let mut generations = Vec::new();
        for entry in fs::read_dir(dir).map_err(|error| io_error(dir, "cannot be listed", error))? {
            let entry = entry.map_err(|error| io_error(dir, "cannot be listed", error))?;
            let number = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<u64>().ok());
            generations.push((number, entry.path()));
        }
        generations.sort();
        let newest = match generations.pop() {
            Some((Some(number), _)) => number,
            // Without a generation, no state was ever stored here.
            Some(leftover) => {
                generations.push(leftover);
                1
            }
            None => 1,
        };
        // RocksDB's lock proves that no other process uses the files that are removed next.
        let current = Generation::open(dir, newest, resources)?;
        for (number, path) in generations {
            if number.is_some() || path.file_name().is_some_and(|name| name == IMPORTING) {
                fs::remove_dir_all(&path).map_err(|error| {
                    io_error(
                        &path,
                        "is left over from a crash and cannot be removed",
                        error,
                    )
                })?;
            }
        }
        Ok(Rocks {
            dir: dir.to_owned(),
            resources: resources.clone(),
            table_options: family_options(resources),
            verified: Mutex::default(),
            current: RwLock::new(Arc::new(current)),
        })
    }

    fn current(&self) -> RwLockReadGuard<'_, Arc<Generation>> {
        read_lock(&self.current)
    }
}

impl Generation {
    fn open(dir: &Path, number: u64, resources: &Resources) -> Result<Generation> {
        let path = dir.join(format!("{number:08}"));
        let db = open_db(&path, resources, Use::ReadWrite)?;
        Ok(Generation {
            db,
            dir: GenerationDir {
                path,
                number,
                replaced: AtomicBool::new(false),
            },
        })
    }

    /// Wraps a database that is not a generation of a state.
    fn elsewhere(db: DB, path: &Path) -> Generation {
        Generation {
            db,
            dir: GenerationDir {
                path: path.to_owned(),
                number: 0,
                replaced: AtomicBool::new(false),
            },
        }
    }

    fn family(&self, family: Family) -> Result<&ColumnFamily> {
        self.db
            .cf_handle(family.name())
            .ok_or_else(|| Error::bug(format!("column family {} was not opened", family.name())))
    }

    fn error(&self, doing: &str, error: rocksdb::Error) -> Error {
        rocks_error(
            &format!("the state database {}", self.dir.path.display()),
            doing,
            error,
        )
    }
}

/// The source of reads: the current state or a snapshot of it.
trait Source {
    fn value(&self, family: &ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error>;
    fn iterator(&self, family: &ColumnFamily, options: ReadOptions) -> DBRawIterator<'_>;
}

impl Source for DB {
    fn value(&self, family: &ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error> {
        Ok(self
            .get_pinned_cf(family, key)?
            .map(|value| Bytes::copy_from_slice(&value)))
    }

    fn iterator(&self, family: &ColumnFamily, options: ReadOptions) -> DBRawIterator<'_> {
        self.raw_iterator_cf_opt(family, options)
    }
}

impl Source for Snapshot<'_> {
    fn value(&self, family: &ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, rocksdb::Error> {
        Ok(self
            .get_pinned_cf(family, key)?
            .map(|value| Bytes::copy_from_slice(&value)))
    }

    fn iterator(&self, family: &ColumnFamily, options: ReadOptions) -> DBRawIterator<'_> {
        self.raw_iterator_cf_opt(family, options)
    }
}

impl Generation {
    fn get(&self, source: &impl Source, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        source
            .value(self.family(family)?, key)
            .map_err(|error| self.error("cannot be read", error))
    }

    fn scan(
        &self,
        source: &impl Source,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<()> {
        if to.is_some_and(|to| from >= to) {
            return Ok(());
        }
        let mut options = ReadOptions::default();
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }
        let mut iterator = source.iterator(self.family(family)?, options);
        iterator.seek(from);
        while let Some((key, value)) = iterator.item() {
            if visit(key, value).is_break() {
                return Ok(());
            }
            iterator.next();
        }
        // An iterator ends the same way at damage as at the last key.
        iterator
            .status()
            .map_err(|error| self.error("cannot be scanned", error))
    }

    fn last_before(
        &self,
        source: &impl Source,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(low);
        let mut iterator = source.iterator(self.family(family)?, options);
        match high {
            Bound::Included(high) => iterator.seek_for_prev(high),
            Bound::Excluded(high) => {
                iterator.seek_for_prev(high);
                if iterator.key() == Some(high) {
                    iterator.prev();
                }
            }
            Bound::Unbounded => iterator.seek_to_last(),
        }
        let found = iterator
            .item()
            .filter(|(key, _)| *key >= low)
            .map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        match found {
            Some(found) => Ok(Some(found)),
            None => match iterator.status() {
                Ok(()) => Ok(None),
                Err(error) => Err(self.error("cannot be scanned", error)),
            },
        }
    }

    fn encode(&self, batch: &Batch) -> Result<WriteBatch> {
        let mut encoded = WriteBatch::default();
        for changes in batch.changes.chunk_by(|a, b| a.family == b.family) {
            let family = self.family(changes[0].family)?;
            for change in changes {
                match &change.value {
                    Some(value) => encoded.put_cf(family, &change.key, value),
                    None => encoded.delete_cf(family, &change.key),
                }
            }
        }
        Ok(encoded)
    }

    fn flush(&self) -> Result<()> {
        let families = Family::ALL
            .iter()
            .map(|family| self.family(*family))
            .collect::<Result<Vec<_>>>()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db
            .flush_cfs_opt(&families, &options)
            .map_err(|error| self.error("cannot be flushed", error))
    }
}

impl KvRead for Rocks {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let current = self.current();
        current.get(&current.db, family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        // Not under the lock: `visit` may write, or take long.
        let current = self.current().clone();
        current.scan(&current.db, family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        let current = self.current();
        current.last_before(&current.db, family, low, high)
    }
}

impl Kv for Rocks {
    fn view(&self) -> Box<dyn KvRead> {
        Box::new(View::new(self.current().clone()))
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        let current = self.current();
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        // The caller may be on a thread of the runtime, which must not wait out a write stall.
        options.set_no_slowdown(true);
        let written = match current.db.write_opt(current.encode(batch)?, &options) {
            Err(error) if error.kind() == ErrorKind::Incomplete => {
                options.set_no_slowdown(false);
                let changes = current.encode(batch)?;
                blocking(|| current.db.write_opt(changes, &options))
            }
            written => written,
        };
        written.map_err(|error| current.error("cannot be written", error))
    }

    fn flush(&self) -> Result<()> {
        let current = self.current().clone();
        current.flush()
    }

    fn export(&self, to: &Path) -> Result<()> {
        let current = self.current().clone();
        // Flushed here with all families at one point, so that the copy has no memory to flush.
        current.flush()?;
        Checkpoint::new(&current.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint(to))
            .map_err(|error| {
                current.error(&format!("cannot be copied to {}", to.display()), error)
            })?;
        sync_parent(to)
    }

    fn import(&self, from: &Path) -> Result<()> {
        let building = self.dir.join(IMPORTING);
        match fs::remove_dir_all(&building) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(io_error(
                    &building,
                    "is left over from a crash and cannot be removed",
                    error,
                ));
            }
            _ => {}
        }
        copy_dir(from, &building)?;
        // A damaged copy never replaces a state. Reading a large one takes minutes, so that is not done twice.
        let is_verified = lock(&self.verified).take() == Some(Tables::of(&building)?);
        let db = open_db(&building, &Resources::for_check(), Use::ReadWrite)?;
        if is_verified {
            drop(db)
        } else {
            Generation::elsewhere(db, &building).verify(self.resources.sizes.jobs)?
        }

        let number = self.current().dir.number + 1;
        let place = self.dir.join(format!("{number:08}"));
        fs::rename(&building, &place)
            .map_err(|error| io_error(&place, "cannot be created", error))?;
        sync_parent(&place)?;
        let imported = Arc::new(Generation::open(&self.dir, number, &self.resources)?);
        let mut current = write_lock(&self.current);
        let replaced = std::mem::replace(&mut *current, imported);
        drop(current);
        replaced.dir.replaced.store(true, Ordering::Release);
        Ok(())
    }

    fn open_copy(&self, from: &Path) -> Result<Box<dyn KvRead>> {
        let tables = Tables::of(from)?;
        let db = open_db(from, &Resources::for_check(), Use::Read)?;
        let copy = Generation::elsewhere(db, from);
        copy.verify(self.resources.sizes.jobs)?;
        *lock(&self.verified) = Some(tables);
        Ok(Box::new(View::new(Arc::new(copy))))
    }

    fn len_on_disk(&self) -> u64 {
        let current = self.current();
        let sum = Family::ALL.iter().filter_map(|family| {
            let family = current.db.cf_handle(family.name())?;
            current
                .db
                .property_int_value_cf(family, "rocksdb.total-sst-files-size")
                .ok()?
        });
        sum.sum()
    }
}

/// A consistent view. The snapshot is dropped before the database it refers to.
struct View {
    snapshot: Snapshot<'static>,
    generation: Arc<Generation>,
}

impl View {
    fn new(generation: Arc<Generation>) -> View {
        let db: *const DB = &generation.db;
        // SAFETY: the database lives in the allocation of the Arc, which does not move and which
        // this view keeps alive; the field order drops the snapshot before the Arc.
        let db: &'static DB = unsafe { &*db };
        View {
            snapshot: db.snapshot(),
            generation,
        }
    }
}

impl KvRead for View {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.generation.get(&self.snapshot, family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.generation
            .scan(&self.snapshot, family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.generation
            .last_before(&self.snapshot, family, low, high)
    }
}

/// Copies the files of `from` into the new directory `to` and makes them durable. Table files
/// never change, so they are linked when both are on one file system.
pub fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to).map_err(|error| io_error(to, "cannot be created", error))?;
    for entry in fs::read_dir(from).map_err(|error| io_error(from, "cannot be listed", error))? {
        let entry = entry.map_err(|error| io_error(from, "cannot be listed", error))?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let is_table = source
            .extension()
            .is_some_and(|extension| extension == "sst");
        if !is_table || fs::hard_link(&source, &target).is_err() {
            fs::copy(&source, &target)
                .map_err(|error| io_error(&target, "cannot be written", error))?;
            fs::File::open(&target)
                .and_then(|file| file.sync_all())
                .map_err(|error| io_error(&target, "cannot be synced", error))?;
        }
    }
    sync_dir(to)
}

fn sync_dir(dir: &Path) -> Result<()> {
    sync_directory(dir).map_err(|error| io_error(dir, "cannot be synced", error))
}

fn sync_parent(path: &Path) -> Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}
