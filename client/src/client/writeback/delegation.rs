//! One delegation as its holder sees it: the tree, the inode ids and the way to its end. This module performs
//! no IO and reads no clock.

use super::queue::{Author, Origin};
use super::tree::Tree;
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::predict::Inode;
use quarry_common::wire::meta::delegation::{
    Adoption, Allowance, DELEGATED_INODES_MAX, Grant, InodeRange,
};
use quarry_common::wire::meta::{Attr, Caller, DirEntry};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The ids that come with a delegation. Most new directories stay small.
pub const FIRST_INODES: u32 = 1_024;

/// The factor by which each further range of inode ids is larger than the one before.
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
    /// Changes wait until the delegation is returned. Reads are answered until the queued changes are committed.
    Returning,
    /// The tree shows changes that are lost. All calls wait until the delegation is returned.
    Damaged,
}

/// Which directory was delegated.
#[derive(Debug)]
pub struct Scope {
    /// The root.
    pub root: InodeId,
    /// The directory above the root.
    pub parent: InodeId,
    /// The root's name there. Empty if the delegation adopts directories.
    pub name: Vec<u8>,
}

impl Scope {
    /// Whether the delegation adopts directories.
    pub fn adopts(&self) -> bool {
        self.name.is_empty()
    }

    /// Whether the root has this name.
    pub fn is_at(&self, parent: InodeId, name: &[u8]) -> bool {
        self.parent == parent && self.name == name
    }
}

/// A delegation that this client holds.
#[derive(Debug)]
pub struct Delegation {
    /// The directory that it began with.
    pub scope: Scope,
    /// The session that holds it.
    pub session: SessionId,
    /// The names and inodes under the delegation.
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
    /// How often a change has followed an uncommitted one of its author in another tree.
    pub switches: u32,
    changes: u64,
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
        let mut held = Delegation::empty(session, root.inode, start, now);
        (held.scope.parent, held.scope.name) = (root.parent, name.to_vec());
        held.tree.add_top(Inode::root(root.clone(), grant)?, None);
        Ok(held)
    }

    /// A delegation without directories.
    pub fn empty(
        session: SessionId,
        root: InodeId,
        (ids, allowance): (InodeRange, Allowance),
        now: Instant,
    ) -> Delegation {
        Delegation {
            scope: Scope {
                root,
                parent: root,
                name: Vec::new(),
            },
            session,
            tree: Tree::default(),
            phase: Phase::Active,
            changed_at: now,
            cached_until: now,
            allowance,
            last_adopted: None,
            act_as: None,
            switches: 0,
            changes: 0,
            unused: VecDeque::from([ids]),
            last_count: ids.count,
        }
    }

    /// Adds a directory that the metaserver has adopted.
    pub fn adopt(&mut self, adoption: Adoption, entries: Vec<DirEntry>, now: Instant) {
        self.last_adopted = Some(adoption.attr.inode);
        self.changed_at = now;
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

    /// The origin for a change by `act_as`. It is that of the last change if the difference has no effect, because each
    /// new origin ends a batch.
    pub fn origin(&self, act_as: &Option<Arc<Caller>>, creates: bool) -> Origin {
        let is_superuser =
            |of: &Option<Arc<Caller>>| of.as_ref().is_some_and(|caller| caller.superuser);
        let mut origin = self.last_origin(Author::of(act_as));
        if creates || !is_superuser(act_as) || !is_superuser(&self.act_as) {
            origin.act_as.clone_from(act_as);
        }
        origin
    }

    /// The origin for a change that needs no permission, and so can be committed as the user of the last one.
    pub fn last_origin(&self, author: Author) -> Origin {
        Origin {
            session: self.session,
            root: self.scope.root,
            author,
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
        self.unused.push_back(range);
        self.last_count = range.count;
    }
}
