//! Schedules the background tasks of the write-back cache, and applies their results to its state. This module performs
//! no IO and reads no clock.

use super::delegation::Delegation;
use super::losses::Damage;
use super::queue::{Author, Origin, Step};
use super::state::State;
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::wire::meta::delegation::{
    Adoption, DELEGATIONS_PER_SESSION_MAX, InodeRange, RECALL_BACKOFF, RecallPoll,
};
use quarry_common::wire::meta::{Caller, DirEntry};
use std::sync::Arc;
use std::time::Instant;

/// From this many delegations on, each new one replaces the one that was changed least recently.
const ACTIVE_MAX: usize = DELEGATIONS_PER_SESSION_MAX * 3 / 4;

/// The next piece of work for the flusher.
#[derive(Debug)]
pub enum Job {
    /// Return delegations, and call [`State::handle_returned`].
    Return(SessionId, Vec<InodeId>),
    /// Request this many ids, and call [`State::handle_reserved`].
    Reserve(SessionId, InodeId, u32),
    /// Commit a batch, and call [`State::handle_committed`].
    Commit(Commit),
    /// Wait for a caller, or until this time.
    Sleep(Option<Instant>),
}

/// A batch to commit.
#[derive(Debug)]
pub struct Commit {
    /// The tree and the user.
    pub origin: Origin,
    /// The changes.
    pub steps: Vec<Step>,
    /// The journal keys of the steps.
    pub keys: Vec<u64>,
    /// The new files that are still open, and need tokens.
    pub open: Vec<InodeId>,
}

impl State {
    fn delegation(&mut self, root: InodeId) -> Option<&mut Delegation> {
        let mut all = self.delegations.iter_mut();
        all.find(|held| held.scope.root == root)
    }

    /// Returns whether a directory in `shard` should be delegated. If so, [`State::handle_requested`] must follow.
    pub fn begin_request(&mut self, shard: ShardId, now: Instant) -> bool {
        let is_free = self.delegations.is_empty()
            && self.requesting == 0
            && self.in_doubt.is_none()
            && self.strays.is_empty();
        if is_free {
            self.shard = shard;
        }
        let may = self.shard == shard
            && !self.queue.is_stalled()
            && self.unsupported_until.is_none_or(|until| until <= now)
            && self.backoff.is_over(now)
            && self.delegations.len() + self.requesting < DELEGATIONS_PER_SESSION_MAX;
        self.requesting += usize::from(may);
        may
    }

    /// Ends a request for a delegation.
    pub fn handle_requested(&mut self, granted: Option<Delegation>) {
        self.requesting -= 1;
        let Some(granted) = granted else {
            return;
        };
        let active = (self.delegations.iter_mut()).filter(|held| held.is_active());
        let mut active: Vec<_> = active.collect();
        if active.len() >= ACTIVE_MAX {
            active.sort_unstable_by_key(|held| held.changed_at);
            active[0].begin_return();
        }
        self.delegations.push(granted);
        self.has_work = true;
    }

    /// The delegations that could adopt a directory for a user, the newest first. Each user gets a tree of their own,
    /// because a batch has one user and the changes of a tree stay in order.
    pub fn joinable(&self, act_as: &Option<Arc<Caller>>) -> Vec<InodeId> {
        let all = self.delegations.iter().rev();
        let own = all.filter(|held| Author::of(&held.act_as) == Author::of(act_as));
        let fit =
            own.filter(|held| held.is_active() && held.scope.adopts() && self.serves(held, act_as));
        fit.map(|held| held.scope.root).collect()
    }

    /// Adds a directory to its delegation, unless that is being returned.
    pub fn handle_adopted(&mut self, adoption: Adoption, entries: Vec<DirEntry>, now: Instant) {
        if let Some(held) = self
            .delegation(adoption.root)
            .filter(|held| held.is_active())
        {
            held.adopt(adoption, entries, now);
        }
    }

    /// The poll to send, if a session holds or may hold a delegation.
    pub fn next_poll(&self) -> Option<RecallPoll> {
        let session = (self.delegations.iter().rfind(|held| held.is_active()))
            .or(self.delegations.last())
            .map(|held| held.session)
            .or(self.in_doubt)?;
        let known = self.delegations.iter().filter(|held| !held.is_active());
        let known = known.map(|held| (held.session, held.scope.root));
        let returning = known.chain(self.strays.iter().copied());
        let returning = returning.filter_map(|(of, root)| (of == session).then_some(root));
        let returning = returning.take(DELEGATIONS_PER_SESSION_MAX).collect();
        Some(RecallPoll { session, returning })
    }

    /// Starts to return recalled delegations. Returns false if one is unknown, and its grant may still arrive.
    pub fn handle_recalled(&mut self, session: SessionId, roots: &[InodeId], now: Instant) -> bool {
        let mut are_known = true;
        for root in roots {
            let backoff = RECALL_BACKOFF / if self.candidates.is_eager { 20 } else { 1 };
            self.backoff.handle_recalled(backoff, now);
            self.has_work = true;
            if let Some(held) = self.delegation(*root) {
                // A client that is using a directory recalls it as soon as it is adopted.
                let contended = held.last_adopted.filter(|_| held.is_active());
                held.begin_return();
                if let Some(dir) = contended {
                    self.candidates.handle_failed(dir, now);
                }
            } else if self.requesting > 0 {
                are_known = false;
            } else if !self.strays.contains(&(session, *root)) {
                self.strays.push((session, *root));
            }
        }
        are_known
    }

    /// Ends the delegations of all sessions but `current`, and returns whether there were any.
    pub fn handle_session(&mut self, current: Option<SessionId>) -> bool {
        self.in_doubt = self.in_doubt.filter(|session| Some(*session) == current);
        let mut is_any = false;
        for held in &mut self.delegations {
            // If it has queued changes, their commit fails.
            if Some(held.session) != current && held.is_active() {
                held.begin_return();
                is_any = true;
            }
        }
        self.has_work |= is_any;
        is_any
    }

    /// Chooses the flusher's next job.
    pub fn next_job(&mut self, now: Instant) -> Job {
        let mut wake_at = None::<Instant>;
        let mut wake = |at: Instant| wake_at = Some(wake_at.map_or(at, |other| other.min(at)));
        let mut returnable = self.strays.clone();
        for held in &mut self.delegations {
            if held.changed_at + self.idle_after <= now {
                held.begin_return();
            }
            let root = held.scope.root;
            if held.is_active() {
                wake(held.changed_at + self.idle_after);
            } else if self.queue.has_tree(root) {
                self.queue.hurry(self.queue.last());
            } else if held.cached_until > now {
                wake(held.cached_until);
            } else {
                returnable.push((held.session, root));
            }
        }
        if let Some(&(session, _)) = returnable.first() {
            let roots = returnable.iter().filter(|(of, _)| *of == session);
            let roots = roots.map(|(_, root)| *root);
            return Job::Return(session, roots.take(DELEGATIONS_PER_SESSION_MAX).collect());
        }
        for held in &self.delegations {
            if let Some(count) = held.wanted_ids() {
                return Job::Reserve(held.session, held.scope.root, count);
            }
        }
        if let Some(origin) = self.queue.take_batch(now) {
            return Job::Commit(self.commit_of(origin));
        }
        self.queue.due_at().into_iter().for_each(wake);
        Job::Sleep(wake_at)
    }

    fn commit_of(&mut self, origin: Origin) -> Commit {
        let taken = self.queue.taken().flat_map(|entry| entry.steps.clone());
        let (keys, steps): (Vec<u64>, Vec<Step>) = taken.unzip();
        // There is none for the changes of an earlier process.
        let held = self.delegation(origin.root).map(|held| &*held);
        let created = steps.iter().filter_map(|step| match step {
            Step::Op(step) => step.new_inode,
            Step::Write { .. } => None,
        });
        // A client that acts for others uses open files as itself, and needs no tokens.
        let needs_token = |inode: &InodeId| {
            origin.act_as.is_none() && held.is_none_or(|held| held.tree.node(*inode).is_open)
        };
        Commit {
            open: created.filter(needs_token).collect(),
            origin,
            steps,
            keys,
        }
    }

    /// Ends [`Job::Commit`]. If changes are lost, their entries keep callers waiting until the damage is reported and
    /// [`Queue::remove_taken`](super::queue::Queue::remove_taken) is called.
    pub fn handle_committed(&mut self, result: Result<()>, now: Instant) -> Option<Damage> {
        let Err(error) = result else {
            self.queue.remove_taken();
            return None;
        };
        let is_kept = self.queue.handle_refused(&error, now);
        (!is_kept).then(|| self.lose_taken(&error))
    }

    /// Ends [`Job::Reserve`]. Without more ids, the delegation is returned.
    pub fn handle_reserved(&mut self, root: InodeId, range: Option<InodeRange>) {
        match (self.delegation(root), range) {
            (Some(held), Some(range)) => held.handle_reserved(range),
            (Some(held), None) => held.begin_return(),
            (None, _) => {}
        }
    }

    /// The files in these trees that are still open from their creation.
    pub fn open_files(&self, roots: &[InodeId]) -> Vec<InodeId> {
        let held = (self.delegations.iter()).filter(|held| roots.contains(&held.scope.root));
        held.flat_map(|held| held.tree.inodes(|node| node.is_open))
            .collect()
    }

    /// Ends [`Job::Return`].
    pub fn handle_returned(&mut self, roots: &[InodeId], now: Instant) {
        (self.delegations).retain(|held| !roots.contains(&held.scope.root));
        self.strays.retain(|(_, root)| !roots.contains(root));
        if self.strays.is_empty() && self.delegations.iter().all(Delegation::is_active) {
            self.backoff.handle_returned(now);
        }
    }
}
