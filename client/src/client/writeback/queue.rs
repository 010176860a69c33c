//! The queue of changes that are answered but not committed, and the choice of the next batch. This module performs no
//! IO and reads no clock.
//!
//! An entry *depends* on the earlier entries of its author and of its tree. It is never committed before them, it waits
//! for space with them, and it is lost with them.

use bytes::Bytes;
use quarry_common::error::{Code, Error};
use quarry_common::ids::{InodeId, SessionId, Uid};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::{BATCH_STEPS_MAX, BatchStep};
use quarry_common::wire::meta::{Caller, Op};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Callers wait at this many steps. A recall has to commit them all within about a second.
const STEPS_MAX: usize = 4 * BATCH_STEPS_MAX;

/// A batch leaves without delay once the queue has this many steps, or a quarter of its bytes.
const STEPS_DUE: usize = BATCH_STEPS_MAX / 2;

/// Steps in one entry.
const ENTRY_STEPS_MAX: usize = 16;

/// The estimated size of a batch's request at which it is closed: a quarter of the limit for a mutation.
const REQUEST_LEN_DUE: u64 = 512 << 10;

/// The file data at which a batch is closed.
const BATCH_DATA_DUE: u64 = 16 << 20;

/// The estimated size of a step in a request, without its names and values. It allows for a receipt or inline data.
const STEP_LEN: u64 = 384;

/// The memory of a write, without its data.
const WRITE_LEN: u64 = 256;

/// The entry of an open file waits at least this long for the rest of the file.
const OPEN_DELAY_MIN: Duration = Duration::from_secs(1);

/// The pause before an entry that a full cluster has refused is sent again.
const STALL_PAUSE: Duration = Duration::from_secs(1);

/// The position of an entry in the queue. The first is 1, so the default is always committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

/// The user whose changes stay in order. The client's own user and all superusers count as one, which is the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Author(pub Option<Uid>);

impl Author {
    pub(super) fn of(act_as: &Option<Arc<Caller>>) -> Author {
        let ordinary = act_as.as_ref().filter(|caller| !caller.superuser);
        Author(ordinary.map(|caller| caller.uid))
    }
}

/// One change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Step {
    /// A change of metadata.
    Op(BatchStep),
    /// Data for the end of a file.
    Write {
        time: Nanos,
        inode: InodeId,
        offset: u64,
        data: Bytes,
    },
}

/// The total length of the names and values in an operation.
pub fn payload_len(op: &Op) -> u64 {
    let len = match op {
        Op::Create { name, .. }
        | Op::Mkdir { name, .. }
        | Op::MakeNode { name, .. }
        | Op::Link { name, .. }
        | Op::Unlink { name, .. }
        | Op::Rmdir { name, .. }
        | Op::RemoveXattr { name, .. } => name.len(),
        Op::Symlink { name, target, .. } => name.len() + target.len(),
        Op::SetXattr { name, value, .. } => name.len() + value.len(),
        Op::Rename {
            from_name, to_name, ..
        } => from_name.len() + to_name.len(),
        _ => 0,
    };
    len as u64
}

/// The amount of some changes.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    steps: usize,
    request_len: u64,
    data_len: u64,
}

impl Size {
    fn add(&mut self, other: Size) {
        self.steps += other.steps;
        self.request_len += other.request_len;
        self.data_len += other.data_len;
    }

    fn subtract(&mut self, other: Size) {
        self.steps -= other.steps;
        self.request_len -= other.request_len;
        self.data_len -= other.data_len;
    }
}

/// The tree and the user of a change. A batch has one origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The session that holds the delegation.
    pub session: SessionId,
    /// The root of the tree.
    pub root: InodeId,
    /// The user who made the change.
    pub author: Author,
    /// The user that the client acts as in the commit.
    pub act_as: Option<Arc<Caller>>,
}

impl Origin {
    /// Whether changes from the two origins must stay in order.
    pub fn is_related(&self, other: &Origin) -> bool {
        self.root == other.root || self.author == other.author
    }
}

/// The trees and the authors of some entries.
#[derive(Default)]
struct Origins {
    roots: Vec<InodeId>,
    authors: Vec<Author>,
}

impl Origins {
    fn add(&mut self, origin: &Origin) {
        if !self.roots.contains(&origin.root) {
            self.roots.push(origin.root);
        }
        if !self.authors.contains(&origin.author) {
            self.authors.push(origin.author);
        }
    }

    fn has_related(&self, origin: &Origin) -> bool {
        self.roots.contains(&origin.root) || self.authors.contains(&origin.author)
    }
}

/// Steps that are committed together.
#[derive(Debug)]
pub struct Entry {
    /// The entry's position in the queue.
    pub position: Position,
    /// The tree and the user that the steps belong to.
    pub origin: Origin,
    /// The steps, with their keys in the journal.
    pub steps: Vec<(u64, Step)>,
    queued_at: Instant,
    /// The flusher is committing the entry, or reporting its loss.
    is_taken: bool,
    size: Size,
}

impl Entry {
    /// Adds a step, and returns by how much the entry grew. Consecutive writes become one step of the batch.
    fn add(&mut self, key: u64, step: Step) -> Size {
        let follows_write = matches!(self.steps.last(), Some((_, Step::Write { .. })));
        let (steps, payload_len, data_len) = match &step {
            Step::Op(step) => (1, payload_len(&step.op), 0),
            Step::Write { data, .. } => {
                (u64::from(!follows_write), 0, data.len() as u64 + WRITE_LEN)
            }
        };
        let size = Size {
            steps: steps as usize,
            request_len: steps * STEP_LEN + payload_len,
            data_len,
        };
        self.steps.push((key, step));
        self.size.add(size);
        size
    }
}

/// An entry that further steps for an open file may join, because no entry depends on it yet.
#[derive(Debug)]
struct OpenEntry {
    position: Position,
    origin: Origin,
    file: InodeId,
}

/// A full cluster has refused the oldest entry of an author.
#[derive(Debug)]
struct Stall {
    retry_at: Instant,
    error: Error,
}

/// The bounded queue of a client.
#[derive(Debug)]
pub struct Queue {
    /// How long an entry waits for others.
    delay: Duration,
    len_max: u64,
    entries: VecDeque<Entry>,
    open: Vec<OpenEntry>,
    stalls: BTreeMap<Author, Stall>,
    /// The most entries in the next batch. A refusal halves it, and a commit doubles it.
    batch_len_max: usize,
    size: Size,
    last: Position,
    /// A caller waits for the entries up to here.
    wanted: Position,
    /// The next batch may be due earlier than [`Queue::due_at`] last said.
    is_due_earlier: bool,
}

impl Queue {
    /// Creates a queue that holds about `len_max` bytes at most.
    pub fn new(delay: Duration, len_max: u64) -> Queue {
        Queue {
            delay,
            len_max,
            entries: VecDeque::new(),
            open: Vec::new(),
            stalls: BTreeMap::new(),
            batch_len_max: BATCH_STEPS_MAX,
            size: Size::default(),
            last: Position::default(),
            wanted: Position::default(),
            is_due_earlier: false,
        }
    }

    /// The bytes that the queue holds.
    pub fn held_len(&self) -> u64 {
        self.size.request_len + self.size.data_len
    }

    /// The position of the newest entry, which may have been committed.
    pub fn last(&self) -> Position {
        self.last
    }

    /// The position up to which all entries are committed or lost.
    pub fn settled(&self) -> Position {
        let first = self.entries.front();
        first.map_or(self.last, |first| Position(first.position.0 - 1))
    }

    /// The uncommitted entries, the oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Whether a tree has an uncommitted entry.
    pub fn has_tree(&self, root: InodeId) -> bool {
        self.entries().any(|entry| entry.origin.root == root)
    }

    /// Makes the entries up to `position` due.
    pub fn hurry(&mut self, position: Position) {
        self.is_due_earlier |= position > self.wanted.max(self.settled());
        self.wanted = self.wanted.max(position);
    }

    /// Returns whether a step may be added. If not, all entries become due.
    pub fn admit(&mut self) -> bool {
        let has_space = self.size.steps < STEPS_MAX && self.held_len() < self.len_max;
        if !has_space {
            self.hurry(self.last);
        }
        has_space
    }

    fn is_long(&self) -> bool {
        self.size.steps >= STEPS_DUE || self.held_len() >= self.len_max / 4
    }

    /// The entries that satisfy `is_first`, and all that depend on them.
    fn with_dependents(&self, is_first: impl Fn(&Entry) -> bool) -> impl Iterator<Item = &Entry> {
        let mut found = Origins::default();
        self.entries().filter(move |entry| {
            let is_included = is_first(entry) || found.has_related(&entry.origin);
            if is_included {
                found.add(&entry.origin);
            }
            is_included
        })
    }

    /// Whether any entry waits for space in the cluster.
    pub fn is_stalled(&self) -> bool {
        !self.stalls.is_empty()
    }

    /// The cluster's refusal, if an entry that satisfies `is_needed` waits for space.
    pub fn refusal(&self, is_needed: impl Fn(&Entry) -> bool) -> Option<&Error> {
        let stall = self.stalls.values().next()?;
        let is_refused = |entry: &Entry| self.stalls.contains_key(&entry.origin.author);
        let mut waiting = self.with_dependents(is_refused);
        waiting.any(is_needed).then_some(&stall.error)
    }

    /// Adds a step with its key in the journal, and returns its entry's position. The steps for an `open_file` share an
    /// entry while nothing comes between them, so that the file is seldom committed without its data.
    pub fn push(
        &mut self,
        origin: Origin,
        (key, step): (u64, Step),
        open_file: Option<InodeId>,
        now: Instant,
    ) -> Position {
        let was_long = self.is_long();
        let mut open = self.open.iter();
        let joined = open
            .find(|open| Some(open.file) == open_file && open.origin == origin)
            .and_then(|open| self.index_of(open.position))
            .filter(|at| self.entries[*at].size.steps < ENTRY_STEPS_MAX);
        let at = joined.unwrap_or_else(|| self.add_entry(origin, open_file, now));
        let size = self.entries[at].add(key, step);
        self.size.add(size);
        self.is_due_earlier |= self.is_long() && !was_long;
        self.entries[at].position
    }

    fn add_entry(&mut self, origin: Origin, open_file: Option<InodeId>, now: Instant) -> usize {
        self.close_if(|open| open.origin.is_related(&origin));
        let is_related = |entry: &Entry| entry.origin.is_related(&origin);
        self.is_due_earlier |= !self.entries.iter().rev().any(is_related);
        self.last.0 += 1;
        let position = self.last;
        self.open.extend(open_file.map(|file| OpenEntry {
            position,
            origin: origin.clone(),
            file,
        }));
        self.entries.push_back(Entry {
            position,
            origin,
            steps: Vec::new(),
            queued_at: now,
            is_taken: false,
            size: Size::default(),
        });
        self.entries.len() - 1
    }

    fn index_of(&self, position: Position) -> Option<usize> {
        let found = (self.entries).binary_search_by_key(&position, |entry| entry.position);
        found.ok()
    }

    /// Records that a file was closed, so that no more steps will join its entry.
    pub fn close(&mut self, file: InodeId) {
        self.close_if(|open| open.file == file);
    }

    fn close_if(&mut self, is_closed: impl Fn(&OpenEntry) -> bool) {
        for closed in self.open.extract_if(.., |open| is_closed(open)) {
            let mut earlier = self.entries.iter();
            let first = earlier.find(|entry| entry.origin.is_related(&closed.origin));
            self.is_due_earlier |= first.is_some_and(|first| first.position == closed.position);
        }
    }

    /// Returns whether [`Queue::due_at`] may have become earlier since the last call.
    pub fn take_due_earlier(&mut self) -> bool {
        std::mem::take(&mut self.is_due_earlier)
    }

    fn is_open(&self, entry: &Entry) -> bool {
        self.open.iter().any(|open| open.position == entry.position)
    }

    fn entry_due_at(&self, entry: &Entry) -> Instant {
        if let Some(stall) = self.stalls.get(&entry.origin.author) {
            stall.retry_at
        } else if entry.position <= self.wanted {
            entry.queued_at
        } else if self.is_open(entry) {
            entry.queued_at + self.delay.max(OPEN_DELAY_MIN)
        } else if self.is_long() {
            entry.queued_at
        } else {
            entry.queued_at + self.delay
        }
    }

    /// The entry that is due first among those that depend on no other.
    fn next_entry(&self) -> Option<&Entry> {
        let mut earlier = Origins::default();
        let independent = self.entries().filter(|entry| {
            let is_dependent = earlier.has_related(&entry.origin);
            earlier.add(&entry.origin);
            !is_dependent
        });
        independent.min_by_key(|entry| self.entry_due_at(entry))
    }

    /// When the next batch is due, if there are entries.
    pub fn due_at(&self) -> Option<Instant> {
        self.next_entry().map(|entry| self.entry_due_at(entry))
    }

    /// Takes the next batch if it is due, and returns its origin. Its entries stay in the queue until
    /// [`Queue::remove_taken`], or return to it with [`Queue::handle_refused`].
    pub fn take_batch(&mut self, now: Instant) -> Option<Origin> {
        let first = self.next_entry()?;
        if self.entry_due_at(first) > now {
            return None;
        }
        let origin = first.origin.clone();
        let mut size = Size::default();
        let mut last = first.position;
        let related = self.entries().filter(|it| it.origin.is_related(&origin));
        for entry in related.take(self.batch_len_max) {
            let is_full = size.steps + entry.size.steps > BATCH_STEPS_MAX
                || size.request_len >= REQUEST_LEN_DUE
                || size.data_len >= BATCH_DATA_DUE;
            let is_growing = self.is_open(entry) && self.entry_due_at(entry) > now;
            if is_full || is_growing || entry.origin != origin {
                break;
            }
            size.add(entry.size);
            last = entry.position;
        }
        for entry in &mut self.entries {
            entry.is_taken = entry.origin == origin && entry.position <= last;
        }
        self.close_if(|open| open.origin == origin && open.position <= last);
        Some(origin)
    }

    /// The entries that the flusher has taken.
    pub fn taken(&self) -> impl Iterator<Item = &Entry> {
        self.entries().filter(|entry| entry.is_taken)
    }

    /// Handles the refusal of the taken entries, and returns whether they stay queued. If not, they are lost, and the
    /// entries that depend on them are taken too.
    pub fn handle_refused(&mut self, error: &Error, now: Instant) -> bool {
        let count = self.taken().count();
        let is_full = matches!(error.code, Code::ClusterFull | Code::DiskFull);
        // A shorter batch commits the entries before the refused one. They may include a removal that frees space.
        let is_split =
            count > 1 && error.code != Code::SessionLost && error.code != Code::UnknownOutcome;
        if !is_split && !is_full {
            let lost = self.with_dependents(|entry| entry.is_taken);
            let lost: Vec<Position> = lost.map(|entry| entry.position).collect();
            for entry in &mut self.entries {
                entry.is_taken = lost.binary_search(&entry.position).is_ok();
            }
            self.close_if(|open| lost.binary_search(&open.position).is_ok());
            return false;
        }
        let first = self.taken().next().map(|entry| entry.origin.author);
        if let Some(author) = first.filter(|_| !is_split) {
            let text = format!(
                "earlier changes wait for space in the cluster: {}",
                error.text
            );
            let stall = Stall {
                retry_at: now + STALL_PAUSE,
                error: Error::new(Code::ClusterFull, text),
            };
            if self.stalls.insert(author, stall).is_none() {
                tracing::warn!("keeping queued changes until the cluster has space: {error}");
            }
        }
        self.batch_len_max = count.div_ceil(2);
        for entry in &mut self.entries {
            entry.is_taken = false;
        }
        true
    }

    /// Removes the taken entries, which are committed or lost.
    pub fn remove_taken(&mut self) {
        self.entries.retain(|entry| {
            if entry.is_taken {
                self.size.subtract(entry.size);
                self.stalls.remove(&entry.origin.author);
            }
            !entry.is_taken
        });
        self.batch_len_max = BATCH_STEPS_MAX.min(2 * self.batch_len_max);
    }
}
