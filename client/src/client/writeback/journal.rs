//! The journal: a copy of the queue and of the losses, in memory that outlives the process.

use super::losses::Loss;
use super::queue::{Origin, Step};
use quarry_common::ids::RequestNumber;
use quarry_common::wire::meta::Op;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// Keeps entries for the next process of a mount. Each call takes effect completely or not at all, and dropping the
/// journal removes nothing.
pub trait Journal: Send + Sync {
    /// Adds an entry under a new key.
    fn add(&self, key: u64, entry: JournalEntry);

    /// Removes an entry.
    fn remove(&self, key: u64);
}

/// An entry of a [`Journal`], shorter than 3 MiB. Later releases read its encoding.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JournalEntry(pub(super) Fact);

impl JournalEntry {
    /// Whether this is a change that may not be committed yet.
    pub fn is_change(&self) -> bool {
        matches!(self.0, Fact::Step(..))
    }
}

/// The contents of an entry. Variants are only added, at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Fact {
    /// A queued change. The keys give the order.
    Step(Origin, Step),
    /// A request that may have been applied.
    Sent(SentBatch),
    /// A loss that nobody has acknowledged.
    Loss(Loss),
    /// A later process has continued the session of the queued changes.
    Resumed,
}

/// A request for a batch. Sending it again is safe, because the metaserver keeps its reply while it is in the journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SentBatch {
    pub origin: Origin,
    pub number: RequestNumber,
    pub op: Op,
    /// The keys of its steps.
    pub keys: Vec<u64>,
}

/// Numbers the entries, and passes them to the journal if there is one.
#[derive(Default)]
pub(super) struct JournalWriter {
    pub journal: Option<Arc<dyn Journal>>,
    pub last_key: u64,
}

impl fmt::Debug for JournalWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a journal up to key {}", self.last_key)
    }
}

impl JournalWriter {
    /// Adds an entry, and returns its key.
    pub fn add(&mut self, fact: impl FnOnce() -> Fact) -> u64 {
        self.last_key += 1;
        if let Some(journal) = &self.journal {
            journal.add(self.last_key, JournalEntry(fact()));
        }
        self.last_key
    }

    /// Removes an entry.
    pub fn remove(&self, key: u64) {
        if let Some(journal) = &self.journal {
            journal.remove(key);
        }
    }
}
