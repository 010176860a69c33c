//! Schedules the background tasks of the write-back cache, and applies their results to its state. This module performs
//! no IO and reads no clock.

use super::delegation::{Delegation, Phase, Scope};
use super::queue::{Origin, Step};
use super::state::{Loss, State};
use super::tree::Node;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::wire::meta::delegation::{
    Adoption, DELEGATIONS_PER_SESSION_MAX, InodeRange, RECALL_BACKOFF, RecallPoll,
};
use quarry_common::wire::meta::{Caller, DirEntry};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// From this many delegations on, each new one replaces the one that was changed least recently.
const ACTIVE_MAX: usize = DELEGATIONS_PER_SESSION_MAX * 3 / 4;

/// The losses that are remembered for their reports.
const LOSSES_MAX: usize = 1_024;

/// The next piece of work for the flusher.
#[derive(Debug)]
pub enum Job {
    /// Fail the open files, log the paths, and call [`State::handle_discarded`].
    Discard(Damage),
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
    /// The session that holds the delegation.
    pub session: SessionId,
    /// The tree and the user.
    pub origin: Origin,
    /// The changes.
    pub steps: Vec<Step>,
    /// The new files that are still open, and need tokens.
    pub open: Vec<InodeId>,
}

/// The loss to a tree if its queued changes are discarded.
#[derive(Debug)]
pub struct Damage {
    /// The tree.
    pub scope: Scope,
    /// The error for callers.
    pub error: Error,
    /// The changed paths below each top of the tree.
    pub paths: BTreeMap<InodeId, Vec<Vec<u8>>>,
    /// The inodes whose open files must fail.
    pub inodes: Vec<InodeId>,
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
            && self.backoff_until.is_none_or(|until| until <= now)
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

    /// The delegations that could adopt a directory for a user, the newest first.
    pub fn joinable(&self, act_as: &Option<Arc<Caller>>) -> Vec<InodeId> {
        let all = self.delegations.iter().rev();
        let fit =
            all.filter(|held| held.is_active() && held.scope.adopts() && self.serves(held, act_as));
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
            self.backoff_until = self.backoff_until.max(Some(now + backoff));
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
            match &held.phase {
                Phase::Active => wake(held.changed_at + self.idle_after),
                Phase::Failed(_) => {}
                Phase::Returning if self.queue.first_of(root).is_some() => {
                    self.queue.hurry(self.queue.last());
                }
                Phase::Returning if held.cached_until > now => wake(held.cached_until),
                Phase::Returning => returnable.push((held.session, root)),
            }
        }
        for held in &self.delegations {
            if let Phase::Failed(cause) = &held.phase
                && let Some(damage) = self.damage(held, cause)
            {
                return Job::Discard(damage);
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
        if let Some((origin, steps)) = self.queue.take_batch(now) {
            return Job::Commit(self.commit_of(origin, steps));
        }
        self.queue.due_at().into_iter().for_each(wake);
        Job::Sleep(wake_at)
    }

    fn commit_of(&mut self, origin: Origin, steps: Vec<Step>) -> Commit {
        let held = self.delegation(origin.root);
        let held = held.expect("a delegation outlives its queued changes");
        let created = steps.iter().filter_map(|step| match step {
            Step::Op(step) => step.new_inode,
            Step::Write { .. } => None,
        });
        // A client that acts for others uses open files as itself, and needs no tokens.
        let needs_token =
            |inode: &InodeId| origin.act_as.is_none() && held.tree.node(*inode).is_open;
        Commit {
            session: held.session,
            open: created.filter(needs_token).collect(),
            origin,
            steps,
        }
    }

    /// Returns a tree's loss for the given cause, if it has uncommitted changes.
    pub fn damage(&self, held: &Delegation, cause: &Error) -> Option<Damage> {
        let first = self.queue.first_of(held.scope.root)?;
        let code = match cause.code {
            Code::ClusterFull | Code::DiskFull => Code::ClusterFull,
            _ => Code::Io,
        };
        let text = format!(
            "the latest changes in {} were not committed, and must be repeated: {cause}",
            held.scope.describe()
        );
        let fails = |node: &Node| node.last >= first || node.is_open && node.is_local;
        Some(Damage {
            scope: held.scope.clone(),
            error: Error::new(code, text),
            paths: held.tree.paths_changed_from(first),
            inodes: held.tree.inodes(fails),
        })
    }

    /// Ends [`Job::Commit`].
    pub fn handle_committed(&mut self, root: InodeId, result: Result<()>) {
        match (result, self.delegation(root)) {
            (Err(error), Some(held)) => held.phase = Phase::Failed(error),
            _ => self.queue.handle_committed(),
        }
    }

    /// Ends [`Job::Discard`].
    pub fn handle_discarded(&mut self, scope: Scope, error: Error) {
        self.queue.discard(scope.root);
        if let Some(held) = self.delegation(scope.root) {
            held.phase = Phase::Returning;
        }
        if self.losses.len() >= LOSSES_MAX {
            self.losses.pop_front();
        }
        self.loss_count += 1;
        self.losses.push_back(Loss {
            number: self.loss_count,
            scope,
            error,
            reported_by: Vec::new(),
        });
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
    pub fn handle_returned(&mut self, roots: &[InodeId]) {
        (self.delegations).retain(|held| !roots.contains(&held.scope.root));
        self.strays.retain(|(_, root)| !roots.contains(root));
    }
}
