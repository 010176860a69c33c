//! The state of the write-back cache, and how it answers callers. This module performs no IO and reads no clock.
//!
//! Each function for a caller returns an [`Answer`]. After [`Answer::Wait`], the caller repeats the call when the state
//! has changed. [`super::jobs`] has the side of the background tasks.

use super::backoff::RecallBackoff;
use super::candidates::Candidates;
use super::clock::Clock;
use super::delegation::{Delegation, Phase};
use super::journal::{Fact, JournalWriter};
use super::losses::Loss;
use super::queue::{Author, Entry, Origin, Position, Queue, Step};
use super::tree::{Change, Tree};
use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::{Allowance, BatchStep};
use quarry_common::wire::meta::{Attr, Caller, Op};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A file that grows beyond this is handed over. The ordinary path streams it, and its close costs little per byte.
const FILE_LEN_MAX: u64 = 4 << 20;

/// The memory of all trees. Beyond it, a tree that is changed is returned.
const TREES_LEN_MAX: u64 = 48 << 20;

/// The data in one step, which must fit into an entry of the journal.
const WRITE_LEN_MAX: usize = 1 << 20;

/// A batch has one tree. So a new directory whose changes alternate this often with those of another tree is returned,
/// and its directories can then be adopted into one tree.
const SWITCHES_MAX: u32 = 32;

const SET_ID: u16 = 0o6000;

/// The current time by two clocks. The monotonic one stands still while the machine is suspended.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock.
    pub instant: Instant,
    /// The wall clock.
    pub wall: SystemTime,
    /// The latest time that a metaserver has given to a change of this client.
    pub last_change: Nanos,
}

/// A session's lease, as the metaserver last confirmed it.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// The session.
    pub session: SessionId,
    /// When the renewal was sent.
    pub from: Now,
    /// How long the session lasts at least from then on.
    pub len: Duration,
}

impl Lease {
    /// Whether less than `sixths` sixths of the lease of `session` have passed.
    pub fn is_within(&self, sixths: u32, session: SessionId, now: Now) -> bool {
        let monotonic = now.instant.saturating_duration_since(self.from.instant);
        let wall = now.wall.duration_since(self.from.wall).unwrap_or_default();
        self.session == session && monotonic.max(wall) < self.len * sixths / 6
    }
}

/// How a call ends.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer<T> {
    /// The cache has answered.
    Local(T),
    /// The caller must ask the cluster, which has everything that the call depends on.
    Remote,
    /// The caller must wait and try again.
    Wait,
}

/// Returns from the function unless an answer is local.
macro_rules! local {
    ($answer:expr) => {
        match $answer {
            Answer::Local(value) => value,
            Answer::Remote => return Ok(Answer::Remote),
            Answer::Wait => return Ok(Answer::Wait),
        }
    };
}

/// The moment at which a call began. The call follows the changes before it, and fails for the losses after it.
#[derive(Clone, Copy, Debug)]
pub struct Barrier {
    /// The end of the queue.
    pub position: Position,
    /// The latest key of the journal.
    pub key: u64,
}

/// A change that a caller wants to make.
#[derive(Debug)]
pub struct Request {
    /// The operation.
    pub op: Op,
    /// The user that the client acts as.
    pub act_as: Option<Arc<Caller>>,
    /// The inodes that have the names of [`places`], as far as the metadata cache knows.
    pub cached: [Option<InodeId>; 2],
    /// The new file stays open until [`State::release`].
    pub opens: bool,
    /// When the call began.
    pub barrier: Barrier,
}

/// The names from which an operation may take a directory.
pub fn places(op: &Op) -> Option<[(InodeId, &[u8]); 2]> {
    match op {
        Op::Rmdir { parent, name } => Some([(*parent, name); 2]),
        Op::Rename {
            from,
            from_name,
            to,
            to_name,
            ..
        } => Some([(*from, from_name), (*to, to_name)]),
        _ => None,
    }
}

/// The usage that an operation adds.
fn usage_of(op: &Op) -> Allowance {
    let (bytes, files) = match op {
        Op::Create { .. } | Op::Mkdir { .. } | Op::MakeNode { .. } => (0, 1),
        Op::Symlink { target, .. } => (target.len() as u64, 1),
        _ => (0, 0),
    };
    Allowance { bytes, files }
}

/// The delegations of a client and their queue.
#[derive(Debug)]
pub struct State {
    /// The client's own user.
    pub user: Caller,
    /// The client is a machine. The cluster may squash its users, so a delegation serves only the one who requested it.
    pub is_machine: bool,
    /// The directories that may be adopted.
    pub candidates: Candidates,
    /// The open files whose writes have exceeded an allowance.
    near_quota: HashSet<InodeId>,
    /// The uncommitted changes.
    pub queue: Queue,
    /// The copy of the queue and the losses for the next process.
    pub journal: JournalWriter,
    /// The metaserver's time.
    pub clock: Clock,
    /// The cluster is so full that data is not queued, because its commit might be refused.
    pub is_nearly_full: bool,
    /// When the client last asked for the free space.
    pub space_checked_at: Option<Instant>,
    /// The shard of all delegations.
    pub shard: ShardId,
    /// The delegations, the oldest first.
    pub delegations: Vec<Delegation>,
    /// A delegation is returned after this long without a change.
    pub idle_after: Duration,
    /// The latest confirmed lease.
    pub lease: Option<Lease>,
    /// The requests for a delegation that are in flight.
    pub requesting: usize,
    /// No delegation is requested before this time, because the cluster lacks the feature.
    pub unsupported_until: Option<Instant>,
    /// The pause in requests after a recall.
    pub backoff: RecallBackoff,
    /// A session that may hold a delegation without knowing it, because a reply was lost.
    pub in_doubt: Option<SessionId>,
    /// Delegations of that kind that were recalled, and must be returned.
    pub strays: Vec<(SessionId, InodeId)>,
    /// The losses that nobody has acknowledged, by their keys in the journal.
    pub losses: BTreeMap<u64, Loss>,
    /// The latest loss of each author with its key, even if it is acknowledged.
    pub last_losses: BTreeMap<Author, (u64, Loss)>,
    /// The new inodes that were lost. No sync of one succeeds.
    pub lost_inodes: HashSet<InodeId>,
    /// The number of losses so far.
    pub loss_count: u64,
    /// The flusher has work that it does not know of.
    pub has_work: bool,
}

impl State {
    /// Creates a state without delegations.
    pub fn new(user: Caller, queue: Queue, idle_after: Duration) -> State {
        State {
            user,
            is_machine: false,
            candidates: Candidates::default(),
            near_quota: HashSet::new(),
            queue,
            journal: JournalWriter::default(),
            clock: Clock::default(),
            is_nearly_full: false,
            space_checked_at: None,
            shard: ShardId::FIRST,
            delegations: Vec::new(),
            idle_after,
            lease: None,
            requesting: 0,
            unsupported_until: None,
            backoff: RecallBackoff::default(),
            in_doubt: None,
            strays: Vec::new(),
            losses: BTreeMap::new(),
            last_losses: BTreeMap::new(),
            lost_inodes: HashSet::new(),
            loss_count: 0,
            has_work: false,
        }
    }

    /// The barrier of a call that begins now.
    pub fn barrier(&self) -> Barrier {
        Barrier {
            position: self.queue.last(),
            key: self.journal.last_key,
        }
    }

    /// The index of the delegation whose tree has an inode.
    pub fn find(&self, inode: InodeId) -> Option<usize> {
        let has = |held: &Delegation| held.tree.get(inode).is_some();
        self.delegations.iter().position(has)
    }

    /// The inode of a name in a directory of a tree.
    pub fn entry(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        let dir = self.delegations[self.find(parent)?].tree.node(parent);
        dir.entries.get(name).copied()
    }

    /// Whether a user's changes can be predicted in a delegation.
    pub fn serves(&self, held: &Delegation, act_as: &Option<Arc<Caller>>) -> bool {
        !self.is_machine || held.act_as == *act_as
    }

    /// The index of the delegation that predicts an inode's attributes.
    pub fn find_local(&self, inode: InodeId) -> Option<usize> {
        let is_local = |at: &usize| self.delegations[*at].tree.node(inode).is_local;
        self.find(inode).filter(is_local)
    }

    /// Sends the caller to the cluster once the entries that satisfy `is_needed` are committed or lost.
    ///
    /// # Errors
    /// `ClusterFull` if one of them waits for space.
    pub fn after<T>(&mut self, is_needed: impl Fn(&Entry) -> bool) -> Result<Answer<T>> {
        let last = self.queue.entries().rfind(|entry| is_needed(entry));
        let Some(last) = last.map(|entry| entry.position) else {
            return Ok(Answer::Remote);
        };
        self.check_space(is_needed)?;
        self.queue.hurry(last);
        Ok(Answer::Wait)
    }

    fn check_space(&self, is_needed: impl Fn(&Entry) -> bool) -> Result<()> {
        self.queue.refusal(is_needed).cloned().map_or(Ok(()), Err)
    }

    /// Sends a change or a sync to the cluster once it overtakes nothing: neither its author's entries up to `barrier`,
    /// nor those of `inode`. Every change that is not queued passes here.
    ///
    /// # Errors
    /// `ClusterFull`, or the loss that has stopped the author.
    pub fn in_order<T>(
        &mut self,
        (author, barrier): (Author, Barrier),
        inode: Option<InodeId>,
    ) -> Result<Answer<T>> {
        self.check_losses(barrier, |loss| loss.author == author)?;
        let last = inode.and_then(|inode| {
            let held = &self.delegations[self.find(inode)?];
            Some(held.tree.node(inode).last)
        });
        self.after(|entry| {
            entry.origin.author == author && entry.position <= barrier.position
                || Some(entry.position) == last
        })
    }

    /// Sends a read to the cluster once an inode's changes are committed. While those wait for space, a file that is
    /// complete in the cluster is read as it is there.
    fn after_changes<T>(&mut self, at: usize, inode: InodeId) -> Result<Answer<T>> {
        let node = self.delegations[at].tree.node(inode);
        let (last, last_write) = (node.last, node.last_write);
        self.after(|entry| entry.position == last)
            .or_else(|_| self.after(|entry| entry.position == last_write))
    }

    /// Makes the caller wait until a delegation is returned.
    fn give_back<T>(&mut self, at: usize) -> Result<Answer<T>> {
        let root = self.delegations[at].scope.root;
        self.check_space(|entry| entry.origin.root == root)?;
        let held = &mut self.delegations[at];
        if let Some(dir) = held
            .last_adopted
            .filter(|_| held.is_active() && held.is_unprofitable())
        {
            self.candidates.handle_returned_early(dir, held.changed_at);
        }
        held.begin_return();
        Ok(Answer::Wait)
    }

    fn is_leased(&self, at: usize, now: Now) -> bool {
        let session = self.delegations[at].session;
        // The last sixth allows for clocks that run at different rates.
        (self.lease).is_some_and(|lease| lease.is_within(5, session, now))
    }

    /// Reads the tree that has an inode.
    ///
    /// # Errors
    /// That of `read`, which gets the user that `act_as` stands for. `ClusterFull`.
    pub fn inspect<T>(
        &mut self,
        inode: InodeId,
        act_as: Option<&Caller>,
        read: impl FnOnce(&Tree, &Caller) -> Result<T>,
        now: Now,
    ) -> Result<Answer<T>> {
        let Some(at) = self.find(inode) else {
            return Ok(Answer::Remote);
        };
        let held = &self.delegations[at];
        if !held.tree.node(inode).is_local {
            return self.after_changes(at, inode);
        }
        let is_current = match held.phase {
            Phase::Active => true,
            Phase::Returning => self.queue.has_tree(held.scope.root),
            Phase::Damaged => false,
        };
        if !is_current || !self.is_leased(at, now) {
            return Ok(Answer::Wait);
        }
        read(&held.tree, act_as.unwrap_or(&self.user)).map(Answer::Local)
    }

    /// Leaves an inode to the ordinary paths, for a read or for a `change` as in [`State::in_order`]. For a directory,
    /// that ends the delegation.
    ///
    /// # Errors
    /// Same as [`State::in_order`].
    pub fn hand_over<T>(
        &mut self,
        inode: InodeId,
        change: Option<(Author, Barrier)>,
    ) -> Result<Answer<T>> {
        let at = self.find(inode);
        let answer = match (change, at) {
            (Some(change), _) => self.in_order(change, Some(inode))?,
            (None, Some(at)) => self.after_changes(at, inode)?,
            (None, None) => Answer::Remote,
        };
        if let Some(at) = at {
            let node = self.delegations[at].tree.node_mut(inode);
            if node.is_directory() {
                return self.give_back(at);
            }
            node.is_local = false;
        }
        Ok(answer)
    }

    /// Makes a change, and answers with the attributes of the inode that it is about.
    ///
    /// # Errors
    /// The error that the metaserver would return, and those of [`State::in_order`].
    pub fn change(&mut self, request: &Request, now: Now) -> Result<Answer<Attr>> {
        let author = Author::of(&request.act_as);
        let change = (author, request.barrier);
        self.check_losses(request.barrier, |loss| loss.author == author)?;
        let (inode, other) = match &request.op {
            Op::SetAttr { inode, set } if set.size.is_some() => {
                return self.hand_over(*inode, Some(change));
            }
            Op::SetAttr { inode, .. }
            | Op::SetXattr { inode, .. }
            | Op::RemoveXattr { inode, .. } => match self.find_local(*inode) {
                Some(_) => (*inode, *inode),
                None => return self.hand_over(*inode, Some(change)),
            },
            Op::Create { parent, .. }
            | Op::Mkdir { parent, .. }
            | Op::MakeNode { parent, .. }
            | Op::Symlink { parent, .. }
            | Op::Unlink { parent, .. }
            | Op::Rmdir { parent, .. } => (*parent, *parent),
            Op::Link { inode, parent, .. } => (*parent, *inode),
            Op::Rename { from, to, .. } => (*from, *to),
            // Anything else may concern any tree.
            _ => return self.return_all(),
        };
        let one = self.find(inode);
        let two = self.find(other);
        let mut crossed = self.moved_tops(request);
        if one != two {
            crossed.extend(one.into_iter().chain(two));
        }
        for at in &crossed {
            self.give_back::<()>(*at)?;
        }
        match one {
            _ if !crossed.is_empty() => Ok(Answer::Wait),
            Some(at) if self.delegations[at].tree.node(inode).is_local => {
                self.predict(at, request, now)
            }
            _ => self.in_order(change, Some(inode)),
        }
    }

    /// The delegations whose tops an operation moves, replaces or removes from outside.
    fn moved_tops(&self, request: &Request) -> Vec<usize> {
        let Some(places) = places(&request.op) else {
            return Vec::new();
        };
        let named = [0, 1].map(|at| match (places[at], self.find(places[at].0)) {
            ((parent, name), Some(_)) => self.entry(parent, name),
            (_, None) => request.cached[at],
        });
        let from = places[0].0;
        let is_rename = matches!(request.op, Op::Rename { .. });
        let is_moved = |at: &usize| {
            let Delegation { scope, tree, .. } = &self.delegations[*at];
            let is_top = |inode: &InodeId| tree.get(*inode).is_some_and(|node| node.is_top);
            places
                .iter()
                .any(|(parent, name)| scope.is_at(*parent, name))
                || named.iter().flatten().any(is_top) && (is_rename || tree.get(from).is_none())
        };
        (0..self.delegations.len()).filter(is_moved).collect()
    }

    /// Answers locally if a step from `origin` may be queued in a tree now.
    fn admit(&mut self, at: usize, origin: &Origin, now: Now) -> Result<Answer<()>> {
        self.check_space(|entry| entry.origin.is_related(origin))?;
        let held = &self.delegations[at];
        if !held.is_active() || !self.is_leased(at, now) {
            return Ok(Answer::Wait);
        }
        if held.switches > SWITCHES_MAX && !held.scope.adopts() {
            return self.give_back(at);
        }
        match self.queue.admit() {
            true => Ok(Answer::Local(())),
            // The entries of other users may fill the queue for long.
            false if self.queue.is_stalled() => self.give_back(at),
            false => Ok(Answer::Wait),
        }
    }

    /// Queues a step that is about `inode`, and returns its position.
    fn push(
        &mut self,
        at: usize,
        origin: Origin,
        inode: InodeId,
        step: Step,
        now: Now,
    ) -> Position {
        let held = &mut self.delegations[at];
        let previous = (self.queue.entries()).rfind(|it| it.origin.author == origin.author);
        held.switches += u32::from(previous.is_some_and(|it| it.origin.root != origin.root));
        held.handle_changed(&origin, now.instant);
        let node = held.tree.node_mut(inode);
        let writes = !matches!(&step, Step::Op(step) if step.new_inode.is_none());
        // An entry cannot be split, and each step examines all links of its file.
        let open_file = (node.is_open && node.inode.attr.links == 1).then_some(inode);
        let key = (self.journal).add(|| Fact::Step(origin.clone(), step.clone()));
        node.last = (self.queue).push(origin, (key, step), open_file, now.instant);
        if writes {
            node.last_write = node.last;
        }
        node.last
    }

    fn predict(&mut self, at: usize, request: &Request, now: Now) -> Result<Answer<Attr>> {
        let memory = self.delegations.iter().map(|held| held.tree.memory());
        let held = &self.delegations[at];
        let fits = memory.sum::<u64>() <= TREES_LEN_MAX && self.serves(held, &request.act_as);
        let usage = usage_of(&request.op);
        let Some(allowance) = held.allowance.less(usage).filter(|_| fits) else {
            return self.give_back(at);
        };
        let creates = usage.files > 0;
        let origin = held.origin(&request.act_as, creates);
        local!(self.admit(at, &origin, now)?);
        let held = &mut self.delegations[at];
        let Some(new_inode) = held.next_id() else {
            return Ok(Answer::Wait);
        };
        let time = self.clock.time(now);
        let change = Change {
            caller: request.act_as.as_deref().unwrap_or(&self.user),
            time,
            new_inode,
        };
        let Some(effect) = held.tree.apply(&request.op, change)? else {
            return self.give_back(at);
        };
        held.allowance = allowance;
        if creates {
            held.take_id();
            self.has_work |= held.wanted_ids().is_some();
        }
        let node = held.tree.node_mut(effect.subject);
        node.is_open |= request.opens;
        let attr = node.inode.attr.clone();
        let step = Step::Op(BatchStep {
            time,
            new_inode: creates.then_some(new_inode),
            op: request.op.clone(),
        });
        let position = self.push(at, origin, effect.subject, step, now);
        for other in effect.others {
            self.delegations[at].tree.node_mut(other).last = position;
        }
        Ok(Answer::Local(attr))
    }

    /// Adds data at `offset`, or at the end for `None`. Only a new file that grows without holes stays local.
    ///
    /// # Errors
    /// Same as [`State::in_order`], to which `change` is passed.
    pub fn write(
        &mut self,
        change: (Author, Barrier),
        (inode, offset): (InodeId, Option<u64>),
        data: &[u8],
        now: Now,
    ) -> Result<Answer<()>> {
        let (author, barrier) = change;
        self.check_losses(barrier, |loss| loss.author == author)?;
        let Some(at) = self.find(inode) else {
            return self.in_order(change, None);
        };
        let held = &mut self.delegations[at];
        // A tree is not idle while a large file is written into it.
        held.changed_at = now.instant;
        let node = held.tree.node(inode);
        let (size, mode) = (node.inode.attr.size, node.inode.attr.mode);
        let len = data.len() as u64;
        // Whether set-id bits survive a write depends on a writer that the queue does not know.
        let is_plain = offset.is_none_or(|offset| offset == size) && mode & SET_ID == 0;
        let fits = len > 0 && size + len <= FILE_LEN_MAX && !self.is_nearly_full;
        if !(node.is_local && node.is_open && is_plain && fits) {
            return self.hand_over(inode, Some(change));
        }
        let origin = held.last_origin(author);
        local!(self.admit(at, &origin, now)?);
        let held = &mut self.delegations[at];
        let bytes = len;
        let files = 0;
        let Some(allowance) = held.allowance.less(Allowance { bytes, files }) else {
            // The rest of the allowance goes back to the quota, and the metaserver decides.
            self.near_quota.insert(inode);
            held.begin_return();
            return Ok(Answer::Wait);
        };
        held.allowance = allowance;
        let time = self.clock.time(now);
        let node = held.tree.node_mut(inode);
        node.inode.written(&self.user, size + len, time);
        node.inode.attr.stored = size + len;
        for (offset, piece) in (size..)
            .step_by(WRITE_LEN_MAX)
            .zip(data.chunks(WRITE_LEN_MAX))
        {
            let step = Step::Write {
                time,
                inode,
                offset,
                data: Bytes::copy_from_slice(piece),
            };
            self.push(at, origin.clone(), inode, step, now);
        }
        Ok(Answer::Local(()))
    }

    /// Whether a write up to `end` would have been queued, had the allowance sufficed.
    pub fn is_near_quota(&self, inode: InodeId, end: u64) -> bool {
        end <= FILE_LEN_MAX && self.near_quota.contains(&inode)
    }

    /// Records that a file from [`Request::opens`] was closed.
    pub fn release(&mut self, inode: InodeId) {
        self.near_quota.remove(&inode);
        if let Some(at) = self.find(inode) {
            self.delegations[at].tree.node_mut(inode).is_open = false;
            self.queue.close(inode);
        }
    }

    /// Makes the caller wait until the queue is empty and all delegations are returned.
    ///
    /// # Errors
    /// `ClusterFull` if an entry waits for space.
    pub fn return_all<T>(&mut self) -> Result<Answer<T>> {
        let answer = self.after(|_| true)?;
        (self.delegations.iter_mut()).for_each(Delegation::begin_return);
        Ok(if self.delegations.is_empty() { answer } else { Answer::Wait })
    }
}
