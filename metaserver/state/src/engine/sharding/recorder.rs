//! Records the steps and assumptions of the dry run that plans a transaction across shards.

use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::format::step::{Step, Update};
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::wire::meta::Expectation;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The inputs and findings of a dry run.
#[derive(Debug, Default)]
pub struct Recorder {
    /// Set by the state once it has reported a record as absent only because it has not been fetched yet.
    pub is_incomplete: Arc<AtomicBool>,
    /// The sessions of the same user that hold unnamed inodes in other shards.
    pub holders: BTreeMap<InodeId, SessionId>,
    /// The changes, in order.
    pub steps: Vec<Step>,
    /// The expectations of lists.
    pub expectations: Vec<Expectation>,
    /// The inodes whose contents or data version were used.
    pub contents: BTreeSet<InodeId>,
    /// The directories that were kept or refused because they have entries, each with the fewest that were seen.
    pub occupied: BTreeMap<InodeId, u64>,
}

impl Txn<'_> {
    /// Whether this is the dry run of a transaction across shards, whose state has the inodes of all of them.
    pub fn is_planning(&self) -> bool {
        self.planning.is_some()
    }

    /// Calls `run` as a dry run, and returns the recorder.
    #[doc(hidden)]
    pub fn plan<T>(
        &mut self,
        recorder: Recorder,
        run: impl FnOnce(&mut Txn<'_>) -> T,
    ) -> (T, Recorder) {
        self.planning = Some(Box::new(recorder));
        let result = run(self);
        (result, *self.planning.take().unwrap_or_default())
    }
}

/// Calls `note` in a dry run, and does nothing otherwise.
pub fn record(txn: &mut Txn<'_>, note: impl FnOnce(&mut Recorder)) {
    if let Some(recorder) = &mut txn.planning {
        note(recorder);
    }
}

/// Records a change that is not an operation.
pub(crate) fn record_update(txn: &mut Txn<'_>, update: impl FnOnce() -> Update) {
    record(txn, |recorder| recorder.steps.push(Step::Update(update())));
}

/// Records that the outcome depends on an inode's contents.
pub(crate) fn record_contents(txn: &mut Txn<'_>, inode: InodeId) {
    record(txn, |recorder| {
        recorder.contents.insert(inode);
    });
}

/// Records that the outcome depends on a directory not being empty.
pub(crate) fn record_occupied(txn: &mut Txn<'_>, dir: InodeId, entries: u64) {
    record(txn, |recorder| {
        let fewest = recorder.occupied.entry(dir).or_insert(entries);
        *fewest = entries.min(*fewest);
    });
}

/// Turns an error into `None` if the dry run lacks records. It will be repeated anyway, and by going on it finds what
/// its other operations lack, which saves a round trip for each of them.
pub(crate) fn unless_incomplete<T>(txn: &Txn<'_>, result: OpResult<T>) -> OpResult<Option<T>> {
    match (result, &txn.planning) {
        (Err(_), Some(recorder)) if recorder.is_incomplete.load(Ordering::Relaxed) => Ok(None),
        (result, _) => result.map(Some),
    }
}

/// The session that must hold an unnamed inode which the actor names.
pub(crate) fn holder(txn: &Txn<'_>, actor: &Actor<'_>, inode: InodeId) -> SessionId {
    let recorder = txn.planning.as_ref();
    let holder = recorder.and_then(|recorder| recorder.holders.get(&inode));
    holder.copied().unwrap_or(actor.session)
}
