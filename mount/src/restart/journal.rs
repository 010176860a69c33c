//! Keeps the journal of `-o writeback` in a store.

use super::entry::Entry;
use super::store::{Record, Store, read_slots};
use quarry_client::{Journal, JournalEntry};
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::fs::File;
use std::mem::ManuallyDrop;
use std::sync::{Arc, Mutex};

/// The journal's entries in one store.
pub struct StoredJournal {
    store: Arc<Store>,
    /// The records, which are not dropped with the journal: a process that ends with an error must leave them to the next.
    records: Mutex<HashMap<u64, ManuallyDrop<Record>>>,
}

impl StoredJournal {
    /// Creates an empty journal.
    pub fn new(store: Arc<Store>) -> StoredJournal {
        let records = Mutex::default();
        StoredJournal { store, records }
    }

    /// Opens the journal in the store of an earlier process, and returns it with its entries.
    ///
    /// # Errors
    /// The store cannot be read or mapped.
    pub fn open(file: &File) -> Result<(StoredJournal, Vec<(u64, JournalEntry)>)> {
        let store = Store::open(file).map_err(|error| {
            Error::new(Code::Io, format!("cannot map the mount's state: {error}"))
        })?;
        let mut records = HashMap::new();
        let mut entries = Vec::new();
        for slot in read_slots(file)? {
            if let Entry::Journal(key, entry) = slot.entry {
                records.insert(key, ManuallyDrop::new(store.record_at(slot.offset)));
                entries.push((key, *entry));
            }
        }
        let records = Mutex::new(records);
        Ok((StoredJournal { store, records }, entries))
    }
}

impl Journal for StoredJournal {
    fn add(&self, key: u64, entry: JournalEntry) {
        let record = self.store.add(&Entry::Journal(key, Box::new(entry)));
        lock(&self.records).insert(key, ManuallyDrop::new(record));
    }

    fn remove(&self, key: u64) {
        let record = lock(&self.records).remove(&key);
        drop(record.map(ManuallyDrop::into_inner));
    }
}
