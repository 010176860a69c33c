//! Applies log entries to the state, one command at a time and each atomically.

pub use crate::deprecated::state_apply::*;

use super::audit::{Journal, Position, Sink};
use super::command::{Action, Answer, Command, Reply};
use super::delegation;
use super::gc;
use super::history::Table;
use super::keys::SystemKey;
use super::level;
use super::map_state;
use super::merge;
use super::op_error::{OpError, OpResult};
use super::ops;
use super::purge;
use super::schedules;
use super::session::{self, Admission};
use super::txn::{Actor, Touched, Txn};
use super::{accounts, atimes, certificates, join, rotation};
use crate::kv::{Batch, KvRead};
use crate::raft::Apply;
use crate::raft::entry::{Entry, encode_answers};
use bytes::Bytes;
use quarry_common::ids::{Epoch, RequestNumber, SessionId, Version};
use quarry_common::token::Receipt;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Caller, Op};
use quarry_common::{Code, Error, Result, codec};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How far a command's version may run ahead of the clock because the client has seen a higher version: one hour. The
/// clocks of shards differ by less, so a higher value is false and would waste versions.
const SEEN_AHEAD_MAX: u64 = 3_600_000_000;

/// A command that has been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// Whose request it was.
    pub request: Option<(SessionId, RequestNumber)>,
    /// What it changed that clients may have cached.
    pub touched: Vec<Touched>,
}

/// Receives the changes that commands made.
pub trait Listener: Send + Sync {
    /// These have run, in this order, and what they changed is in the state.
    fn handle_ran(&self, ran: Vec<AppliedCommand>);

    /// An entry changes the delegations. This is called before the entry is written, and again afterwards.
    fn handle_delegations(&self, _table: Arc<delegation::Table>, _is_written: bool) {}
}

/// The state machine. Apart from its listener, it keeps nothing in memory between entries that is not also in the
/// state.
#[derive(Default)]
pub struct Machine {
    listener: Option<Arc<dyn Listener>>,
    /// The snapshots, as they were read last.
    snapshots: Mutex<Arc<Table>>,
    topology_cache: Arc<map_state::TopologyCache>,
    delegations: Mutex<delegation::Cache>,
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

    /// A state machine that tells what commands have changed.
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
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Passes the records of an entry on. The entry is committed, so they are true even if this server never writes it.
    fn end_audit(&self, txn: &mut Txn<'_>, last: Version) -> Result<()> {
        if let (Some(sink), Some(mut journal)) = (&self.audit, txn.journal.take()) {
            sink.push(journal.finish(position(txn, last)?)?);
            *self.journal() = Some(journal);
        }
        Ok(())
    }

    fn ran(&self) -> MutexGuard<'_, Vec<AppliedCommand>> {
        self.ran.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn delegations(&self) -> MutexGuard<'_, delegation::Cache> {
        let cache = self.delegations.lock();
        cache.unwrap_or_else(PoisonError::into_inner)
    }

    fn snapshots(&self) -> MutexGuard<'_, Arc<Table>> {
        self.snapshots
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Apply for Machine {
    fn apply(&self, base: &dyn KvRead, entry: &[u8]) -> Result<(Batch, Bytes)> {
        let entry = Entry::decode(entry)?;
        let known = std::mem::take(&mut *self.snapshots());
        let mut txn = Txn::new(base).with_snapshots(known);
        txn.topology_cache = Arc::clone(&self.topology_cache);
        txn.load_level()?;
        let mut last = Version(txn.number(SystemKey::LastVersion)?);
        txn.version_lead = super::time::version_lead(base, last, entry.time_us)?;
        if txn.level() > FeatureLevel::V1 {
            txn.delegations = self.delegations().get(base, last)?;
        }
        self.begin_audit(&mut txn, last)?;
        let mut answers = Vec::with_capacity(entry.commands.len());
        let mut all_ran = Vec::with_capacity(entry.commands.len());
        for bytes in &entry.commands {
            // An entry is proposed by a leader that encoded its commands itself, so one that can
            // not be decoded is damage or a newer program's: not an answer.
            let command: Command = codec::decode("a command", bytes)?;
            last = next_version(last, entry.time_us, command.seen);
            txn.begin(last);
            let (answer, ran) = run(&mut txn, command.action)?;
            answers.push(answer);
            all_ran.extend(ran);
            // A truncation within a list goes on with a version more, and the removal of a name that was made in it.
            last = txn.version();
        }
        self.end_audit(&mut txn, last)?;
        txn.set_number(SystemKey::LastVersion, last.0);
        *self.snapshots() = txn.known_snapshots();
        if txn.level() > FeatureLevel::V1 {
            self.delegations().set(Arc::clone(&txn.delegations), last);
        }
        let batch = txn.into_batch()?;
        if let Some(listener) = &self.listener {
            self.ran().extend(all_ran);
            if let Some(table) = self.delegations().changed() {
                listener.handle_delegations(table, false);
            }
        }
        Ok((batch, encode_answers(&answers)))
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
        *self.delegations() = delegation::Cache::default();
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

/// The version of a command: beyond its predecessor and what its asker has seen, and not
/// before the entry's time.
fn next_version(last: Version, time_us: u64, seen: Version) -> Version {
    let beyond_last = last.0.saturating_add(1).max(time_us);
    // Not an hour beyond the predecessor: each would add another one.
    let beyond_seen = seen
        .0
        .saturating_add(1)
        .min(time_us.saturating_add(SEEN_AHEAD_MAX));
    Version(beyond_last.max(beyond_seen))
}

/// Runs one command; its encoded answer, and what it did unless it was answered before.
fn run(txn: &mut Txn<'_>, action: Action) -> Result<(Bytes, Option<AppliedCommand>)> {
    match action {
        Action::Mutate {
            session,
            number,
            answered_below,
            caller,
            op,
        } => {
            let request = Request {
                session,
                number,
                answered_below,
            };
            mutate(txn, request, &caller, &op, Ok(Vec::new()))
        }
        Action::MutateConfirmed {
            session,
            number,
            answered_below,
            caller,
            op,
            confirmed,
        } => {
            let request = Request {
                session,
                number,
                answered_below,
            };
            mutate(txn, request, &caller, &op, confirmed)
        }
        action => {
            // Those that end sessions look at their answers.
            session::settle(txn);
            if let Action::RunSchedule { .. } = action {
                txn.settle_usage()?;
            }
            let is_purge = matches!(action, Action::Purge { .. });
            let result = whole(txn, |txn| act(txn, action))?;
            txn.load_level()?;
            let mut touched = txn.take_touched();
            if is_purge {
                // What is emptied then left the tree before: nobody finds its names. But a file may have others elsewhere, or be
                // open, and shows how many it has.
                touched.retain(|touched| matches!(touched, Touched::Inode(_)));
            }
            let ran = AppliedCommand {
                request: None,
                touched,
            };
            Ok((encode_answer(&result), Some(ran)))
        }
    }
}

/// The origin of a mutation.
struct Request {
    session: SessionId,
    number: RequestNumber,
    answered_below: RequestNumber,
}

/// A mutation is run once; the same request again gets the answer that was recorded.
fn mutate(
    txn: &mut Txn<'_>,
    request: Request,
    caller: &Caller,
    op: &Op,
    confirmed: Result<Vec<Receipt>>,
) -> Result<(Bytes, Option<AppliedCommand>)> {
    let Request {
        session,
        number,
        answered_below,
    } = request;
    let body_hash = xxhash_rust::xxh3::xxh3_64(&codec::encode(op));
    match session::admit(txn, session, number, answered_below, body_hash)? {
        Admission::New => {}
        Admission::Answered(answer) => return Ok((answer, None)),
        Admission::AnsweredBeforeEnd(_) if goes_with_session(op) => {
            let error = session::unknown(session, number);
            return Ok((encode_answer(&Err(error)), None));
        }
        Admission::AnsweredBeforeEnd(answer) => return Ok((answer, None)),
        Admission::Refused(error) => return Ok((encode_answer(&Err(error)), None)),
    }
    if let Some(journal) = &mut txn.journal {
        journal.set_request(session, number, caller.uid);
    }
    if let Op::TakeSnapshot { .. } | Op::RemoveTree { .. } = op {
        // They note what is below a directory.
        txn.settle_usage()?;
    }
    let result = match &confirmed {
        Ok(confirmed) => {
            let actor = Actor {
                caller,
                session,
                confirmed,
            };
            let applied = delegation::unless_delegated(txn, session, op, |txn| {
                whole(txn, |txn| Ok(Reply::Op(ops::run(txn, &actor, op)?)))
            });
            match applied? {
                Ok(result) => result,
                // Not recorded: the request is still to be run, once the delegations are back.
                Err(roots) => return Ok((encode_answer(&Ok(Reply::Recall(roots))), None)),
            }
        }
        Err(error) => Err(error.clone()),
    };
    let answer = encode_answer(&result);
    // Recorded, `Overloaded` would be the answer for ever, though a client answers it by sending the same request again and
    // room was made; and so would `OldReceipt`, though the leader then asks the present members and proposes it again. They
    // changed nothing, so the request is still to be run once.
    let passing = |error: &Error| matches!(error.code, Code::Overloaded | Code::OldReceipt);
    match &result {
        Ok(_) => session::record(txn, session, number, body_hash, &answer)?,
        Err(error) if passing(error) => {}
        Err(error) => session::record_refusal(txn, session, number, body_hash, error)?,
    }
    let ran = AppliedCommand {
        request: Some((session, number)),
        touched: txn.take_touched(),
    };
    Ok((answer, Some(ran)))
}

/// Whether something that an operation gives ends with its session.
fn goes_with_session(op: &Op) -> bool {
    match op {
        Op::Lock { .. } | Op::GrantRange { .. } | Op::CreateUnnamed { .. } => true,
        Op::List { ops, .. } => ops.iter().any(goes_with_session),
        _ => false,
    }
}

/// Runs something that changes all or nothing. Its refusal is a value; the error of this
/// function is that of the state.
fn whole<T>(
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

/// Everything but mutations.
fn act(txn: &mut Txn<'_>, action: Action) -> OpResult<Reply> {
    match action {
        Action::Mutate { .. } | Action::MutateConfirmed { .. } => Err(OpError::Broken(Error::bug(
            "a mutation reached the dispatcher for other commands",
        ))),
        Action::OpenSession { user, certificate } => {
            Ok(Reply::Session(session::open(txn, user, certificate)?))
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
        Action::SetMetaservers(metaservers) => map_state::set_metaservers(txn, metaservers),
        Action::Register {
            server,
            registration,
            secret,
        } => map_state::register(txn, server, &registration, secret),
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
            // It notes what is below the directory.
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
        Action::Recovery(change) => super::recovery::apply(txn, change).map(|()| Reply::Nothing),
        Action::Doom(chunks) => gc::mark_for_deletion(txn, &chunks),
        Action::Gone { disk, chunks } => gc::gone(txn, disk, &chunks),
        Action::Complete(reports) => map_state::complete(txn, &reports),
        Action::Balance(change) => map_state::balance::apply(txn, change),
        Action::Split(split) => map_state::split::apply(txn, split),
        Action::SetDisks(disks) => map_state::set_disks(txn, &disks),
        Action::NoteDown(disks) => map_state::downs::note(txn, &disks),
        Action::Merge { session, merged } => merge::merge(txn, session, &merged),
        Action::Whole(files) => merge::whole(txn, &files),
        Action::CorrectCounts(list) => super::fsck::correct(txn, &list).map(|()| Reply::Nothing),
        Action::NoteRead { caller, read } => atimes::note(txn, &caller, &read),
        Action::BootstrapAt(begin, level) => map_state::bootstrap::bootstrap_at(txn, begin, level),
        Action::Account(change) => accounts::apply(txn, change).map(|()| Reply::Nothing),
        Action::Certificate(change) => certificates::apply(txn, change).map(|()| Reply::Nothing),
        Action::Join(change) => join::apply(txn, change).map(|()| Reply::Nothing),
        Action::Scrub(change) => super::scrub::apply(txn, change).map(|()| Reply::Nothing),
        Action::Rotate(change) => rotation::apply(txn, change).map(|()| Reply::Nothing),
        Action::Retire(change) => {
            map_state::retirement::apply(txn, change).map(|()| Reply::Nothing)
        }
    }
}

fn encode_answer(answer: &Answer) -> Bytes {
    codec::encode(answer).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::{World, on_both, refusal, root};
    use quarry_common::ids::InodeId;
    use quarry_common::wire::meta::OpReply;

    #[test]
    fn versions_go_beyond_predecessors_clocks_and_what_was_seen() {
        for (last, time, seen, version) in [
            (5, 10, 0, 10),
            (10, 10, 0, 11),
            (20, 10, 0, 21),
            (5, 10, 40, 41),
            (5, 10, u64::MAX, 10 + SEEN_AHEAD_MAX),
            (u64::MAX, 10, 0, u64::MAX),
        ] {
            assert_eq!(
                next_version(Version(last), time, Version(seen)),
                Version(version)
            );
        }
    }

    #[test]
    fn whoever_says_to_have_seen_the_future_does_not_take_the_cluster_there() {
        let (mut last, now) = (Version(0), 1_000);
        for _ in 0..100 {
            last = next_version(last, now, Version(u64::MAX));
        }
        assert_eq!(last, Version(now + SEEN_AHEAD_MAX + 99));
    }

    #[test]
    fn a_request_that_comes_again_gets_its_first_answer_and_does_nothing() {
        on_both(|world| {
            let op = Op::Create {
                parent: InodeId::ROOT,
                name: b"a".to_vec(),
                mode: 0o644.into(),
                exclusive: true,
            };
            let action = world.mutation(&root(), op);
            // In one entry, and in a later one.
            let answers = world.apply(vec![action.clone(), action.clone()]);
            assert!(answers[0].is_ok());
            assert_eq!(answers[0], answers[1]);
            let before = world.record(InodeId::ROOT);
            assert_eq!(world.act(action), answers[0]);
            assert_eq!(world.record(InodeId::ROOT), before);
        });
    }

    #[test]
    fn a_refusal_is_an_answer_that_is_kept_and_changes_nothing_else() {
        on_both(|world| {
            let op = Op::Unlink {
                parent: InodeId::ROOT,
                name: b"none".to_vec(),
            };
            let action = world.mutation(&root(), op);
            assert_eq!(refusal(world.act(action.clone())), Code::NotFound);
            world.create(&root(), InodeId::ROOT, "none", 0o644).unwrap();
            assert_eq!(refusal(world.act(action)), Code::NotFound);
            assert!(world.lookup(InodeId::ROOT, "none").is_ok());
        });
    }

    #[test]
    fn a_request_that_met_no_room_is_run_when_it_comes_again() {
        on_both(|world| {
            let unnamed = Op::CreateUnnamed {
                parent: InodeId::ROOT,
                mode: 0o644.into(),
            };
            let mut held = Vec::new();
            let refused = loop {
                let action = world.mutation(&root(), unnamed.clone());
                match world.act(action.clone()) {
                    Ok(Reply::Op(OpReply::Attr(attr))) => held.push(attr.inode),
                    other => {
                        assert_eq!(refusal(other), Code::Overloaded);
                        break action;
                    }
                }
            };
            let named = Op::Publish(quarry_common::wire::meta::Publish {
                parent: InodeId::ROOT,
                name: b"a".to_vec(),
                mode: 0o644.into(),
                mtime: None,
                replace: true,
                xattrs: Vec::new(),
                contents: quarry_common::wire::meta::Contents::Unnamed(held[0]),
            });
            world.op(&root(), named).unwrap();
            let answer = world.act(refused.clone());
            assert!(answer.is_ok(), "{answer:?}");
            assert_eq!(world.act(refused), answer, "and then it is an answer");
        });
    }

    #[test]
    fn times_never_go_backwards_though_the_clock_of_a_new_leader_is_behind() {
        let mut world = World::in_memory();
        let first = world.create(&root(), InodeId::ROOT, "a", 0o644).unwrap();
        world.time_us -= 500_000;
        let second = world.create(&root(), InodeId::ROOT, "b", 0o644).unwrap();
        assert!(second.modified_at > first.modified_at);
        assert!(second.mtime > first.mtime);
    }

    #[test]
    fn an_entry_that_can_not_be_understood_ends_applying() {
        let world = World::in_memory();
        assert!(Machine::new().apply(&*world.kv, b"nonsense").is_err());
        let entry = Entry {
            time_us: 1,
            commands: vec![Bytes::from_static(b"nonsense")],
        };
        assert!(Machine::new().apply(&*world.kv, &entry.encode()).is_err());
    }

    #[derive(Default)]
    struct Heard(Mutex<Vec<AppliedCommand>>);

    impl Listener for Heard {
        fn handle_ran(&self, ran: Vec<AppliedCommand>) {
            self.0.lock().unwrap().extend(ran);
        }
    }

    #[test]
    fn what_clients_can_have_seen_is_told_when_it_is_written() {
        use crate::state::keys;
        use quarry_common::wire::meta::RenameMode;
        let mut world = World::in_memory();
        let file = world.create(&root(), InodeId::ROOT, "a", 0o644).unwrap();
        let heard = Arc::new(Heard::default());
        let machine = Machine::heard_by(Arc::clone(&heard) as Arc<_>);
        let rename = |from: &str| Op::Rename {
            from: InodeId::ROOT,
            from_name: from.into(),
            to: InodeId::ROOT,
            to_name: b"b".to_vec(),
            mode: RenameMode::Replace,
        };
        let snapshot = Op::TakeSnapshot {
            dir: InodeId::ROOT,
            name: b"now".to_vec(),
        };
        let ops = [rename("none"), rename("a"), snapshot];
        let actions = ops.map(|op| world.mutation(&root(), op));
        let commands = actions.into_iter().map(|action| {
            let seen = Version(0);
            codec::encode(&Command { seen, action }).into()
        });
        let entry = Entry {
            time_us: world.time_us,
            commands: commands.collect(),
        };
        machine.apply(&*world.kv, &entry.encode()).unwrap();
        assert!(heard.0.lock().unwrap().is_empty());
        machine.written();
        let ran = heard.0.lock().unwrap();
        let name = |name| Touched::Name(keys::dentry(InodeId::ROOT, name).into());
        let inodes = [InodeId::ROOT, file.inode].map(Touched::Inode);
        let all = [&inodes[..], &[name(b"a"), name(b"b")]].concat();
        assert_eq!((&ran[0].touched, &ran[1].touched), (&vec![], &all));
        assert_eq!(ran[2].touched, [Touched::Inode(InodeId::ROOT)]);
        assert!(ran.iter().all(|ran| ran.request.is_some()));
    }

    #[test]
    fn a_state_that_makes_no_sense_ends_applying_and_is_no_answer() {
        use crate::kv::{Batch, Family};
        let mut world = World::in_memory();
        let mut batch = Batch::new();
        batch.put(
            Family::Inodes,
            crate::state::keys::inode(InodeId::ROOT),
            &b"\x01damaged"[..],
        );
        world.kv.write(&batch).unwrap();
        let op = Op::Unlink {
            parent: InodeId::ROOT,
            name: b"a".to_vec(),
        };
        let action = world.mutation(&root(), op);
        let command = Command {
            seen: Version(0),
            action,
        };
        let entry = Entry {
            time_us: 1,
            commands: vec![codec::encode(&command).into()],
        };
        assert!(Machine::new().apply(&*world.kv, &entry.encode()).is_err());
    }
}
