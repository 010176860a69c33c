//! Loads sorted records by writing RocksDB's table files directly, which needs neither memtables nor compactions.

use super::{IMPORTING, Rocks};
use crate::{Block, Family, io_error};
use quarry_common::Result;
use rocksdb::{IngestExternalFileOptions, SstFileWriter};
use std::fs;
use std::path::PathBuf;

/// The size of the tables that compactions write.
const TABLE_LEN: u64 = 64 << 20;

/// Adds records to a state that nothing else writes. After an error, it may have any part of them.
pub struct Loader<'a> {
    state: &'a Rocks,
    dir: PathBuf,
    table: Option<(Family, SstFileWriter<'a>)>,
}

impl<'a> Loader<'a> {
    /// Begins to load `state`.
    pub fn new(state: &'a Rocks) -> Result<Loader<'a>> {
        let dir = state.dir.join(IMPORTING);
        fs::create_dir_all(&dir).map_err(|error| io_error(&dir, "cannot be created", error))?;
        Ok(Loader {
            state,
            dir,
            table: None,
        })
    }

    /// Adds records. Their keys must be above those of the previous block, if that has the same family.
    pub fn add(&mut self, block: &Block) -> Result<()> {
        if block.count() == 0 {
            return Ok(());
        }
        if let Some((family, table)) = &self.table
            && (*family != block.family || table.file_size() >= TABLE_LEN)
        {
            self.ingest()?;
        }
        let state = self.state;
        let failed = |error| state.current().error("cannot be loaded", error);
        let mut table = match self.table.take() {
            Some((_, table)) => table,
            None => {
                let table = SstFileWriter::create(&state.table_options);
                table.open(self.path()).map_err(failed)?;
                table
            }
        };
        for (key, value) in block.records() {
            table.put(key, value).map_err(failed)?;
        }
        self.table = Some((block.family, table));
        Ok(())
    }

    /// Makes all records visible and durable.
    pub fn finish(&mut self) -> Result<()> {
        self.ingest()?;
        fs::remove_dir_all(&self.dir)
            .map_err(|error| io_error(&self.dir, "cannot be removed", error))
    }

    fn path(&self) -> PathBuf {
        self.dir.join("table.sst")
    }

    fn ingest(&mut self) -> Result<()> {
        let Some((family, mut table)) = self.table.take() else {
            return Ok(());
        };
        let current = self.state.current();
        let failed = |error| current.error("cannot be loaded", error);
        table.finish().map_err(failed)?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let family = current.family(family)?;
        let path = self.path();
        current
            .db
            .ingest_external_file_cf_opts(family, &options, vec![&path])
            .map_err(failed)?;
        // RocksDB only logs a failure to remove this link, through which the next table would overwrite this one.
        if path.exists() {
            fs::remove_file(&path).map_err(|error| io_error(&path, "cannot be removed", error))
        } else {
            Ok(())
        }
    }
}
