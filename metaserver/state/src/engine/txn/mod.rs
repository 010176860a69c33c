//! The transaction in which operations run: typed access to the state, including the changes of the current log entry.

mod ids;
mod sharding;

pub use ids::FIRST_INODE_SEQUENCE;
pub(crate) use sharding::ShardState;
pub use sharding::shard_of;

use super::audit::{Journal, JournalMark, Target, Value};
use super::delegations;
use super::extent_scan::{ScanBudget, TooMany, unchanged_since, visible, weight};
use super::history::{self, AtSnapshot, Holders, Old, Table};
use super::replies::{self, ReplyCache};
use super::sharding::{crossing, recorder};
use super::topology_cache::TopologyCache;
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
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Batch, Family, KvRead, Mark, Overlay, try_scan};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

/// The caller and session on whose behalf an operation runs.
#[derive(Clone, Copy, Debug)]
pub struct Actor<'a> {
    /// As whom permissions are checked.
    pub caller: &'a Caller,
    /// The session of the request.
    pub session: SessionId,
    /// What the present members confirmed of chunks whose receipts are of former ones.
    pub confirmed: &'a [Receipt],
}

/// Something that clients may have cached, and that a command changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Touched {
    /// An inode: its attributes, extended attributes or contents.
    Inode(InodeId),
    /// What a name leads to: its key in `dentries`.
    Name(Bytes),
}

/// The state under the operations of one entry. Every operation has its version and time.
pub struct Txn<'a> {
    state: Tracked<Overlay<'a>>,
    /// The delegations after the changes so far. A rollback does not restore them.
    pub(crate) delegations: Arc<delegations::Table>,
    /// The time of the current step of a batch, and the id of its new inode until that is taken.
    pub(crate) preset: Option<(Nanos, Option<InodeId>)>,
    /// What the present command changed that others can see: whatever is written with [`Txn::put_inode`], and names.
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
    /// Whether the present command has met an inode or shadow that needs another shard.
    crosses_border: Cell<bool>,
    /// The shares of quotas for lack of which the present command was stopped.
    pub(crate) shortages: Vec<Demand>,
    usage: UsageChanges,
    /// What the present command may still look at.
    looks: ScanBudget,
    /// Names of inodes with several, and directories above them, that the present command has looked at to find snapshots.
    names_seen: u64,
    /// Depths of directories that were needed, as they are after the changes so far: see [`crate::namespace::depth`].
    pub(crate) depths: BTreeMap<InodeId, usize>,
    /// The first id of the range in which the last committed chunk was. It is only a hint for finding the next one's.
    pub(crate) last_range: Cell<Option<ChunkId>>,
    /// How long what is removed from a directory is kept, where that was needed: see [`crate::namespace::undelete`].
    pub(crate) periods: BTreeMap<InodeId, u32>,
    /// The answers of the sessions whose requests this entry has: see [`crate::sessions::session`].
    pub(crate) answers: BTreeMap<SessionId, ReplyCache>,
    /// The topology as it is after the changes so far, once it was needed: see [`crate::cluster::map_state`].
    pub(crate) topology: Option<Arc<Topology>>,
    /// Saves decoding the topology again for each entry.
    pub(crate) topology_cache: Arc<TopologyCache>,
    /// The snapshots after the changes so far, once they were needed, and as they were known last.
    snapshots: Option<Arc<Table>>,
    known_snapshots: Arc<Table>,
    /// Which of them hold directories that were asked for: see [`super::history`].
    pub(crate) holders: BTreeMap<InodeId, Holders>,
    /// Directories that have snapshots, and all above them, once that was asked for.
    above_snapshots: Option<BTreeSet<InodeId>>,
    /// The cover that was asked for last, and its snapshots, the first ones of a list: most of what an entry replaces has the same.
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

/// What `stat` shows of an inode whose record is at hand.
pub fn attr(state: &dyn KvRead, inode: InodeId, record: &InodeRecord) -> Result<Attr> {
    let mut atime = None;
    if record.flags.has(Flags::HAS_ATIME) {
        let kept = load::<AtimeRecord>(state, Family::Atimes, &keys::inode(inode))?;
        atime = kept.map(|record| record.atime);
    }
    Ok(record.attr(inode, atime))
}

/// That an inode is gone, as an answer.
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
        Txn {
            state: Tracked::new(Box::new(Overlay::new(base))),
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
            looks: ScanBudget::OF_A_COMMAND,
            names_seen: 0,
            depths: BTreeMap::new(),
            last_range: Cell::new(None),
            periods: BTreeMap::new(),
            answers: BTreeMap::new(),
            topology: None,
            topology_cache: Arc::default(),
            snapshots: None,
            known_snapshots: Arc::default(),
            holders: BTreeMap::new(),
            above_snapshots: None,
            cover: None,
        }
    }

    /// The same with snapshots that are known already: they are read again only if they have changed since.
    pub fn with_snapshots(mut self, known: Arc<Table>) -> Txn<'a> {
        self.known_snapshots = known;
        self
    }

    /// The snapshots that were read last, for the next transaction.
    pub fn known_snapshots(&self) -> Arc<Table> {
        self.known_snapshots.clone()
    }

    /// The snapshots that there are.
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

    /// A snapshot of a directory came or went.
    pub fn handle_snapshot(&mut self, dir: InodeId, at: Version, is_there: bool) -> OpResult<()> {
        self.snapshots()?;
        // Nobody else has it then: it is changed where it is, however many there are.
        self.snapshots = None;
        let version = self.version;
        Arc::make_mut(&mut self.known_snapshots).change(version, (dir, at), is_there);
        self.set_number(SystemKey::SnapshotsChanged, version.0);
        self.holders.clear();
        self.above_snapshots = None;
        Ok(())
    }

    /// A directory has another one above it, or none any more.
    pub fn handle_moved(&mut self, directory: InodeId) {
        self.state.handle_moved(directory);
        if let Some(journal) = &mut self.journal {
            journal.forget_paths();
        }
        self.holders.clear();
        let above = self.above_snapshots.as_ref();
        // Else nothing in it has snapshots.
        if above.is_some_and(|above| above.contains(&directory)) {
            self.above_snapshots = None;
        }
    }

    /// Whether a directory has snapshots, or one in it has.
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
        self.looks = ScanBudget::OF_A_COMMAND;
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

    /// Records something that is no change of the namespace.
    pub(crate) fn audit_event(&mut self, event: &super::audit::Event) {
        if let Some(journal) = &mut self.journal {
            journal.record_event(&*self.state.inner, event);
        }
    }

    /// The rest of a command has a version of its own.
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

    /// Remembers the present point.
    pub fn mark(&self) -> TxnMark {
        TxnMark {
            state: self.state.inner.mark(),
            touched: self.touched.len(),
            usage: self.usage.mark(),
            journal: self.journal.as_deref().map(Journal::mark),
        }
    }

    /// Records written and removed since `mark`.
    pub fn changes_since(&self, mark: TxnMark) -> usize {
        self.state.inner.writes_since(mark.state)
    }

    /// Takes back every change since `mark`.
    pub fn roll_back(&mut self, mark: TxnMark) {
        self.state.inner.roll_back(mark.state);
        self.touched.truncate(mark.touched);
        self.usage.roll_back(mark.usage);
        if let (Some(journal), Some(mark)) = (&mut self.journal, mark.journal) {
            journal.roll_back(mark);
        }
        self.topology = None;
        self.snapshots = None;
        if self.known_snapshots.changed_at() == self.version {
            // Of what was changed with this version some may stay.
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

    /// What the present command changed that others can see, each thing once.
    pub fn take_touched(&mut self) -> Vec<Touched> {
        let mut touched = std::mem::take(&mut self.touched);
        touched.sort_unstable();
        touched.dedup();
        touched
    }

    /// The inodes and names that the present command has written so far, in order.
    pub(crate) fn touched(&self) -> &[Touched] {
        &self.touched
    }

    /// Who may do what with an inode is changed.
    pub fn touch_rights(&mut self, inode: InodeId, record: &InodeRecord) {
        if record.is_directory() {
            self.touch(Family::Dentries, &keys::dentry(inode, SEARCH_RIGHT).into());
        }
    }

    fn touch(&mut self, family: Family, key: &Bytes) {
        match family {
            Family::Dentries => self.touched.push(Touched::Name(key.clone())),
            // Who has looked at the snapshots of a directory is told as if it had changed.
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

    /// Everything that was written, with the sums of usage and the answers settled.
    pub fn into_batch(mut self) -> OpResult<Batch> {
        replies::settle(&mut self);
        self.settle_usage()?;
        Ok(self.state.inner.into_batch())
    }

    /// Writes the sums of usage. What was noted can not be taken back afterwards.
    pub fn settle_usage(&mut self) -> OpResult<()> {
        std::mem::take(&mut self.usage).settle(self)
    }

    /// The state with the changes so far, for functions that readers use as well. An error of
    /// theirs is to be made [`OpError::Broken`].
    pub fn state(&self) -> &dyn KvRead {
        &self.state
    }

    /// As [`visible`], of what the command may still look at. `TooBig` if that is not enough.
    pub fn visible(
        &mut self,
        view: View,
        inode: InodeId,
        file: &InodeRecord,
        span: Span,
        limit: usize,
    ) -> OpResult<(Vec<(u64, ExtentRecord)>, bool)> {
        let looks = &mut self.looks;
        let looked = match view {
            View::Live => visible(&self.state, inode, file, span, limit, looks),
            View::Snapshot { at, .. } => {
                // The first look of a command, at no more than a window, comes to its end however much was there before: nobody could ask for
                // less.
                let last = span.end.saturating_sub(1);
                let is_least = *looks == ScanBudget::OF_A_COMMAND
                    && window_start(span.start) == window_start(last);
                let most = if is_least { usize::MAX } else { looks.left() };
                // It counts by itself: most of what it looks at it does not show.
                let then = AtSnapshot::within(&self.state, at, most);
                let looked = visible(&then, inode, file, span, limit, &mut { ScanBudget::ANY });
                let found = looked.iter().flatten().flat_map(|(found, _)| found);
                let staged: usize = found.map(|(_, extent)| weight(extent) - 1).sum();
                match looks.take(then.looked().saturating_add(staged)) || is_least {
                    true => looked,
                    false => Ok(Err(TooMany)),
                }
            }
        };
        Ok(looked.map_err(OpError::Broken)?.map_err(Error::from)?)
    }

    /// As [`unchanged_since`], of what the command may still look at. `TooBig` if that is not enough.
    pub fn unchanged_since(
        &mut self,
        inode: InodeId,
        file: &InodeRecord,
        span: Span,
        version: Version,
    ) -> OpResult<bool> {
        let looked = unchanged_since(&self.state, inode, file, span, version, &mut self.looks);
        Ok(looked.map_err(OpError::Broken)?.map_err(Error::from)?)
    }

    /// So many names of an inode with several, or directories above one, are looked at: to find the snapshots that hold it, how deep it is, or
    /// whether it may be moved.
    pub fn see_names(&mut self, count: u64) {
        self.names_seen += count;
    }

    /// How many the present command has looked at so.
    pub fn names_seen(&self) -> u64 {
        self.names_seen
    }

    /// The state, in order to track which delegated trees are entered.
    pub(crate) fn tracked(&mut self) -> &mut Tracked<Overlay<'a>> {
        &mut self.state
    }

    /// Changes of usage that are not settled yet.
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

    /// Writes bytes that are a record already.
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

    /// An inode that somebody names. `Stale` if it is gone, or is none that anybody may use.
    pub fn inode(&self, inode: InodeId) -> OpResult<InodeRecord> {
        if hidden::is_hidden(inode) {
            return Err(stale(inode).into());
        }
        let found = self.find_inode(inode)?;
        let found = found.filter(|record| !record.flags.has(Flags::PURGED));
        Ok(found.ok_or_else(|| stale(inode))?)
    }

    /// An inode, if it exists. One of another shard [needs a transaction](Txn::needs_transaction).
    pub fn find_inode(&self, inode: InodeId) -> OpResult<Option<InodeRecord>> {
        crossing::check_local(self, inode)?;
        if let Some(reads) = &self.state.reads {
            reads.note_checked(inode);
        }
        self.get(Family::Inodes, &keys::inode(inode))
    }

    /// An inode that another record refers to: that it is missing is damage.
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

    /// An inode that must be a directory. `Stale` if it is gone, `NotDirectory`.
    pub fn directory(&self, inode: InodeId) -> OpResult<InodeRecord> {
        let record = self.inode(inode)?;
        if !record.is_directory() {
            let file = Subject::of(&record);
            return Err(Refusal::ParentNotDirectory { file, inode }.into());
        }
        Ok(record)
    }

    /// Writes an inode; its record becomes this operation's, and the one before is kept if a snapshot shows it.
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

    /// What a name leads to.
    pub fn dentry(&self, parent: InodeId, name: &[u8]) -> OpResult<Option<DentryRecord>> {
        crossing::check_local(self, parent)?;
        self.get(Family::Dentries, &keys::dentry(parent, name))
    }

    /// What `stat` shows of an inode whose record is at hand.
    pub fn attr(&self, inode: InodeId, record: &InodeRecord) -> OpResult<Attr> {
        attr(&self.state, inode, record).map_err(OpError::Broken)
    }

    /// A number of the system; 0 if it was never set.
    pub fn number(&self, key: SystemKey) -> OpResult<u64> {
        let record = self.get::<NumberRecord>(Family::System, &keys::system(key))?;
        Ok(record.unwrap_or_default().0)
    }

    /// Sets a number of the system.
    pub fn set_number(&mut self, key: SystemKey, value: u64) {
        self.put(Family::System, keys::system(key), &NumberRecord(value));
    }

    /// An inode has lost its last name, or its session: it goes once nobody has it open. The
    /// caller writes the record.
    pub fn make_orphan(&mut self, inode: InodeId, record: &mut InodeRecord) {
        record.orphaned_at = Some(self.version);
        let key = keys::system(SystemKey::Orphan(self.version, inode));
        self.put(Family::System, key, &OrphanRecord);
    }
}

/// A command that has been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// Whose request it was.
    pub request: Option<(SessionId, RequestNumber)>,
    /// What it changed that clients may have cached.
    pub touched: Vec<Touched>,
}
