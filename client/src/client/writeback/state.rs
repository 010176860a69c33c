//! The state of the write-back cache, and how it answers callers. This module performs no IO and reads no clock.
//!
//! Each function for a caller returns an [`Answer`]. After [`Answer::Wait`], the caller repeats the call when the state
//! has changed. [`super::jobs`] has the side of the background tasks.

use super::candidates::Candidates;
use super::delegation::{Delegation, Scope};
use super::queue::{Position, Queue, Step};
use super::tree::{Change, Tree};
use quarry_common::error::{Error, Result};
use quarry_common::ids::{InodeId, SessionId, ShardId, Uid};
use quarry_common::wire::meta::delegation::{Allowance, BatchStep};
use quarry_common::wire::meta::{Attr, Caller, Op};
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A file that grows beyond this is handed over. The ordinary path streams it, and its close costs little per byte.
const FILE_LEN_MAX: u64 = 4 << 20;

/// The memory of all trees. Beyond it, a tree that is changed is returned.
const TREES_LEN_MAX: u64 = 48 << 20;

const SET_ID: u16 = 0o6000;

/// The current time by two clocks. The monotonic one stands still while the machine is suspended.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock.
    pub instant: Instant,
    /// The wall clock.
    pub wall: SystemTime,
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
    /// The end of the queue when the call began.
    pub barrier: Position,
    /// [`State::loss_count`] when the call began.
    pub loss_count: u64,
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

/// A tree whose queued changes were discarded.
#[derive(Debug)]
pub struct Loss {
    /// [`State::loss_count`] after this loss.
    pub number: u64,
    /// The tree.
    pub scope: Scope,
    /// The error for callers.
    pub error: Error,
    /// The kinds of calls that have returned the error.
    pub reported_by: Vec<Reporter>,
}

/// The kinds of calls that report a loss. Each reports it once, and also once to each user who changed the tree.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub enum Reporter {
    /// fsync(2).
    Sync,
    /// A sync of all trees, which must fail even if a program has ignored the error of its own fsync(2).
    SyncAll,
    /// A rename, which may publish the incomplete tree.
    Rename,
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
    /// No delegation is requested before this time.
    pub backoff_until: Option<Instant>,
    /// A session that may hold a delegation without knowing it, because a reply was lost.
    pub in_doubt: Option<SessionId>,
    /// Delegations of that kind that were recalled, and must be returned.
    pub strays: Vec<(SessionId, InodeId)>,
    /// The latest losses.
    pub losses: VecDeque<Loss>,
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
            shard: ShardId::FIRST,
            delegations: Vec::new(),
            idle_after,
            lease: None,
            requesting: 0,
            backoff_until: None,
            in_doubt: None,
            strays: Vec::new(),
            losses: VecDeque::new(),
            loss_count: 0,
            has_work: false,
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

    /// Sends the caller to the cluster once the queue is settled up to `position`.
    pub fn after<T>(&mut self, position: Position) -> Answer<T> {
        if self.queue.hurry(position) { Answer::Remote } else { Answer::Wait }
    }

    /// Makes the caller wait until a delegation is returned.
    fn give_back<T>(&mut self, at: usize) -> Answer<T> {
        let held = &mut self.delegations[at];
        if let Some(dir) = held
            .last_adopted
            .filter(|_| held.is_active() && held.is_unprofitable())
        {
            self.candidates.handle_returned_early(dir, held.changed_at);
        }
        held.begin_return();
        Answer::Wait
    }

    /// The index of the delegation that may answer for an inode now.
    fn enter(&mut self, inode: InodeId, now: Now) -> Answer<usize> {
        let Some(at) = self.find(inode) else {
            return Answer::Remote;
        };
        let held = &self.delegations[at];
        let node = held.tree.node(inode);
        // The last sixth allows for clocks that run at different rates.
        let is_leased = (self.lease).is_some_and(|lease| lease.is_within(5, held.session, now));
        match (node.is_local, node.last) {
            (false, last) => self.after(last),
            _ if held.is_active() && is_leased => Answer::Local(at),
            _ => Answer::Wait,
        }
    }

    /// Reads the tree that has an inode.
    ///
    /// # Errors
    /// That of `read`, which gets the user that `act_as` stands for.
    pub fn inspect<T>(
        &mut self,
        inode: InodeId,
        act_as: Option<&Caller>,
        read: impl FnOnce(&Tree, &Caller) -> Result<T>,
        now: Now,
    ) -> Result<Answer<T>> {
        let at = local!(self.enter(inode, now));
        read(&self.delegations[at].tree, act_as.unwrap_or(&self.user)).map(Answer::Local)
    }

    /// Leaves an inode to the ordinary paths, once its own changes and those up to `barrier` are settled. For a
    /// directory, that ends the delegation.
    pub fn hand_over<T>(&mut self, inode: InodeId, barrier: Position) -> Answer<T> {
        let Some(at) = self.find(inode) else {
            return Answer::Remote;
        };
        let node = self.delegations[at].tree.node_mut(inode);
        if node.is_directory() {
            return self.give_back(at);
        }
        node.is_local = false;
        let last = node.last;
        self.after(last.max(barrier))
    }

    /// Makes a change, and answers with the attributes of the inode that it is about.
    ///
    /// # Errors
    /// The error that the metaserver would return, or that of a loss that a rename would hide.
    pub fn change(&mut self, request: &Request, now: Now) -> Result<Answer<Attr>> {
        let (inode, other) = match &request.op {
            Op::SetAttr { inode, set } if set.size.is_some() => {
                return Ok(self.hand_over(*inode, request.barrier));
            }
            Op::SetAttr { inode, .. }
            | Op::SetXattr { inode, .. }
            | Op::RemoveXattr { inode, .. } => match self.find_local(*inode) {
                Some(_) => (*inode, *inode),
                None => return Ok(self.hand_over(*inode, request.barrier)),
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
            _ => return Ok(self.return_all()),
        };
        if self.return_moved(request)? {
            return Ok(Answer::Wait);
        }
        // Programs publish their work with a rename, and then remove its source. Neither must overtake that work.
        let is_ordered = matches!(request.op, Op::Rename { .. } | Op::Unlink { .. });
        match (self.find(inode), self.find(other)) {
            (None, None) if is_ordered => return Ok(self.after(request.barrier)),
            (one, two) if one != two => {
                for at in one.into_iter().chain(two) {
                    self.give_back::<()>(at);
                }
                return Ok(Answer::Wait);
            }
            _ => {}
        }
        let at = local!(self.enter(inode, now));
        let scope = &self.delegations[at].scope;
        if is_ordered
            && scope.adopts()
            && self.delegations.len() > 1
            && self.queue.has_other_than(scope.root, request.barrier)
        {
            self.queue.hurry(request.barrier);
            return Ok(Answer::Wait);
        }
        self.predict(at, request, now.instant)
    }

    /// Returns the delegations whose tops an operation moves, replaces or removes from outside, and says whether there
    /// are any.
    ///
    /// # Errors
    /// A rename may publish a tree that has lost changes.
    fn return_moved(&mut self, request: &Request) -> Result<bool> {
        let Some(places) = places(&request.op) else {
            return Ok(false);
        };
        let named = [0, 1].map(|at| match (places[at], self.find(places[at].0)) {
            ((parent, name), Some(_)) => self.entry(parent, name),
            (_, None) => request.cached[at],
        });
        let ((from, from_name), is_rename) = (places[0], matches!(request.op, Op::Rename { .. }));
        if is_rename {
            let user = request.act_as.as_ref().map(|caller| caller.uid);
            self.report_loss(Reporter::Rename, user, |loss| {
                loss.number > request.loss_count
                    || loss.scope.is_at(from, from_name)
                    || loss.scope.contains(from)
                    || named[0].is_some_and(|moved| loss.scope.contains(moved))
            })?;
        }
        let mut is_any = false;
        for at in 0..self.delegations.len() {
            let Delegation { scope, tree, .. } = &self.delegations[at];
            let is_top = |inode: &InodeId| tree.get(*inode).is_some_and(|node| node.is_top);
            if places
                .iter()
                .any(|(parent, name)| scope.is_at(*parent, name))
                || named.iter().flatten().any(is_top) && (is_rename || tree.get(from).is_none())
            {
                self.give_back::<()>(at);
                is_any = true;
            }
        }
        Ok(is_any)
    }

    fn predict(&mut self, at: usize, request: &Request, now: Instant) -> Result<Answer<Attr>> {
        let memory = self.delegations.iter().map(|held| held.tree.memory());
        let held = &self.delegations[at];
        let fits = memory.sum::<u64>() <= TREES_LEN_MAX && self.serves(held, &request.act_as);
        let Some(allowance) = held.allowance.less(usage_of(&request.op)).filter(|_| fits) else {
            return Ok(self.give_back(at));
        };
        let held = &mut self.delegations[at];
        let Some(new_inode) = held.next_id().filter(|_| self.queue.admit()) else {
            return Ok(Answer::Wait);
        };
        let (caller, time) = (
            request.act_as.as_deref().unwrap_or(&self.user),
            held.time(now),
        );
        let change = Change {
            caller,
            time,
            new_inode,
        };
        let Some(effect) = held.tree.apply(&request.op, change)? else {
            return Ok(self.give_back(at));
        };
        held.allowance = allowance;
        let creates = effect.subject == new_inode;
        if creates {
            held.take_id();
            self.has_work |= held.wanted_ids().is_some();
        }
        if let Some(caller) = &request.act_as {
            held.scope.audience.add(caller.uid);
        }
        let origin = held.origin(&request.act_as, creates);
        held.handle_changed(&origin, now);
        let step = Step::Op(BatchStep {
            time,
            new_inode: creates.then_some(new_inode),
            op: request.op.clone(),
        });
        let node = held.tree.node_mut(effect.subject);
        node.is_open |= request.opens;
        if !effect.others.is_empty() {
            // A change of names must not overtake the entries before it, so it joins none.
            self.queue.close(node.last);
        }
        let joins = if node.is_open {
            (node.last, node.is_local)
        } else {
            (Position::default(), false)
        };
        let position = self.queue.push(origin, step, joins, now);
        node.last = position;
        let attr = node.inode.attr.clone();
        for other in effect.others {
            let last = std::mem::replace(&mut held.tree.node_mut(other).last, position);
            if !held.tree.node(other).is_directory() {
                self.queue.close(last);
            }
        }
        Ok(Answer::Local(attr))
    }

    /// Adds data at `offset`, or at the end for `None`. Only a new file that grows without holes stays local.
    ///
    /// # Errors
    /// Never fails.
    pub fn write(
        &mut self,
        inode: InodeId,
        offset: Option<u64>,
        data: &[u8],
        now: Now,
    ) -> Result<Answer<()>> {
        if let Some(at) = self.find(inode) {
            // A tree is not idle while a large file is written into it.
            self.delegations[at].changed_at = now.instant;
        }
        let at = local!(self.enter(inode, now));
        let held = &mut self.delegations[at];
        let node = held.tree.node(inode);
        let (size, mode) = (node.inode.attr.size, node.inode.attr.mode);
        let end = size + data.len() as u64;
        // Whether set-id bits survive a write depends on a writer that the queue does not know.
        let is_plain = offset.is_none_or(|offset| offset == size) && mode & SET_ID == 0;
        if !node.is_open || !is_plain || end > FILE_LEN_MAX || data.is_empty() {
            return Ok(self.hand_over(inode, self.queue.last()));
        }
        let (bytes, files) = (data.len() as u64, 0);
        let Some(allowance) = held.allowance.less(Allowance { bytes, files }) else {
            // The rest of the allowance goes back to the quota, and the metaserver decides.
            self.near_quota.insert(inode);
            held.begin_return();
            return Ok(Answer::Wait);
        };
        if !self.queue.admit() {
            return Ok(Answer::Wait);
        }
        held.allowance = allowance;
        let (origin, time) = (held.last_origin(), held.time(now.instant));
        held.handle_changed(&origin, now.instant);
        let node = held.tree.node_mut(inode);
        node.inode.written(&self.user, end, time);
        node.inode.attr.stored = end;
        let step = Step::Write {
            time,
            inode,
            offset: size,
            data: data.to_vec(),
        };
        node.last = (self.queue).push(origin, step, (node.last, true), now.instant);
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
            let node = self.delegations[at].tree.node_mut(inode);
            node.is_open = false;
            self.queue.close(node.last);
        }
    }

    /// Makes the caller wait until all delegations are returned.
    pub fn return_all<T>(&mut self) -> Answer<T> {
        (self.delegations.iter_mut()).for_each(Delegation::begin_return);
        if self.delegations.is_empty() { Answer::Remote } else { Answer::Wait }
    }

    /// Reports the losses that satisfy `is_concerned` to a call of `user`. See [`Reporter`].
    ///
    /// # Errors
    /// That of the latest one.
    pub fn report_loss(
        &mut self,
        by: Reporter,
        user: Option<Uid>,
        is_concerned: impl Fn(&Loss) -> bool,
    ) -> Result<()> {
        let mut result = Ok(());
        for loss in self.losses.iter_mut().filter(|loss| is_concerned(loss)) {
            let is_first = !loss.reported_by.contains(&by);
            loss.reported_by.extend(is_first.then_some(by));
            if user.is_some_and(|user| loss.scope.audience.take(user, by)) || is_first {
                result = Err(loss.error.clone());
            }
        }
        result
    }
}
