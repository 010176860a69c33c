//! Applies log entries to the state, one command at a time and each atomically.

mod mutation;
mod rejection;
#[cfg(test)]
mod tests;

use super::command::{Action, Command};
use crate::cluster::{accounts, certificates, copies, join, map_state, recovery, rotation, scrub};
use crate::contents::{conversion, gc, merge, policies};
use crate::engine::audit::{Journal, Position, Sink};
use crate::engine::history::Table;
use crate::engine::sharding::{footprint, shard_table};
use crate::engine::txn::{AppliedCommand, RunOutcome, ShardState, Touched, Txn};
use crate::engine::{delegations, level, replies, time};
use crate::format::keys::SystemKey;
use crate::format::op_error::{OpError, OpResult};
use crate::format::reply::{Answer, Reply};
use crate::namespace::atimes;
use crate::ops::history::schedules;
use crate::ops::purge;
use crate::sessions::session::{self, Request};
use crate::shards::{commit, prepared};
use bytes::Bytes;
use mutation::apply_once;
use quarry_common::ids::{Epoch, Version};
use quarry_common::map::Topology;
use quarry_common::sync::lock;
use quarry_common::version::FeatureLevel;
use quarry_common::{Error, Result, codec};
use quarry_metaserver_store::entry::{Entry, encode_answers};
use quarry_metaserver_store::{Apply, Batch, KvRead};
use rejection::Rejections;
use std::sync::{Arc, Mutex, MutexGuard};

/// How far a command's version may run ahead of the clock because the client has seen a higher version: one hour. The
/// clocks of shards differ by less, so a higher value is false and would waste versions.
const SEEN_AHEAD_MAX: u64 = 3_600_000_000;

/// Receives the changes that commands made.
pub trait Listener: Send + Sync {
    /// Called with the applied commands, in order, after their changes are written to the state.
    fn handle_ran(&self, ran: Vec<AppliedCommand>);

    /// An entry changes the delegations. This is called before the entry is written, and again afterwards.
    fn handle_delegations(&self, _table: Arc<delegations::Table>, _is_written: bool) {}
}

/// The state machine. Its results depend on nothing in memory that is not also in the state.
#[derive(Default)]
pub struct Machine {
    listener: Option<Arc<dyn Listener>>,
    /// The snapshots, as they were read last.
    snapshots: Mutex<Arc<Table>>,
    /// The decoded topology, and the version of the state that has it. Every commit of a chunk needs it, and its record
    /// can take megabytes.
    topology: Mutex<Option<(Version, Arc<Topology>)>>,
    delegations: Mutex<delegations::Cache>,
    /// The cached shard state, and the version of the state that it describes.
    shard: Mutex<Option<(Version, ShardState)>>,
    /// The commands of the entries that have not been written yet.
    ran: Mutex<Vec<AppliedCommand>>,
    audit: Option<Arc<dyn Sink>>,
    /// Kept between entries for its caches.
    journal: Mutex<Option<Box<Journal>>>,
}

impl Machine {
    /// A state machine.
    pub fn new() -> Machine {
        Machine::default()
    }

    /// A state machine that reports the changes of commands to `listener`.
    pub fn heard_by(listener: Arc<dyn Listener>) -> Machine {
        Machine {
            listener: Some(listener),
            ..Machine::default()
        }
    }

    /// Passes a record of every change of the namespace to `audit`, if that is set.
    pub fn with_audit(self, audit: Option<Arc<dyn Sink>>) -> Machine {
        Machine { audit, ..self }
    }

    fn journal(&self) -> MutexGuard<'_, Option<Box<Journal>>> {
        lock(&self.journal)
    }

    /// Gives the transaction of an entry a journal, if there is an audit log.
    fn begin_audit(&self, txn: &mut Txn<'_>, last: Version) -> Result<()> {
        if let Some(sink) = &self.audit {
            let mut journal = self.journal().take().unwrap_or_default();
            journal.begin_entry(position(txn, last)?, sink.resume_after());
            txn.journal = Some(journal);
        }
        Ok(())
    }

    /// Turns the transaction of an entry into its batch, and passes its audit records on. The entry is committed, so
    /// they are true even if this server never writes it.
    fn finish(
        &self,
        mut txn: Txn<'_>,
        last: Version,
        rejections: &mut Rejections,
    ) -> Result<Batch> {
        let (Some(sink), Some(mut journal)) = (&self.audit, txn.journal.take()) else {
            return Ok(txn.into_batch()?);
        };
        let through = position(&txn, last)?;
        let batch = txn.into_batch()?;
        rejections.close();
        sink.push(journal.finish(through)?);
        *self.journal() = Some(journal);
        Ok(batch)
    }

    fn ran(&self) -> MutexGuard<'_, Vec<AppliedCommand>> {
        lock(&self.ran)
    }

    fn delegations(&self) -> MutexGuard<'_, delegations::Cache> {
        lock(&self.delegations)
    }

    fn shard(&self) -> MutexGuard<'_, Option<(Version, ShardState)>> {
        lock(&self.shard)
    }

    fn snapshots(&self) -> MutexGuard<'_, Arc<Table>> {
        lock(&self.snapshots)
    }

    /// Applies an entry without its rejected commands. A failure leaves nothing of the entry in the caches.
    fn attempt(
        &self,
        base: &dyn KvRead,
        entry: &Entry,
        rejections: &mut Rejections,
    ) -> Result<(Batch, Bytes)> {
        let known = std::mem::take(&mut *self.snapshots());
        let mut txn = Txn::new(base).with_snapshots(known);
        txn.load_level()?;
        let mut last = Version(txn.number(SystemKey::LastVersion)?);
        txn.version_lead = time::version_lead(base, last, entry.time_us)?;
        txn.entry_time = Version(entry.time_us).time();
        if txn.level() > FeatureLevel::V1 {
            txn.delegations = self.delegations().get(base, last)?;
        }
        let known = lock(&self.topology).take();
        txn.topology = known.and_then(|(version, topology)| (version == last).then_some(topology));
        let known = self.shard().take();
        match known {
            Some((version, shard)) if version == last => txn.shard_state = shard,
            _ => txn.load_shard()?,
        }
        self.begin_audit(&mut txn, last)?;
        let mut answers = Vec::with_capacity(entry.commands.len());
        let mut all_ran = Vec::with_capacity(entry.commands.len());
        for (index, bytes) in entry.commands.iter().enumerate() {
            // The leader encoded these commands itself, so an undecodable one is corrupt or from a newer release. That
            // must stop the state machine instead of becoming a reply.
            let command: Command = codec::decode("a command", bytes)?;
            last = next_version(last, entry.time_us, command.seen);
            txn.begin(last);
            if let Some(error) = rejections.begin_command(index) {
                answers.push(encode_answer(&Err(error)));
                continue;
            }
            let (answer, ran) = run(&mut txn, command.action)?;
            answers.push(answer);
            all_ran.extend(ran);
            txn.require(txn.version() >= last, "versions never go back")?;
            // A command can use several versions, for example a list that truncates a file or removes a name that it
            // created.
            last = txn.version();
        }
        rejections.end_entry(&mut txn)?;
        txn.set_number(SystemKey::LastVersion, last.0);
        let snapshots = txn.known_snapshots();
        let topology = txn.topology.clone();
        let shard = txn.shard_state;
        let delegations = (txn.level() > FeatureLevel::V1).then(|| Arc::clone(&txn.delegations));
        let batch = self.finish(txn, last, rejections)?;
        *self.snapshots() = snapshots;
        *lock(&self.topology) = topology.map(|topology| (last, topology));
        *self.shard() = Some((last, shard));
        if let Some(table) = delegations {
            self.delegations().set(table, last);
        }
        if let Some(listener) = &self.listener {
            self.ran().extend(all_ran);
            if let Some(table) = self.delegations().changed() {
                listener.handle_delegations(table, false);
            }
        }
        Ok((batch, encode_answers(&answers)))
    }
}

impl Apply for Machine {
    fn apply(&self, base: &dyn KvRead, entry: &[u8]) -> Result<(Batch, Bytes)> {
        let entry = Entry::decode(entry)?;
        let mut rejections = Rejections::default();
        loop {
            match self.attempt(base, &entry, &mut rejections) {
                Ok(applied) => return Ok(applied),
                Err(error) => rejections.add(base, error)?,
            }
        }
    }

    fn rejected_commands(&self, state: &dyn KvRead) -> Result<u64> {
        rejection::count(state)
    }

    fn is_light(&self, entry: &[u8]) -> bool {
        super::light::is_light(entry)
    }

    fn written(&self) {
        if let Some(listener) = &self.listener {
            listener.handle_ran(std::mem::take(&mut *self.ran()));
            if let Some(table) = self.delegations().take_changed() {
                listener.handle_delegations(table, true);
            }
        }
    }

    fn reset(&self) {
        *self.delegations() = delegations::Cache::default();
        *self.shard() = None;
        *lock(&self.topology) = None;
        *self.journal() = None;
    }

    fn level(&self, base: &dyn KvRead, batch: &Batch) -> Result<FeatureLevel> {
        level::after(base, batch)
    }
}

fn position(txn: &Txn<'_>, version: Version) -> Result<Position> {
    let incarnation = Epoch(txn.number(SystemKey::Epoch)?).incarnation();
    Ok(Position {
        incarnation,
        version,
    })
}

/// The version of a command: above the previous one and the highest that its client has seen, and at least the entry's
/// time.
fn next_version(last: Version, time_us: u64, seen: Version) -> Version {
    let beyond_last = last.0.saturating_add(1).max(time_us);
    // The cap is relative to the entry's time. Relative to the previous version, every command could add another hour.
    let beyond_seen = seen
        .0
        .saturating_add(1)
        .min(time_us.saturating_add(SEEN_AHEAD_MAX));
    Version(beyond_last.max(beyond_seen))
}

/// Runs one command. Returns its encoded reply, and its changes unless it is a retry or did not run.
fn run(txn: &mut Txn<'_>, action: Action) -> Result<(Bytes, Option<AppliedCommand>)> {
    match action {
        Action::Mutate {
            session,
            number,
            answered_below,
            caller,
            op,
        } => {
            let request = Request::new(session, number, answered_below, &op);
            apply_once(txn, request, &caller, &op, Ok(Vec::new()))
        }
        Action::MutateConfirmed {
            session,
            number,
            answered_below,
            caller,
            op,
            confirmed,
        } => {
            let request = Request::new(session, number, answered_below, &op);
            apply_once(txn, request, &caller, &op, confirmed)
        }
        Action::Answer { request, answer } => match request.earlier_answer(txn, false)? {
            Some(earlier) => Ok((earlier, None)),
            None => Ok((request.conclude(txn, &answer.map(Reply::Op))?, None)),
        },
        Action::Commit(command) => {
            let (response, ran) = commit::apply(txn, command)?;
            txn.load_shard()?;
            Ok((encode_answer(&Ok(Reply::Commit(response))), ran))
        }
        action => run_other(txn, action),
    }
}

/// Runs a command that belongs to no request and to no transaction.
fn run_other(txn: &mut Txn<'_>, action: Action) -> Result<(Bytes, Option<AppliedCommand>)> {
    // Commands that end sessions read the stored reply caches.
    replies::settle(txn);
    if let Action::RunSchedule { .. } = action {
        txn.settle_usage()?;
    }
    let is_purge = matches!(action, Action::Purge { .. } | Action::PurgeDeleted(_));
    // A restore must not wait. It ends only sessions that no transaction uses, and snapshots show nothing of theirs.
    let ignores_locks = matches!(action, Action::Recovery(_) | Action::Copies(_));
    let apply =
        |txn: &mut Txn<'_>| txn.unless_crossing(|txn| atomically(txn, |txn| act(txn, action)));
    let outcome = if ignores_locks { apply(txn)? } else { footprint::unless_locked(txn, apply)? };
    let answer = match outcome {
        RunOutcome::Ran(answer) => answer,
        RunOutcome::Recall(roots) => Ok(Reply::Recall(roots)),
        RunOutcome::Locked => Err(prepared::locked()),
        RunOutcome::CrossesBorder => Ok(Reply::NeedsTransaction),
    };
    txn.load_level()?;
    txn.load_shard()?;
    let mut touched = txn.take_touched();
    if is_purge {
        // Purged names left the tree earlier and need no invalidation. Inodes do: a file may be open or have other
        // links, and its link count is visible.
        touched.retain(|touched| matches!(touched, Touched::Inode(_)));
    }
    let ran = AppliedCommand {
        request: None,
        touched,
    };
    Ok((encode_answer(&answer), Some(ran)))
}

/// Runs `change` atomically. A refusal is rolled back and returned as the inner error. The outer error means that the
/// state is broken.
fn atomically<T>(
    txn: &mut Txn<'_>,
    change: impl FnOnce(&mut Txn<'_>) -> OpResult<T>,
) -> Result<Result<T>> {
    let mark = txn.mark();
    match change(txn) {
        Ok(value) => Ok(Ok(value)),
        Err(OpError::Refused(error)) => {
            txn.roll_back(mark);
            Ok(Err(error))
        }
        Err(OpError::Broken(error)) => Err(error),
    }
}

/// Dispatches a command of [`run_other`].
fn act(txn: &mut Txn<'_>, action: Action) -> OpResult<Reply> {
    match action {
        Action::Mutate { .. }
        | Action::MutateConfirmed { .. }
        | Action::Answer { .. }
        | Action::Commit(_) => Err(OpError::Broken(Error::bug(
            "a request or transaction reached the dispatcher for other commands",
        ))),
        Action::ReserveInodes { count } => txn.reserve_inode_ids(count).map(Reply::Inodes),
        Action::OpenSession { user, certificate } => {
            Ok(Reply::Session(session::open(txn, user, certificate)?))
        }
        Action::InheritSession { from, to } => {
            session::inherit(txn, from, to).map(|()| Reply::Nothing)
        }
        Action::EndSession { session, lost } => {
            session::end(txn, session, lost)?;
            Ok(Reply::Nothing)
        }
        Action::Mark {
            session,
            marks,
            open_chunks,
        } => {
            session::mark(txn, session, &marks, &open_chunks)?;
            Ok(Reply::Nothing)
        }
        Action::Bootstrap(begin) => map_state::bootstrap::bootstrap(txn, begin),
        Action::SetHosts(seen, labels) => map_state::set_hosts(txn, seen, labels),
        Action::SetMetaservers(metaservers) => map_state::set_metaservers(txn, metaservers),
        Action::Register {
            server,
            registration,
            secret,
        } => map_state::register(txn, server, &registration, secret),
        Action::RegisterAll(all) => map_state::register_all(txn, &all).map(Reply::RegisteredAll),
        Action::Place { epoch, pool, rows } => map_state::place(txn, epoch, pool, &rows),
        Action::AddUser(user) => {
            map_state::check_begun(txn)?;
            map_state::users::add_user(txn, user)
        }
        Action::AddCapabilityKey { key, forget_below } => {
            map_state::check_begun(txn)?;
            map_state::keys::add_capability_key(txn, key, forget_below)
        }
        Action::Purge {
            orphans,
            records_max,
            room,
        } => purge::purge(txn, &orphans, records_max, room),
        Action::RunSchedule { dir, number, run } => {
            // The snapshot stores the directory's usage, which `run_other` has brought up to date.
            schedules::run(txn, (dir, number), &run)?;
            Ok(Reply::Nothing)
        }
        Action::NoteBackup {
            dir,
            number,
            backed_up,
        } => {
            schedules::note_backup(txn, (dir, number), backed_up)?;
            Ok(Reply::Nothing)
        }
        Action::RaiseFeatureLevel(level) => map_state::raise_feature_level(txn, level),
        Action::NumberMetaserver => map_state::number_metaserver(txn),
        Action::Recovery(change) => recovery::apply(txn, change).map(|()| Reply::Nothing),
        Action::Mirror(change) => {
            crate::cluster::mirrors::apply(txn, *change).map(|()| Reply::Nothing)
        }
        Action::PeerNotes(changes) => {
            crate::cluster::peer_notes::apply(txn, changes);
            Ok(Reply::Nothing)
        }
        Action::AdoptAuthority(at, seed) => {
            crate::cluster::authority::adopt(txn, at, seed).map(|()| Reply::Nothing)
        }
        Action::Protection(change) => {
            crate::cluster::protection::apply(txn, change).map(|()| Reply::Nothing)
        }
        Action::BindCursor(uid, place) => {
            crate::namespace::cursors::bind(txn, uid, &place);
            Ok(Reply::Nothing)
        }
        Action::PurgeDeleted(expiries) => {
            crate::namespace::undelete::expire_early(txn, &expiries).map(|()| Reply::Nothing)
        }
        Action::Doom(chunks) => gc::mark_for_deletion(txn, &chunks),
        Action::Gone { disk, chunks } => gc::gone(txn, disk, &chunks),
        Action::Complete(reports) => map_state::complete(txn, &reports),
        Action::Balance(change) => map_state::balance::apply(txn, change),
        Action::Split(split) => map_state::split::apply(txn, split),
        Action::CreatePool(create) => map_state::pools::create(txn, create),
        Action::Pools(change) => {
            map_state::pool_changes::apply(txn, change).map(|()| Reply::Nothing)
        }
        Action::SetDisks(disks) => map_state::set_disks(txn, &disks),
        Action::NoteDown(disks) => map_state::downs::note(txn, &disks),
        Action::Merge { session, merged } => merge::merge(txn, session, &merged),
        Action::Convert {
            session,
            conversion,
        } => conversion::convert(txn, session, &conversion).map(|()| Reply::Nothing),
        Action::Policies(change) => policies::apply(txn, change).map(|()| Reply::Nothing),
        Action::Whole(files) => merge::whole(txn, &files),
        Action::CorrectCounts(list) => crate::fsck::correct(txn, &list).map(|()| Reply::Nothing),
        Action::NoteRead { caller, read } => atimes::note(txn, &caller, &read),
        Action::BootstrapAt(begin, level) => map_state::bootstrap::bootstrap_at(txn, begin, level),
        Action::Token(id, change) => {
            crate::cluster::tokens::apply(txn, id, change).map(|()| Reply::Nothing)
        }
        Action::Audit(event) => {
            txn.audit_event(&event);
            Ok(Reply::Nothing)
        }
        Action::Account(change) => accounts::apply(txn, change).map(|()| Reply::Nothing),
        Action::Certificate(change) => certificates::apply(txn, change).map(|()| Reply::Nothing),
        Action::Copies(change) => copies::apply(txn, change).map(|()| Reply::Nothing),
        Action::Join(change) => join::apply(txn, change).map(|()| Reply::Nothing),
        Action::ShardCancellation(step) => {
            crate::engine::sharding::cancellation::apply(txn, step).map(|()| Reply::Nothing)
        }
        Action::Shards(change) => shard_table::apply(txn, change).map(|()| Reply::Nothing),
        Action::Scrub(change) => scrub::apply(txn, change).map(|()| Reply::Nothing),
        Action::Rotate(change) => rotation::apply(txn, change).map(|()| Reply::Nothing),
        Action::Retire(change) => {
            map_state::retirement::apply(txn, change).map(|()| Reply::Nothing)
        }
    }
}

fn encode_answer(answer: &Answer) -> Bytes {
    codec::encode(answer).into()
}
