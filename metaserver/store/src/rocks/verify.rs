//! Verifies a copy of the state before it replaces the current one.

use super::Generation;
use crate::{Family, io_error};
use quarry_common::Result;
use quarry_common::sync::lock;
use rocksdb::ReadOptions;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::SystemTime;
use std::{fs, io};

/// The identity of the table files in a directory: device, inode, length and time of each. Hard links have the same.
#[derive(PartialEq, Eq)]
pub(super) struct Tables(BTreeMap<OsString, (u64, u64, u64, SystemTime)>);

impl Tables {
    pub(super) fn of(dir: &Path) -> Result<Tables> {
        let list = || -> io::Result<Tables> {
            let mut tables = BTreeMap::new();
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                if entry
                    .path()
                    .extension()
                    .is_some_and(|extension| extension == "sst")
                {
                    let file = entry.metadata()?;
                    tables.insert(
                        entry.file_name(),
                        (file.dev(), file.ino(), file.len(), file.modified()?),
                    );
                }
            }
            Ok(Tables(tables))
        };
        list().map_err(|error| io_error(dir, "cannot be listed", error))
    }
}

impl Generation {
    /// Reads every record on so many threads, which verifies the checksums of their blocks.
    pub(super) fn verify(&self, threads: usize) -> Result<()> {
        let families = Mutex::new(Family::ALL.iter());
        crate::in_parallel(0..threads, |_| {
            std::iter::from_fn(|| lock(&families).next())
                .try_for_each(|family| self.verify_family(*family))
        })
        .map(drop)
    }

    fn verify_family(&self, family: Family) -> Result<()> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut records = self.db.raw_iterator_cf_opt(self.family(family)?, options);
        records.seek_to_first();
        while records.valid() {
            records.next();
        }
        records
            .status()
            .map_err(|error| self.error("cannot be scanned", error))
    }
}
