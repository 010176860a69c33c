//! Adapts the state machine to openraft. It applies entries through [`Apply`], stores the applied index and the
//! membership in the same batch, and builds and installs snapshots.

use crate::log::{Flushed, Growth};
use crate::snapshot::{SnapshotCopy, Snapshots, as_raft, copy_state};
use crate::types::{
    Fatal, LogEntry, LogId, Membership, NodeId, Open, SnapshotMeta, StorageError, Types, any,
    named, state_failed,
};
use bytes::Bytes;
use openraft::storage::RaftStateMachine;
use openraft::{BasicNode, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use quarry_common::sync::lock;
use quarry_common::version::FeatureLevel;
use quarry_common::{Code, Error, Result, codec, invariant};
use quarry_metaserver_store::{Apply, Batch, Family, Kv, KvRead, WriteBuffer, blocking};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

const VERSION: u8 = 1;
/// Key in [`Family::System`]: the id of the last applied entry. Its format version is the feature level. Every release
/// reads this record first, at startup and in a received snapshot, and so refuses a state that is too new for it.
const APPLIED: &[u8] = b"raft/applied";
/// Key in [`Family::System`]: the members as of the applied index.
const MEMBERSHIP: &[u8] = b"raft/membership";

/// The state machine. Clones share it.
#[derive(Clone)]
pub(crate) struct StateMachine {
    shared: Arc<Shared>,
}

struct Shared {
    kv: Arc<dyn Kv>,
    apply: Arc<dyn Apply>,
    snapshots: Snapshots,
    /// Held while entries are applied, and while the state is copied or replaced.
    applying: Mutex<()>,
    flushed: Arc<Flushed>,
    growth: Arc<Growth>,
    fatal: Fatal,
    /// Dropped last, when the state is not used any more.
    _open: Open,
}

/// Reads the size of the state without keeping it open.
pub(crate) struct StateSize(Weak<Shared>);

impl StateSize {
    /// In bytes. `None` after a stop.
    pub(crate) fn on_disk(&self) -> Option<u64> {
        self.0.upgrade().map(|shared| shared.kv.len_on_disk())
    }
}

impl StateMachine {
    /// A state machine over `kv`. If a snapshot is newer than the state, its installation was
    /// interrupted and is completed. Everything that `kv` holds must be flushed, as after opening it.
    pub(crate) fn open(
        kv: Arc<dyn Kv>,
        apply: Arc<dyn Apply>,
        snapshots: Snapshots,
        flushed: Arc<Flushed>,
        growth: Arc<Growth>,
        fatal: Fatal,
        open: Open,
    ) -> Result<StateMachine> {
        let applied = read_applied(kv.as_ref())?;
        if let Some((meta, copy)) = snapshots.current()
            && meta.last_log_id > applied
        {
            kv.import(&copy.copy_dir())?;
            apply.reset();
        }
        flushed.advance(read_applied(kv.as_ref())?);
        let shared = Shared {
            kv,
            apply,
            snapshots,
            applying: Mutex::default(),
            flushed,
            growth,
            fatal,
            _open: open,
        };
        Ok(StateMachine {
            shared: Arc::new(shared),
        })
    }

    pub(crate) fn size(&self) -> StateSize {
        StateSize(Arc::downgrade(&self.shared))
    }

    /// The last entry whose effects are in the state.
    pub(crate) fn applied(&self) -> Result<Option<LogId>> {
        read_applied(self.shared.kv.as_ref())
    }

    /// The last applied index, and how many commands up to it were [rejected](Apply::rejected_commands).
    pub(crate) fn rejected_commands(&self) -> Result<(Option<u64>, u64)> {
        let state = self.shared.kv.view();
        let applied = read_applied(&*state)?.map(|entry| entry.index);
        Ok((applied, self.shared.apply.rejected_commands(&*state)?))
    }

    /// Stops this member.
    pub(crate) fn fail(&self, error: &Error) {
        (self.shared.fatal)(error);
    }

    /// Whether `entry` follows the last applied one, or the state is unreadable.
    fn is_next(&self, entry: &LogEntry) -> bool {
        let next = self
            .applied()
            .map(|last| last.map_or(0, |last| last.index + 1));
        next.ok().is_none_or(|next| next == entry.log_id.index)
    }

    /// The members as of the applied index.
    pub(crate) fn membership(&self) -> Result<Membership> {
        read_membership(self.shared.kv.as_ref())
    }

    /// The last entry in the newest snapshot.
    pub(crate) fn snapshot_end(&self) -> Option<LogId> {
        self.shared
            .snapshots
            .current()
            .and_then(|(meta, _)| meta.last_log_id)
    }

    /// Applies the entries that follow the last applied one, outside of Raft. Blocks.
    pub(crate) fn apply_entries(&self, entries: &[LogEntry]) -> Result<()> {
        self.shared.apply(entries).map(drop)
    }

    /// Creates an empty directory for an incoming snapshot.
    pub(crate) fn receive(&self) -> Result<SnapshotCopy> {
        self.shared.snapshots.receive()
    }

    /// Verifies that a received snapshot is complete, and that its last entry and membership match `meta`.
    ///
    /// # Errors
    /// `ChecksumMismatch` if they differ, or an error of the store.
    pub(crate) fn check_received(
        &self,
        meta: &SnapshotMeta,
        received: &SnapshotCopy,
    ) -> Result<()> {
        let copy = self.shared.kv.open_copy(&received.copy_dir())?;
        let applied = read_applied(copy.as_ref())?;
        let members = read_membership(copy.as_ref())?;
        if meta.last_log_id.is_some()
            && (applied, &members) == (meta.last_log_id, &meta.last_membership)
        {
            return Ok(());
        }
        let text = format!(
            "the snapshot's state ends at {}, but its header says {}",
            named(applied),
            named(meta.last_log_id)
        );
        Err(Error::new(Code::ChecksumMismatch, text))
    }

    /// Makes the state durable, so that the next start replays little.
    pub(crate) fn flush(&self) -> Result<()> {
        let applied = self.applied()?;
        self.shared.kv.flush()?;
        self.shared.flushed.advance(applied);
        Ok(())
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, ()> {
        lock(&self.applying)
    }

    /// Applies entries and returns their replies.
    ///
    /// Blocking hands this thread's tasks over to another thread, which costs more than a light entry does.
    fn apply(&self, entries: &[LogEntry]) -> Result<Vec<Bytes>> {
        if let [entry] = entries
            && matches!(&entry.payload, EntryPayload::Normal(bytes) if self.apply.is_light(bytes))
            && let Ok(_applying) = self.applying.try_lock()
        {
            return self.apply_locked(entries);
        }
        blocking(|| {
            let _applying = self.lock();
            self.apply_locked(entries)
        })
    }

    /// Every batch holds its entry's index, so the store is at the end of some entry after each write.
    fn apply_locked(&self, entries: &[LogEntry]) -> Result<Vec<Bytes>> {
        let buffer = WriteBuffer::new(&*self.kv);
        let mut answers = Vec::with_capacity(entries.len());
        for entry in entries {
            let failed =
                |error: Error| error.context(format!("cannot apply entry {}", entry.log_id.index));
            let (batch, answer) = self.run(&buffer, entry).map_err(failed)?;
            answers.push(answer);
            if answers.len() == entries.len() || buffer.is_full() {
                buffer.write(batch).map_err(failed)?;
                self.apply.written();
            } else {
                buffer.add(batch);
            }
        }
        Ok(answers)
    }

    /// The changes and the reply of one entry.
    fn run(&self, state: &dyn KvRead, entry: &LogEntry) -> Result<(Batch, Bytes)> {
        let (mut batch, answer) = match &entry.payload {
            EntryPayload::Blank => (Batch::new(), Bytes::new()),
            EntryPayload::Normal(bytes) => self.apply.apply(state, bytes)?,
            EntryPayload::Membership(members) => {
                let members = Membership::new(Some(entry.log_id), members.clone());
                let mut batch = Batch::new();
                batch.put(
                    Family::System,
                    MEMBERSHIP,
                    codec::encode_record(VERSION, &members),
                );
                (batch, Bytes::new())
            }
        };
        let format = applied_format(self.apply.level(state, &batch)?);
        let applied = codec::encode_record(format, &entry.log_id);
        batch.put(Family::System, APPLIED, applied);
        Ok((batch, answer))
    }

    fn build(&self) -> Result<openraft::Snapshot<Types>> {
        self.growth.restart();
        // Flush before taking the lock, so that most of the writing does not block applying entries.
        self.kv.flush()?;
        let made = self.snapshots.make(|to| {
            let _still = self.lock();
            copy_state(self.kv.as_ref(), to)?;
            let last_log_id = read_applied(self.kv.as_ref())?;
            let last_membership = read_membership(self.kv.as_ref())?;
            Ok(SnapshotMeta {
                last_log_id,
                last_membership,
                snapshot_id: String::new(),
            })
        })?;
        self.flushed.advance(made.0.last_log_id);
        Ok(as_raft(made))
    }

    fn install(&self, meta: &SnapshotMeta, received: &SnapshotCopy) -> Result<()> {
        // First the snapshot, then the state: if this is interrupted, the next start sees a
        // snapshot newer than the state and completes it.
        self.snapshots.adopt(meta, received, |copy| {
            // After the snapshots' own lock, as in `build`, to avoid a deadlock.
            let _still = self.lock();
            if let Err(error) = self.kv.import(&copy.copy_dir()) {
                self.snapshots.discard_current();
                return Err(error);
            }
            self.apply.reset();
            let applied = read_applied(self.kv.as_ref())?;
            if applied != meta.last_log_id {
                return Err(Error::new(
                    Code::ChecksumMismatch,
                    format!(
                        "the snapshot ends at {}, but was received as ending at {}",
                        named(applied),
                        named(meta.last_log_id)
                    ),
                ));
            }
            self.flushed.advance(applied);
            Ok(())
        })
    }
}

fn read<T: DeserializeOwned + Serialize>(kv: &dyn KvRead, key: &[u8]) -> Result<Option<T>> {
    match kv.get(Family::System, key)? {
        Some(record) => {
            let what = String::from_utf8_lossy(key);
            let (value, _) = codec::decode_record(&what, VERSION, &record)?;
            Ok(Some(value))
        }
        None => Ok(None),
    }
}

fn applied_format(level: FeatureLevel) -> u8 {
    u8::try_from(level.0).unwrap_or(u8::MAX)
}

pub(crate) fn read_applied(kv: &dyn KvRead) -> Result<Option<LogId>> {
    let Some(record) = kv.get(Family::System, APPLIED)? else {
        return Ok(None);
    };
    let newest = applied_format(FeatureLevel::LATEST);
    let format = record
        .first()
        .map_or(VERSION, |found| VERSION.max(newest.min(*found)));
    let (applied, _) = codec::decode_record("the metaserver's state", format, &record)?;
    Ok(Some(applied))
}

pub(crate) fn read_membership(kv: &dyn KvRead) -> Result<Membership> {
    Ok(read(kv, MEMBERSHIP)?.unwrap_or_default())
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = StateMachine;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId>, openraft::StoredMembership<NodeId, BasicNode>), StorageError> {
        let read = || Ok((self.applied()?, self.membership()?));
        read().map_err(|error| StorageIOError::read_state_machine(any(error)).into())
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Bytes>, StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        // openraft's storage tests leave gaps.
        let in_order = invariant::check(
            cfg!(test) || entries.first().is_none_or(|first| self.is_next(first)),
            "entries are applied in order, and once",
        );
        let applied = in_order.and_then(|()| self.shared.apply(&entries));
        applied.map_err(|error| {
            (self.shared.fatal)(&error);
            state_failed(error)
        })
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotCopy>, StorageError> {
        let receiving = self.shared.snapshots.receive().map_err(state_failed)?;
        Ok(Box::new(receiving))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotCopy>,
    ) -> Result<(), StorageError> {
        blocking(|| self.shared.install(meta, &snapshot)).map_err(|error| {
            // The snapshot was verified on receipt, so this is a failure of the local disk.
            (self.shared.fatal)(&error);
            StorageIOError::write_snapshot(Some(meta.signature()), any(error)).into()
        })
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::Snapshot<Types>>, StorageError> {
        Ok(self.shared.snapshots.current().map(as_raft))
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<openraft::Snapshot<Types>, StorageError> {
        // openraft would stop too, but with its own error message.
        blocking(|| {
            self.shared
                .build()
                .inspect_err(|error| (self.shared.fatal)(error))
        })
        .map_err(|error| StorageIOError::write_snapshot(None, any(error)).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::counted::Counted;
    use openraft::CommittedLeaderId;
    use quarry_metaserver_store::{Memory, Recent};
    use std::sync::mpsc::channel;
    use std::time::Duration;

    const KEY: &[u8] = b"key";

    /// Keeps each entry, and answers with the one before it.
    struct Keeping;

    impl Apply for Keeping {
        fn apply(&self, state: &dyn KvRead, entry: &[u8]) -> Result<(Batch, Bytes)> {
            let before = state.get(Family::Inodes, KEY)?;
            let mut batch = Batch::new();
            batch.put(Family::Inodes, KEY, Bytes::copy_from_slice(entry));
            Ok((batch, before.unwrap_or_default()))
        }

        fn reset(&self) {}
    }

    fn machine(dir: &std::path::Path) -> StateMachine {
        machine_over(dir, Arc::new(Memory::new()))
    }

    fn machine_over(dir: &std::path::Path, store: Arc<dyn Kv>) -> StateMachine {
        StateMachine::open(
            Arc::new(Recent::new(store)),
            Arc::new(Keeping),
            Snapshots::open(dir).unwrap(),
            Arc::default(),
            Arc::new(Growth::new(1 << 20)),
            Arc::new(|error| panic!("{error}")),
            tokio::sync::mpsc::channel(1).0,
        )
        .unwrap()
    }

    fn blank(index: u64) -> LogEntry {
        LogEntry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Blank,
        }
    }

    fn entry(index: u64, payload: &'static str) -> LogEntry {
        LogEntry {
            payload: EntryPayload::Normal(payload.into()),
            ..blank(index)
        }
    }

    fn apply(machine: &StateMachine, entry: LogEntry) -> Bytes {
        machine.shared.apply(&[entry]).unwrap().remove(0)
    }

    #[test]
    fn entries_that_commit_together_see_each_other_and_share_one_write() {
        let (dir, store) = (tempfile::tempdir().unwrap(), Arc::new(Counted::default()));
        let machine = machine_over(dir.path(), Arc::clone(&store) as Arc<dyn Kv>);
        let entries = [entry(0, "a"), blank(1), entry(2, "b"), entry(3, "c")];
        assert_eq!(machine.shared.apply(&entries).unwrap(), ["", "", "a", "b"]);
        assert_eq!((store.writes(), store.changes()), (1, 2));
        assert_eq!(store.get(Family::Inodes, KEY).unwrap().unwrap(), "c");
        assert_eq!(read_applied(&*store).unwrap(), Some(entries[3].log_id));
    }

    #[test]
    fn entries_after_a_snapshot_see_the_installed_state() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [ahead, behind] = [&dirs[0], &dirs[1]].map(|dir| machine(dir.path()));
        apply(&ahead, entry(4, "of the snapshot"));
        let sent = ahead.shared.build().unwrap();
        apply(&behind, entry(0, "old"));
        let installed = behind.shared.install(&sent.meta, &sent.snapshot);
        installed.unwrap();
        let before = apply(&behind, entry(5, "next"));
        assert_eq!(before, "of the snapshot");
        assert_eq!(apply(&behind, blank(6)), "");
        assert_eq!(apply(&behind, entry(7, "last")), "next");
    }

    #[test]
    fn a_received_snapshot_is_installed_before_another_is_built() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [ahead, behind] = [&dirs[0], &dirs[1]].map(|dir| machine(dir.path()));
        apply(&ahead, entry(4, "x"));
        let sent = ahead.shared.build().unwrap();
        let snapshots = &behind.shared.snapshots;
        std::thread::scope(|scope| {
            let install = |_: &SnapshotCopy| {
                let (built, is_built) = channel();
                scope.spawn(move || {
                    snapshots.make(|_| Ok(SnapshotMeta::default())).unwrap();
                    // In a passing run, the receiver has stopped waiting.
                    built.send(()).ok();
                });
                let early = is_built.recv_timeout(Duration::from_millis(300));
                assert!(early.is_err(), "one was built of the state before");
                Ok(())
            };
            let adopted = snapshots.adopt(&sent.meta, &sent.snapshot, install);
            adopted.unwrap();
        });
    }

    #[test]
    fn a_snapshot_is_installed_while_another_one_is_built() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [ahead, behind] = [&dirs[0], &dirs[1]].map(|dir| machine(dir.path()));
        for index in 0..5 {
            apply(&ahead, blank(index));
        }
        let sent = ahead.shared.build().unwrap();
        apply(&behind, blank(0));

        let (begun, begins) = channel();
        let (ended, ends) = channel();
        let building = behind.clone();
        let built = ended.clone();
        std::thread::spawn(move || {
            let made = building.shared.snapshots.make(|to| {
                begun.send(()).unwrap();
                // Gives the installation time to start.
                std::thread::sleep(Duration::from_millis(200));
                let shared = &building.shared;
                let _still = shared.applying.lock().unwrap();
                copy_state(shared.kv.as_ref(), to)?;
                Ok(SnapshotMeta::default())
            });
            built.send(made.map(drop)).unwrap();
        });
        begins.recv().unwrap();
        let installing = behind.clone();
        std::thread::spawn(move || {
            let installed = installing.shared.install(&sent.meta, &sent.snapshot);
            ended.send(installed).unwrap();
        });
        for _ in 0..2 {
            let done = ends.recv_timeout(Duration::from_secs(20));
            done.expect("each waits for the other").unwrap();
        }
        assert_eq!(behind.applied().unwrap(), ahead.applied().unwrap());
        assert_eq!(behind.snapshot_end(), ahead.applied().unwrap());
    }
}
