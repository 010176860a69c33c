//! Reads and verifies a whole log.

use super::{ENTRIES, OWNER, PURGED, VOTE, column, db_options, read_meta, record, refused};
use crate::types::{LogId, NodeId};
use openraft::Vote;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{as_damage, open_existing, rocks_error};
use rocksdb::DB;
use std::path::Path;

/// The summary of a log in which every entry was verified.
#[derive(Debug, Default)]
pub(crate) struct StoredLog {
    /// `None` if the log is new.
    pub(crate) owner: Option<(ServerId, ShardId)>,
    pub(crate) vote: Option<Vote<NodeId>>,
    pub(crate) purged: Option<LogId>,
    /// The last entry, or the last purged one.
    pub(crate) last: Option<LogId>,
    name: String,
}

impl StoredLog {
    /// Verifies the log in `dir` without changing a file. A missing log is empty.
    ///
    /// # Errors
    /// `ChecksumMismatch` if anything in it is damaged or missing.
    pub(crate) fn read(dir: &Path) -> Result<StoredLog> {
        let name = format!("the Raft log {}", dir.display());
        let open = || {
            let (options, families) = db_options();
            DB::open_cf_descriptors_read_only(&options, dir, families, false)
                .map_err(|error| rocks_error("it", "cannot be opened", error))
        };
        let read = open_existing(dir, open).and_then(|db| match db {
            Some(db) => StoredLog::of(&db, &name).map_err(as_damage),
            None => Ok(StoredLog::default()),
        });
        read.map_err(|error| refused(&name, error))
    }

    /// Verifies an open log.
    pub(super) fn of(db: &DB, name: &str) -> Result<StoredLog> {
        let purged = read_meta::<LogId>(db, PURGED)?;
        let mut last = purged;
        let mut entries = db.raw_iterator_cf(column(db, ENTRIES)?);
        entries.seek(record::key(purged.map_or(0, |purged| purged.index + 1)));
        while let Some((key, value)) = entries.item() {
            let entry = record::decode(key, value)?;
            let expected = last.map_or(0, |last| last.index + 1);
            if entry.log_id.index != expected {
                return Err(record::damaged(format!(
                    "found entry {} where entry {expected} was expected",
                    entry.log_id.index
                )));
            }
            last = Some(entry.log_id);
            entries.next();
        }
        entries
            .status()
            .map_err(|error| rocks_error("it", "cannot be read", error))?;
        Ok(StoredLog {
            owner: read_meta(db, OWNER)?,
            vote: read_meta(db, VOTE)?,
            purged,
            last,
            name: name.to_owned(),
        })
    }

    /// Refuses the log of another metaserver or shard with `Configuration`.
    pub(crate) fn check_owner(&self, own: (ServerId, ShardId)) -> Result<()> {
        let Some((server, shard)) = self.owner.filter(|owner| *owner != own) else {
            return Ok(());
        };
        let text = format!(
            "it belongs to metaserver {server}, shard {shard}, but this is metaserver {}, shard \
             {}: every server needs its own directory",
            own.0, own.1
        );
        Err(refused(&self.name, Error::new(Code::Configuration, text)))
    }
}
