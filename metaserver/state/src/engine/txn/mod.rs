//! The transaction in which operations run: typed access to the state, including the changes of the current log entry.

mod ids;
mod sharding;

pub use ids::FIRST_INODE_SEQUENCE;
pub use sharding::shard_of;
pub(crate) use sharding::{RunOutcome, ShardState};

use super::audit::{Journal, JournalMark, Target, Value};
use super::delegations;
use super::extent_scan::{ScanBudget, TooMany, unchanged_since, visible, weight};
use super::history::{self, AtSnapshot, Holders, Old, Table};
use super::replies::{self, ReplyCache};
use super::sharding::{crossing, recorder};
use super::tracked::Tracked;
use super::usage::{UsageChanges, parent_of};
use crate::format::hidden;
use crate::format::history_records::CoverId;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::quota_demand::Demand;
use crate::format::records::{
    AtimeRecord, DentryRecord, ExtentRecord, Flags, InodeRecord, NumberRecord, OrphanRecord, Record,
};
use crate::format::refusal::{Refusal, Subject};
use crate::format::span::{Span, window_start};
use bytes::Bytes;
use quarry_common::ids::{ChunkId, InodeId, RequestNumber, SessionId, Version};
use quarry_common::map::Topology;
use quarry_common::time::Nanos;
use quarry_common::token::Receipt;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Attr, Caller, SEARCH_RIGHT, View};
use quarry_common::{Error, Result, invariant};
use quarry_metaserver_store::{Batch, Family, KvRead, Mark, Overlay, try_scan};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

/// The caller and session on whose behalf an operation runs.
#[derive(Clone, Copy, Debug)]
pub struct Actor<'a> {
    /// The identity for permission checks.
    pub caller: &'a Caller,
    /// The session of the request.
    pub session: SessionId,
    /// Receipts from the current members of placement groups, for chunks whose original receipts came from former
    /// members.
    pub confirmed: &'a [Receipt],
}

/// Something that clients may have cached, and that a command changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Touched {
    /// An inode: its attributes, extended attributes or contents.
    Inode(InodeId),
    /// A directory entry, by its key in `dentries`.
    Name(Bytes),
}

/// The state as the operations of one log entry read and write it. Each operation has a version and a time.
pub struct Txn<'a> {
    state: Tracked<Overlay<'a>>,
    /// The delegations after the changes so far. A rollback does not restore them.
    pub(crate) delegations: Arc<delegations::Table>,
    /// The time of the current step of a batch, and the id of its new inode until that is taken.
    pub(crate) preset: Option<(Nanos, Option<InodeId>)>,
    /// The current command's changes that clients may have cached: names, and inodes written with [`Txn::put_inode`].
    touched: Vec<Touched>,
    /// Present in the dry run of a transaction across shards.
    pub(crate) planning: Option<Box<recorder::Recorder>>,
    /// The audit records of the entry, if this metaserver keeps an audit log.
    pub(crate) journal: Option<Box<Journal>>,
    version: Version,
    time: Nanos,
    /// By how many microseconds times are behind versions: see [`super::time`].
    pub(crate) version_lead: u64,
    /// The leader's time when it wrote the entry. Unlike [`Txn::time`], it advances while versions are ahead of it.
    pub(crate) entry_time: Nanos,
    level: FeatureLevel,
    pub(crate) shard_state: ShardState,
    /// Whether the current command has used an inode or shadow that needs another shard.
    crosses_border: Cell<bool>,
    /// The quota demands that stopped the current command because they exceed this shard's shares.
    pub(crate) shortages: Vec<Demand>,
    usage: UsageChanges,
    /// The remaining extent scan budget of the current command.
    budget: ScanBudget,
    /// The number of hard links and ancestor directories that the current command has examined.
    names_seen: u64,
    /// Cached directory depths, including the changes so far: see [`crate::namespace::depth`].
    pub(crate) depths: BTreeMap<InodeId, usize>,
    /// The first id of the range in which the last committed chunk was. It is only a hint for finding the next one's.
    pub(crate) last_range: Cell<Option<ChunkId>>,
    /// Cached undelete periods of directories: see [`crate::namespace::undelete`].
    pub(crate) periods: BTreeMap<InodeId, u32>,
    /// The reply caches of the sessions that have requests in this entry: see [`crate::sessions::session`].
    pub(crate) answers: BTreeMap<SessionId, ReplyCache>,
    /// The topology including the changes so far, loaded on first use: see [`crate::cluster::map_state`].
    pub(crate) topology: Option<Arc<Topology>>,
    /// Whether this transaction has written the topology, so that a rollback must forget it.
    pub(crate) wrote_topology: bool,
    /// The snapshot table including the changes so far, set on first use. `known_snapshots` is the last one loaded, and
    /// may be outdated.
    snapshots: Option<Arc<Table>>,
    known_snapshots: Arc<Table>,
    /// A cache of the snapshots that hold each directory: see [`super::history`].
    pub(crate) holders: BTreeMap<InodeId, Holders>,
    /// The directories that have snapshots and all their ancestors, computed on first use.
    above_snapshots: Option<BTreeSet<InodeId>>,
    /// The last cover used, with its snapshots as a list and a prefix length. Most records that an entry replaces share
    /// one cover.
    pub(crate) cover: Option<(Arc<[Version]>, usize, CoverId)>,
}

/// A point to roll a [`Txn`] back to.
#[derive(Clone, Copy, Debug)]
pub struct TxnMark {
    state: Mark,
    touched: usize,
    usage: usize,
    journal: Option<JournalMark>,
}

/// A record of `family` at `key`, for readers and writers alike.
pub fn load<R: Record>(state: &dyn KvRead, family: Family, key: &[u8]) -> Result<Option<R>> {
    state
        .get(family, key)?
        .map(|bytes| R::from_bytes(&bytes))
        .transpose()
}

/// The `stat` attributes of an inode, given its record.
pub fn attr(state: &dyn KvRead, inode: InodeId, record: &InodeRecord) -> Result<Attr> {
    let mut atime = None;
    if record.flags.has(Flags::HAS_ATIME) {
        let kept = load::<AtimeRecord>(state, Family::Atimes, &keys::inode(inode))?;
        atime = kept.map(|record| record.atime);
    }
    Ok(record.attr(inode, atime))
}

/// The error for an inode that no longer exists.
pub fn stale(inode: InodeId) -> Error {
    Refusal::InodeGone { inode }.into()
}

fn missing(inode: InodeId) -> OpError {
    let text = format!("the state refers to inode {inode}, which does not exist");
    OpError::Broken(Error::bug(text))
}

impl<'a> Txn<'a> {
    /// A transaction over `base`; [`Txn::begin`] comes before the first operation.
    pub fn new(base: &'a dyn KvRead) -> Txn<'a> {
        let mut state = Tracked::new(Box::new(Overlay::new(base)));
        state.spares_ancestors = true;
        Txn {
            state,
            delegations: Arc::default(),
            preset: None,
            touched: Vec::new(),
            planning: None,
            journal: None,
            version: Version(0),
            time: Nanos(0),
            version_lead: 0,
            entry_time: Nanos(0),
            level: FeatureLevel::V1,
            shard_state: ShardState::default(),
            crosses_border: Cell::new(false),
            shortages: Vec::new(),
            usage: UsageChanges::default(),
            budget: ScanBudget::OF_A_COMMAND,
            names_seen: 0,
            depths: BTreeMap::new(),
            last_range: Cell::new(None),
            periods: BTreeMap::new(),
            answers: BTreeMap::new(),
            topology: None,
            wrote_topology: false,
            snapshots: None,
            known_snapshots: Arc::default(),
            holders: BTreeMap::new(),
            above_snapshots: None,
            cover: None,
        }
    }

    /// Supplies a cached snapshot table, which is reloaded only if the snapshots have changed since.
    pub fn with_snapshots(mut self, known: Arc<Table>) -> Txn<'a> {
        self.known_snapshots = known;
        self
    }

    /// The snapshots that were read last, for the next transaction.
    pub fn known_snapshots(&self) -> Arc<Table> {
        self.known_snapshots.clone()
    }

    /// The current snapshot table.
    pub fn snapshots(&mut self) -> OpResult<Arc<Table>> {
        if let Some(table) = &self.snapshots {
            return Ok(table.clone());
        }
        let changed_at = Version(self.number(SystemKey::SnapshotsChanged)?);
        if self.known_snapshots.changed_at() != changed_at {
            let table = Table::load(&self.state, changed_at).map_err(OpError::Broken)?;
            self.known_snapshots = Arc::new(table);
        }
        self.snapshots = Some(self.known_snapshots.clone());
        Ok(self.known_snapshots.clone())
    }

    /// Records that a snapshot of a directory was created (`is_there`) or deleted.
    pub fn handle_snapshot(&mut self, dir: InodeId, at: Version, is_there: bool) -> OpResult<()> {
        self.snapshots()?;
        // Drop the second reference, so that `make_mut` updates the table in place instead of copying it.
        self.snapshots = None;
        let version = self.version;
        Arc::make_mut(&mut self.known_snapshots).change(version, (dir, at), is_there);
        self.set_number(SystemKey::SnapshotsChanged, version.0);
        self.holders.clear();
        self.above_snapshots = None;
        Ok(())
    }

    /// Invalidates the caches that depend on a directory's parent, after it was moved or removed.
    pub fn handle_moved(&mut self, directory: InodeId) {
        self.state.handle_moved(directory);
        if let Some(journal) = &mut self.journal {
            journal.forget_paths();
        }
        self.holders.clear();
        let above = self.above_snapshots.as_ref();
        // Moving a subtree without snapshots does not affect this cache.
        if above.is_some_and(|above| above.contains(&directory)) {
            self.above_snapshots = None;
        }
    }

    /// Whether a directory or any of its descendants has snapshots.
    pub fn leads_to_snapshots(&mut self, directory: InodeId) -> OpResult<bool> {
        if let Some(above) = &self.above_snapshots {
            return Ok(above.contains(&directory));
        }
        let mut above = BTreeSet::new();
        for own in self.snapshots()?.directories() {
            let mut at = Some(own);
            while let Some(dir) = at
                && above.insert(dir)
            {
                at = parent_of(self, dir)?;
            }
        }
        self.see_names(above.len() as u64);
        let leads = above.contains(&directory);
        self.above_snapshots = Some(above);
        Ok(leads)
    }

    /// Starts the next command. Its time follows from its version.
    pub fn begin(&mut self, version: Version) {
        self.budget = ScanBudget::OF_A_COMMAND;
        self.names_seen = 0;
        self.shortages.clear();
        self.touched.clear();
        self.go_on(version);
        if let Some(journal) = &mut self.journal {
            journal.begin_command(version, self.time);
        }
    }

    /// Records a change in the audit log, if there is one. A moved directory must have been written first.
    pub(crate) fn audit(&mut self, op: &str, target: Target<'_>, fields: &[(&str, Value<'_>)]) {
        if let Some(journal) = &mut self.journal {
            // Untracked reads, because the outcome of a command must not depend on whether it is audited.
            journal.record(&*self.state.inner, op, target, fields);
        }
    }

    /// Adds an audit record for an event that does not change the namespace.
    pub(crate) fn audit_event(&mut self, event: &super::audit::Event) {
        if let Some(journal) = &mut self.journal {
            journal.record_event(&*self.state.inner, event);
        }
    }

    /// Continues the current command at another version, and at the time that follows from it.
    pub fn go_on(&mut self, version: Version) {
        self.version = version;
        self.time = Version(version.0.saturating_sub(self.version_lead)).time();
    }

    /// The version of the operation.
    pub fn version(&self) -> Version {
        self.version
    }

    /// The time of the operation. It goes back only after a clock was far ahead, and only from feature level 2 on.
    pub fn time(&self) -> Nanos {
        self.preset.map_or(self.time, |(time, _)| time)
    }

    /// The feature level that selects the formats to write, as of the last [`Txn::load_level`].
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// Reads the feature level from the state: before the first command, and after each that may have raised it.
    pub fn load_level(&mut self) -> OpResult<()> {
        self.level = super::level::of(self)?;
        Ok(())
    }

    /// Returns a savepoint to roll back to.
    pub fn mark(&self) -> TxnMark {
        TxnMark {
            state: self.state.inner.mark(),
            touched: self.touched.len(),
            usage: self.usage.mark(),
            journal: self.journal.as_deref().map(Journal::mark),
        }
    }

    /// Checks an [`invariant`]. A command that breaks it is rejected from feature level 5 on. Below that it is only
    /// logged, because a member of an earlier release applies the command.
    pub(crate) fn require(&self, holds: bool, invariant: &str) -> OpResult<()> {
        match invariant::check(holds, invariant) {
            Err(error) if self.level >= FeatureLevel::V5 => Err(OpError::Broken(error)),
            _ => Ok(()),
        }
    }

    /// Records written and removed since `mark`.
    pub fn changes_since(&self, mark: TxnMark) -> usize {
        self.state.inner.writes_since(mark.state)
    }

    /// Undoes every change since `mark`.
    pub fn roll_back(&mut self, mark: TxnMark) {
        self.state.inner.roll_back(mark.state);
        self.touched.truncate(mark.touched);
        self.usage.roll_back(mark.usage);
        if let (Some(journal), Some(mark)) = (&mut self.journal, mark.journal) {
            journal.roll_back(mark);
        }
        if self.wrote_topology {
            self.topology = None;
        }
        self.snapshots = None;
        if self.known_snapshots.changed_at() == self.version {
            // The rollback may undo only some snapshot changes of this version, so the version cannot validate the
            // cached table.
            self.known_snapshots = Arc::default();
        }
        self.cover = None;
        self.forget_derived();
    }

    /// Empties the caches of what walks to the root have found.
    pub(crate) fn forget_derived(&mut self) {
        self.depths.clear();
        self.periods.clear();
        self.holders.clear();
        self.above_snapshots = None;
    }

    /// Takes the current command's changes that clients may have cached, without duplicates.
    pub fn take_touched(&mut self) -> Vec<Touched> {
        let mut touched = std::mem::take(&mut self.touched);
        touched.sort_unstable();
        touched.dedup();
        touched
    }

    /// The inodes and names that the current command has written so far, in order.
    pub(crate) fn touched(&self) -> &[Touched] {
        &self.touched
    }

    /// Notes a change of an inode's permissions. For a directory, it invalidates the search permission that clients
    /// cache.
    pub fn touch_rights(&mut self, inode: InodeId, record: &InodeRecord) {
        if record.is_directory() {
            self.touch(Family::Dentries, &keys::dentry(inode, SEARCH_RIGHT).into());
        }
    }

    fn touch(&mut self, family: Family, key: &Bytes) {
        match family {
            Family::Dentries => self.touched.push(Touched::Name(key.clone())),
            // Invalidate the directory, for clients that have cached its list of snapshots.
            Family::Snapshots => {
                let dir = keys::parse_snapshot(key).map(|(dir, _)| Touched::Inode(dir));
                self.touched.extend(dir);
            }
            Family::Users => {
                if let Some(journal) = &mut self.journal {
                    journal.forget_callers();
                }
            }
            _ => {}
        }
    }

    /// Returns all writes, including the pending usage totals and reply caches.
    pub fn into_batch(mut self) -> OpResult<Batch> {
        replies::settle(&mut self);
        self.settle_usage()?;
        Ok(self.state.inner.into_batch())
    }

    /// Writes the pending usage totals. The changes behind them cannot be rolled back afterwards.
    pub fn settle_usage(&mut self) -> OpResult<()> {
        std::mem::take(&mut self.usage).settle(self)
    }

    /// The state including the changes so far, for code shared with reads. The caller must map its errors to
    /// [`OpError::Broken`].
    pub fn state(&self) -> &dyn KvRead {
        &self.state
    }

    /// Like [`visible`], within the command's scan budget. Fails with `TooBig` if that is exceeded.
    pub fn visible(
        &mut self,
        view: View,
        inode: InodeId,
        file: &InodeRecord,
        span: Span,
        limit: usize,
    ) -> OpResult<(Vec<(u64, ExtentRecord)>, bool)> {
        let budget = &mut self.budget;
        let result = match view {
            View::Live => visible(&self.state, inode, file, span, limit, budget),
            View::Snapshot { at, .. } => {
                // A command's first scan is unlimited if it stays within one window, however much history there is,
                // because a smaller request would not help.
                let last = span.end.saturating_sub(1);
                let is_least = *budget == ScanBudget::OF_A_COMMAND
                    && window_start(span.start) == window_start(last);
                let most = if is_least { usize::MAX } else { budget.left() };
                // The view does the counting, because most of the records that it scans are not visible in it.
                let then = AtSnapshot::within(&self.state, at, most);
                let result = visible(&then, inode, file, span, limit, &mut { ScanBudget::ANY });
                let found = result.iter().flatten().flat_map(|(found, _)| found);
                let staged: usize = found.map(|(_, extent)| weight(extent) - 1).sum();
                if budget.take(then.looked().saturating_add(staged)) || is_least {
                    result
                } else {
                    Ok(Err(TooMany))
                }
            }
        };
        result
            .map_err(OpError::Broken)?
            .map_err(|many| OpError::Refused(many.into()))
    }

    /// Like [`unchanged_since`], within the command's scan budget. Fails with `TooBig` if that is exceeded.
    pub fn unchanged_since(
        &mut self,
        inode: InodeId,
        file: &InodeRecord,
        span: Span,
        version: Version,
    ) -> OpResult<bool> {
        let budget = &mut self.budget;
        let result = unchanged_since(&self.state, inode, file, span, version, budget);
        result
            .map_err(OpError::Broken)?
            .map_err(|many| OpError::Refused(many.into()))
    }

    /// Counts hard links or ancestor directories that were examined to find an inode's snapshots or depth, or to check
    /// a move.
    pub fn see_names(&mut self, count: u64) {
        self.names_seen += count;
    }

    /// The number of hard links and ancestor directories that the current command has examined.
    pub fn names_seen(&self) -> u64 {
        self.names_seen
    }

    /// The state, in order to track which delegated trees are entered.
    pub(crate) fn tracked(&mut self) -> &mut Tracked<Overlay<'a>> {
        &mut self.state
    }

    /// See [`Tracked::handle_shortage`].
    pub(crate) fn handle_shortage(&self, dir: InodeId) {
        self.state.handle_shortage(dir);
    }

    /// The usage changes that have not been written yet.
    pub fn usage(&mut self) -> &mut UsageChanges {
        &mut self.usage
    }

    /// The bytes at a key.
    pub fn get_bytes(&self, family: Family, key: &[u8]) -> OpResult<Option<Bytes>> {
        self.state.get(family, key).map_err(OpError::Broken)
    }

    /// The record at a key.
    pub fn get<R: Record>(&self, family: Family, key: &[u8]) -> OpResult<Option<R>> {
        load(&self.state, family, key).map_err(OpError::Broken)
    }

    /// Writes a record.
    pub fn put<R: Record>(&mut self, family: Family, key: Vec<u8>, record: &R) {
        let key = Bytes::from(key);
        self.touch(family, &key);
        self.state
            .inner
            .put(family, key, record.to_bytes_at(self.level));
    }

    /// Writes an encoded record.
    pub fn put_bytes(&mut self, family: Family, key: Vec<u8>, value: Bytes) {
        self.state.inner.put(family, key, value);
    }

    /// Removes a key, which need not exist.
    pub fn delete(&mut self, family: Family, key: Vec<u8>) {
        let key = Bytes::from(key);
        self.touch(family, &key);
        self.state.inner.delete(family, key);
    }

    /// Visits records from `from` to before `to` (`None`: the end of the family) in order. An
    /// error of `visit` ends the scan and is returned.
    pub fn scan<R: Record>(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], R) -> Result<ControlFlow<()>>,
    ) -> OpResult<()> {
        let scanned = try_scan(&self.state, family, from, to, |key, value| {
            visit(key, R::from_bytes(value)?)
        });
        scanned.map_err(OpError::Broken)
    }

    /// The record with the greatest key that is at least `low` and within `high`.
    pub fn last_before<R: Record>(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> OpResult<Option<(Bytes, R)>> {
        let found = self
            .state
            .last_before(family, low, high)
            .map_err(OpError::Broken)?;
        let Some((key, value)) = found else {
            return Ok(None);
        };
        Ok(Some((key, R::from_bytes(&value).map_err(OpError::Broken)?)))
    }

    /// Reads an inode that a request names. Fails with `Stale` if it is missing, partly purged or a hidden directory.
    pub fn inode(&self, inode: InodeId) -> OpResult<InodeRecord> {
        if hidden::is_hidden(inode) {
            return Err(OpError::Refused(stale(inode)));
        }
        let found = self.find_inode(inode)?;
        let found = found.filter(|record| !record.flags.has(Flags::PURGED));
        found.ok_or_else(|| stale(inode)).map_err(OpError::Refused)
    }

    /// An inode, if it exists. One of another shard [needs a transaction](Txn::needs_transaction).
    pub fn find_inode(&self, inode: InodeId) -> OpResult<Option<InodeRecord>> {
        crossing::check_local(self, inode)?;
        if let Some(reads) = &self.state.reads {
            reads.note_checked(inode);
        }
        let found = self.get(Family::Inodes, &keys::inode(inode))?;
        Ok(found.inspect(|record| self.state.note_inode(inode, record)))
    }

    /// Reads an inode that another record refers to. If it is missing, the state is corrupt.
    pub fn referred_inode(&self, inode: InodeId) -> OpResult<InodeRecord> {
        self.find_inode(inode)?.ok_or_else(|| missing(inode))
    }

    /// A directory or shadow on a walk to the root, if it exists. Only its place in the tree, its policy and its
    /// snapshots may be used, because a transaction gets only a path lock on it.
    pub fn find_ancestor(&self, dir: InodeId) -> OpResult<Option<InodeRecord>> {
        self.get(Family::Inodes, &keys::inode(dir))
    }

    /// Like [`Txn::find_ancestor`], for one that another record refers to.
    pub fn referred_ancestor(&self, dir: InodeId) -> OpResult<InodeRecord> {
        self.find_ancestor(dir)?.ok_or_else(|| missing(dir))
    }

    /// Reads an inode that must be a directory. Fails with `Stale` or `NotDirectory`.
    pub fn directory(&self, inode: InodeId) -> OpResult<InodeRecord> {
        let record = self.inode(inode)?;
        if !record.is_directory() {
            let file = Subject::of(&record);
            return Err(Refusal::ParentNotDirectory { file, inode }.into());
        }
        Ok(record)
    }

    /// Writes an inode at this operation's version. The previous record is copied to `history` if it is visible in a
    /// snapshot.
    pub fn put_inode(&mut self, inode: InodeId, record: &mut InodeRecord) -> OpResult<()> {
        let key = keys::inode(inode);
        let newest = self.snapshots()?.newest();
        if newest.is_some_and(|newest| newest >= record.modified_at)
            && let Some(value) = self.get_bytes(Family::Inodes, &key)?
        {
            let modified_at = InodeRecord::from_bytes(&value)
                .map_err(OpError::Broken)?
                .modified_at;
            let holders = Holders::of(self, inode, record)?;
            let old = Old {
                family: Family::Inodes,
                key: &key,
                modified_at,
                until: self.version,
                value,
                bytes: 0,
            };
            history::keep(self, &holders, old)?;
        }
        record.modified_at = self.version;
        self.touched.push(Touched::Inode(inode));
        self.put(Family::Inodes, key, record);
        Ok(())
    }

    /// Reads a directory entry.
    pub fn dentry(&self, parent: InodeId, name: &[u8]) -> OpResult<Option<DentryRecord>> {
        crossing::check_local(self, parent)?;
        self.get(Family::Dentries, &keys::dentry(parent, name))
    }

    /// The `stat` attributes of an inode, given its record.
    pub fn attr(&self, inode: InodeId, record: &InodeRecord) -> OpResult<Attr> {
        attr(&self.state, inode, record).map_err(OpError::Broken)
    }

    /// Reads a number in `system`, or 0 if it was never set.
    pub fn number(&self, key: SystemKey) -> OpResult<u64> {
        let record = self.get::<NumberRecord>(Family::System, &keys::system(key))?;
        Ok(record.unwrap_or_default().0)
    }

    /// Sets a number in `system`.
    pub fn set_number(&mut self, key: SystemKey, value: u64) {
        self.put(Family::System, keys::system(key), &NumberRecord(value));
    }

    /// Marks an inode that lost its last name or its session as an orphan, which is purged once no client has it open.
    /// The caller writes the inode record.
    pub fn make_orphan(&mut self, inode: InodeId, record: &mut InodeRecord) {
        record.orphaned_at = Some(self.version);
        let key = keys::system(SystemKey::Orphan(self.version, inode));
        self.put(Family::System, key, &OrphanRecord);
    }
}

/// A command that has been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The client request, if the command had one.
    pub request: Option<(SessionId, RequestNumber)>,
    /// The command's changes that clients may have cached.
    pub touched: Vec<Touched>,
}
