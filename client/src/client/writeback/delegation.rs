//! One delegation as its holder sees it: the tree, the inode ids, the clock and the way to its end. This module performs
//! no IO and reads no clock.

use super::queue::Origin;
use super::state::Reporter;
use super::tree::Tree;
use crate::client::namespace::escape::escaped;
use quarry_common::error::{Error, Result};
use quarry_common::ids::{InodeId, SessionId, Uid};
use quarry_common::predict::Inode;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::{
    Adoption, Allowance, DELEGATED_INODES_MAX, Grant, InodeRange,
};
use quarry_common::wire::meta::{Attr, Caller, DirEntry};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The ids that come with a delegation. Most new directories stay small.
pub const FIRST_INODES: u32 = 1_024;

/// Each further range is this many times as large as the one before.
const GROWTH: u32 = 4;

/// How long a cache above the client may keep a predicted answer. No invalidation covers it, so the delegation is
/// returned only after the answer has expired.
const TTL: Duration = Duration::from_millis(20);

/// The kernel rounds a TTL up to its tick, and starts it only when the caller runs again.
const TTL_MARGIN: Duration = Duration::from_millis(30);

/// Answers get a TTL from this many changes on, so that a short-lived directory is returned without a wait. A delegation
/// with fewer changes has saved little.
const CHANGES_FOR_TTL: u64 = 64;

/// The life of a delegation, in order.
#[derive(Debug)]
pub enum Phase {
    /// The client answers for the tree.
    Active,
    /// The queued changes cannot be committed. Callers wait until they are discarded.
    Failed(Error),
    /// Callers wait until the queued changes are committed and the delegation is returned.
    Returning,
}

/// Which directory was delegated, and the ids of everything in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The root.
    pub root: InodeId,
    /// The directory above the root.
    pub parent: InodeId,
    /// The root's name there. Empty if the delegation adopts directories, which are then among the ranges.
    pub name: Vec<u8>,
    ranges: Vec<InodeRange>,
    /// The recipients of a loss report. They are saved separately, because release 0.4.0 lacks this field.
    #[serde(skip)]
    pub audience: Audience,
}

/// The directories and the users that a loss in a tree concerns. Later releases read its encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Audience {
    /// The directories above the adopted ones.
    parents: BTreeSet<InodeId>,
    /// The users who changed the tree, with the kinds of calls that have not reported a loss to them.
    owed: BTreeSet<(Uid, Reporter)>,
}

impl Audience {
    /// Records that a user has changed the tree.
    pub(super) fn add(&mut self, user: Uid) {
        let calls = [Reporter::Sync, Reporter::SyncAll, Reporter::Rename];
        self.owed.extend(calls.map(|call| (user, call)));
    }

    /// Returns whether a call of a user must report the loss, once.
    pub(super) fn take(&mut self, user: Uid, call: Reporter) -> bool {
        self.owed.remove(&(user, call))
    }
}

impl Scope {
    /// The new directory, or the adopted ones.
    pub fn tops(&self) -> Vec<InodeId> {
        if !self.adopts() {
            return vec![self.root];
        }
        let single = self.ranges.iter().filter(|range| range.count == 1);
        single.map(|range| range.first).collect()
    }

    /// Whether a directory is directly above one of the tops.
    pub fn is_below(&self, dir: InodeId) -> bool {
        self.parent == dir || self.audience.parents.contains(&dir)
    }

    /// Whether an inode is in the tree, if it exists.
    pub fn contains(&self, inode: InodeId) -> bool {
        inode == self.root || self.ranges.iter().any(|range| range.contains(inode))
    }

    /// Whether the delegation adopts directories.
    pub fn adopts(&self) -> bool {
        self.name.is_empty()
    }

    /// The place of the tree, for messages.
    pub fn describe(&self) -> String {
        if self.adopts() {
            return "some directories".to_owned();
        }
        format!("the new directory '{}'", escaped(&self.name))
    }

    /// Whether the root has this name.
    pub fn is_at(&self, parent: InodeId, name: &[u8]) -> bool {
        self.parent == parent && self.name == name
    }
}

/// A delegation that this client holds.
#[derive(Debug)]
pub struct Delegation {
    /// The directories and inode ids that it covers.
    pub scope: Scope,
    /// The session that holds it.
    pub session: SessionId,
    /// Its names and inodes.
    pub tree: Tree,
    /// Whether it is in use.
    pub phase: Phase,
    /// When the tree was last changed.
    pub changed_at: Instant,
    /// Until when a cache above the client may have predicted answers.
    pub cached_until: Instant,
    /// The usage that further changes may add.
    pub allowance: Allowance,
    /// The directory that was adopted last.
    pub last_adopted: Option<InodeId>,
    /// The user who made the last change, or requested the delegation.
    pub act_as: Option<Arc<Caller>>,
    changes: u64,
    /// The metaserver's time at the grant, and when the grant arrived.
    granted: (Nanos, Instant),
    unused: VecDeque<InodeRange>,
    /// The size of the last range of ids.
    last_count: u32,
}

impl Delegation {
    /// Takes over the directory `root`, which was just created under `name`.
    ///
    /// # Errors
    /// The grant is invalid.
    pub fn new(
        session: SessionId,
        (root, name): (&Attr, &[u8]),
        grant: &Grant,
        now: Instant,
    ) -> Result<Delegation> {
        let start = (grant.inodes, Allowance::UNLIMITED);
        let mut held = Delegation::empty(session, root.inode, start, (root.btime, now));
        (held.scope.parent, held.scope.name) = (root.parent, name.to_vec());
        held.tree.add_top(Inode::root(root.clone(), grant)?, None);
        Ok(held)
    }

    /// A delegation without directories. `granted` is the metaserver's time, and the arrival of its reply.
    pub fn empty(
        session: SessionId,
        root: InodeId,
        (ids, allowance): (InodeRange, Allowance),
        granted: (Nanos, Instant),
    ) -> Delegation {
        Delegation {
            scope: Scope {
                root,
                parent: root,
                name: Vec::new(),
                ranges: vec![ids],
                audience: Audience::default(),
            },
            session,
            tree: Tree::default(),
            phase: Phase::Active,
            changed_at: granted.1,
            cached_until: granted.1,
            allowance,
            last_adopted: None,
            act_as: None,
            changes: 0,
            granted,
            unused: VecDeque::from([ids]),
            last_count: ids.count,
        }
    }

    /// Adds a directory that the metaserver has adopted.
    pub fn adopt(&mut self, adoption: Adoption, entries: Vec<DirEntry>, now: Instant) {
        let (first, count) = (adoption.attr.inode, 1);
        self.scope.ranges.push(InodeRange { first, count });
        self.scope.audience.parents.insert(adoption.attr.parent);
        (self.last_adopted, self.changed_at) = (Some(first), now);
        // No change may be dated before the directory's last one.
        self.granted = (self.time(now).max(adoption.time), now);
        let top = Inode::existing(adoption.attr, adoption.xattrs);
        self.tree.add_top(top, Some(entries));
    }

    /// Whether the delegation has cost more than it has saved so far.
    pub fn is_unprofitable(&self) -> bool {
        self.changes < CHANGES_FOR_TTL
    }

    /// Whether the client answers for the tree.
    pub fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Active)
    }

    /// Stops answering for the tree, unless that has happened.
    pub fn begin_return(&mut self) {
        if self.is_active() {
            self.phase = Phase::Returning;
        }
    }

    /// The metaserver's time, slightly behind, so that the metaserver accepts it whatever this machine's clock says.
    pub fn time(&self, now: Instant) -> Nanos {
        let (time, at) = self.granted;
        let elapsed = i64::try_from(now.saturating_duration_since(at).as_nanos());
        Nanos(time.0.saturating_add(elapsed.unwrap_or(i64::MAX)))
    }

    /// The origin for a change by `act_as`. It is that of the last change if the difference has no effect, because each
    /// new origin ends a batch.
    pub fn origin(&self, act_as: &Option<Arc<Caller>>, creates: bool) -> Origin {
        let is_superuser =
            |of: &Option<Arc<Caller>>| of.as_ref().is_some_and(|caller| caller.superuser);
        if !creates && is_superuser(act_as) && is_superuser(&self.act_as) {
            self.last_origin()
        } else {
            Origin {
                root: self.scope.root,
                act_as: act_as.clone(),
            }
        }
    }

    /// The origin of the last change.
    pub fn last_origin(&self) -> Origin {
        Origin {
            root: self.scope.root,
            act_as: self.act_as.clone(),
        }
    }

    /// Records a change.
    pub fn handle_changed(&mut self, origin: &Origin, now: Instant) {
        self.act_as.clone_from(&origin.act_as);
        (self.changed_at, self.changes) = (now, self.changes + 1);
    }

    /// The TTL for an answer that is about to be given.
    pub fn lend(&mut self, now: Instant) -> Duration {
        if !self.is_active() || self.changes < CHANGES_FOR_TTL {
            return Duration::ZERO;
        }
        self.cached_until = now + TTL + TTL_MARGIN;
        TTL
    }

    /// The id for the next inode, unless all are used.
    pub fn next_id(&self) -> Option<InodeId> {
        self.unused.front().map(|range| range.first)
    }

    /// Marks [`Delegation::next_id`] as used.
    pub fn take_id(&mut self) {
        if let Some(range) = self.unused.front_mut() {
            (range.first.0, range.count) = (range.first.0 + 1, range.count - 1);
        }
        self.unused.retain(|range| range.count > 0);
    }

    /// The size of the range to request, once half of the last one is used.
    pub fn wanted_ids(&self) -> Option<u32> {
        let last = self.last_count;
        let unused: u32 = self.unused.iter().map(|range| range.count).sum();
        let size = (last * GROWTH).min(DELEGATED_INODES_MAX);
        (self.is_active() && unused <= last / 2).then_some(size)
    }

    /// Adds a range of ids.
    pub fn handle_reserved(&mut self, range: InodeRange) {
        self.scope.ranges.push(range);
        self.unused.push_back(range);
        self.last_count = range.count;
    }
}
