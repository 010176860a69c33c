//! The index's records for garbage collection, from feature level 4 on: which replicas the metaservers have yet to
//! confirm, and when each placement group was compared with the metadata.
//!
//! A crash takes the whole index back to its last flush, so these records always agree with the entries. They only
//! decide what a disk asks about, and so cannot cause a deletion.

use super::Index;
use super::keys::{TRACKING, UNCONFIRMED, compared_key, key, parse_key};
use super::scans::scan;
use crate::disk::Disk;
use crate::disk::directory::health::io_error;
use crate::disk::format::name::{ChunkName, orders_of};
use quarry_common::ids::{ChunkId, Epoch, PgId, PoolId};
use quarry_common::sync::lock;
use quarry_common::{Result, codec};
use rocksdb::WriteBatch;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

/// A file in the index's directory with the `u` keys of the replicas that were deleted since the last flush.
const JOURNAL: &str = "deleted";
const JOURNAL_RECORD_LEN: usize = 12;

/// A disk's records for garbage collection. All methods but `is_on` block, and fail with index or IO errors.
pub struct Tracking<'a>(&'a Index);

impl Disk {
    /// This disk's records for garbage collection.
    pub(crate) fn tracking(&self) -> Tracking<'_> {
        Tracking(&self.0.shared.index)
    }
}

impl Tracking<'_> {
    /// Whether new replicas are recorded as unconfirmed.
    pub fn is_on(&self) -> bool {
        self.0.is_tracking.load(Ordering::Acquire)
    }

    /// Begins or ends tracking, also for later starts.
    pub fn switch(&self, on: bool) -> Result<()> {
        let _no_change_meanwhile = lock(&self.0.counts);
        self.write(|batch| if on { batch.put(TRACKING, b"") } else { batch.delete(TRACKING) })?;
        self.0.is_tracking.store(on, Ordering::Release);
        Ok(())
    }

    /// Up to `limit` unconfirmed replicas, starting at `from`.
    pub fn unconfirmed(&self, from: Option<ChunkName>, limit: usize) -> Result<Vec<ChunkName>> {
        let first = from.map_or(vec![UNCONFIRMED], |name| key(UNCONFIRMED, name).to_vec());
        let names = scan(&self.0.db, &first, &[UNCONFIRMED]).map(|item| {
            let (key, _) = item.map_err(|error| self.0.refused(error))?;
            parse_key(&key).ok_or_else(|| self.0.damaged("malformed key"))
        });
        names.take(limit).collect()
    }

    /// Records that these replicas need not be reported again.
    pub fn confirm(&self, names: &[ChunkName]) -> Result<()> {
        self.write(|batch| {
            for name in names {
                batch.delete(key(UNCONFIRMED, *name));
            }
        })
    }

    /// Makes the `selected` replicas of a group unconfirmed, within a range of orders. Returns whether there were any.
    pub fn unconfirm(
        &self,
        pool: PoolId,
        (pg, pg_count): (PgId, u32),
        orders: &RangeInclusive<u64>,
        selected: impl Fn(ChunkId) -> bool,
    ) -> Result<bool> {
        let group = orders_of(pg, pg_count);
        let mut has_any = false;
        let first = *orders.start().max(group.start());
        let last = *orders.end().min(group.end());
        for item in self.0.group(pool, first..=last, (0, ChunkId(0))) {
            let (name, _) = item?;
            if selected(name.chunk) {
                self.write(|batch| batch.put(key(UNCONFIRMED, name), b""))?;
                has_any = true;
            }
        }
        Ok(has_any)
    }

    /// Records a comparison of a whole group that began at `epoch`.
    pub fn set_compared(&self, pool: PoolId, group: (PgId, u32), epoch: Epoch) -> Result<()> {
        self.write(|batch| batch.put(compared_key(pool, group), codec::encode(&epoch)))
    }

    /// The epoch of the last comparison of a group, or else of the group from which it was split.
    pub fn compared(&self, pool: PoolId, (pg, mut pg_count): (PgId, u32)) -> Result<Option<Epoch>> {
        while pg_count > 0 {
            let found = self
                .0
                .db
                .get(compared_key(pool, (PgId(pg.0 % pg_count), pg_count)));
            if let Some(bytes) = found.map_err(|error| self.0.refused(error))? {
                let epoch = codec::decode("the epoch of a comparison", &bytes);
                return epoch.map(Some).map_err(|error| self.0.damaged(error));
            }
            pg_count /= 2;
        }
        Ok(None)
    }

    /// Durably notes deleted replicas. A crash can bring their entries back after the metaservers have forgotten them.
    pub fn journal_deleted(&self, names: &[ChunkName]) -> Result<()> {
        let bytes: Vec<u8> = names
            .iter()
            .flat_map(|name| key(UNCONFIRMED, *name))
            .collect();
        let path = self.journal();
        let append = || {
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(&path)?;
            let len = file.metadata()?.len();
            if len == 0 {
                File::open(self.0.db.path())?.sync_all()?;
            }
            // Overwrite a torn record.
            file.write_all_at(&bytes, len - len % JOURNAL_RECORD_LEN as u64)?;
            file.sync_data()
        };
        append().map_err(|error| io_error("write", &path, error))
    }

    /// Makes the deleted replicas that a crash has brought back unconfirmed.
    pub fn replay_journal(&self) -> Result<()> {
        let bytes = match fs::read(self.journal()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            read => read.map_err(|error| io_error("read", &self.journal(), error))?,
        };
        for name in bytes.chunks(JOURNAL_RECORD_LEN).filter_map(parse_key) {
            if self.0.contains(name)? {
                self.write(|batch| batch.put(key(UNCONFIRMED, name), b""))?;
            }
        }
        Ok(())
    }

    /// Flushes the index and discards the journal. Must not run beside [`Tracking::journal_deleted`].
    pub fn save(&self) -> Result<()> {
        self.0.flush()?;
        match fs::remove_file(self.journal()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(|error| io_error("remove", &self.journal(), error)),
        }
    }

    fn journal(&self) -> PathBuf {
        self.0.db.path().join(JOURNAL)
    }

    fn write(&self, fill: impl FnOnce(&mut WriteBatch)) -> Result<()> {
        let mut batch = WriteBatch::default();
        fill(&mut batch);
        let written = self.0.db.write_opt(batch, &self.0.write_options);
        written.map_err(|error| self.0.refused(error))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{IDENTITY_1, file, name};
    use super::*;

    fn unconfirmed(index: &Index) -> Vec<ChunkName> {
        Tracking(index).unconfirmed(None, 10).unwrap()
    }

    #[test]
    fn only_new_replicas_are_unconfirmed_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let index = Index::open(dir.path(), IDENTITY_1).unwrap();
        index.replace(name(9), file(1)).unwrap();
        Tracking(&index).switch(true).unwrap();
        index
            .put(&[1, 2, 3, 4].map(|id| (name(id), file(1))))
            .unwrap();
        Tracking(&index).confirm(&[name(1), name(4)]).unwrap();
        Tracking(&index).save().unwrap();
        drop(index);
        let index = Index::open(dir.path(), IDENTITY_1).unwrap();
        index.remove(name(3)).unwrap();
        index.remove(name(4)).unwrap();
        // Compaction moves two replicas, and a late copy brings one back.
        for id in [1, 2, 4] {
            index.replace(name(id), file(2)).unwrap();
        }
        assert_eq!(unconfirmed(&index), [name(2), name(4)]);
    }

    #[test]
    fn a_deletion_that_a_crash_has_undone_is_reported_again() {
        let dir = tempfile::tempdir().unwrap();
        let index = Index::open(dir.path(), IDENTITY_1).unwrap();
        index.put(&[1, 2].map(|id| (name(id), file(1)))).unwrap();
        let tracking = Tracking(&index);
        fs::write(tracking.journal(), "torn").unwrap();
        tracking.journal_deleted(&[name(2), name(3)]).unwrap();
        tracking.replay_journal().unwrap();
        assert_eq!(unconfirmed(&index), [name(2)]);
    }

    #[test]
    fn a_comparison_counts_for_both_halves_of_a_split() {
        let dir = tempfile::tempdir().unwrap();
        let index = Index::open(dir.path(), IDENTITY_1).unwrap();
        let (tracking, pool) = (Tracking(&index), PoolId(1));
        tracking.set_compared(pool, (PgId(3), 8), Epoch(5)).unwrap();
        let found = [3, 11, 4].map(|pg| tracking.compared(pool, (PgId(pg), 16)).unwrap());
        assert_eq!(found, [Some(Epoch(5)), Some(Epoch(5)), None]);
    }
}
