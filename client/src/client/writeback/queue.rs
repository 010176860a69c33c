//! The queue of changes that are answered but not committed, and the choice of the next batch. This module performs no
//! IO and reads no clock.
//!
//! The changes of one tree leave the queue in order. While a new file is open, its writes and attribute changes join the
//! entry that creates it, so that a crash does not leave it empty.

use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::{BATCH_STEPS_MAX, BatchStep};
use quarry_common::wire::meta::{Caller, Op};
use std::collections::VecDeque;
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

/// The entry of an open file waits at least this long for the rest of the file.
const OPEN_DELAY_MIN: Duration = Duration::from_secs(1);

/// The position of an entry in the queue. The first is 1, so the default is always committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

/// One change.
#[derive(Debug)]
pub enum Step {
    /// A change of metadata.
    Op(BatchStep),
    /// Data for a file.
    Write {
        time: Nanos,
        inode: InodeId,
        offset: u64,
        data: Vec<u8>,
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
    fn of(step: &Step) -> Size {
        let (payload_len, data_len) = match step {
            Step::Op(step) => (payload_len(&step.op), 0),
            Step::Write { data, .. } => (0, data.len() as u64),
        };
        Size {
            steps: 1,
            request_len: STEP_LEN + payload_len,
            data_len,
        }
    }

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

/// The user and the tree of a change. A batch has one origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The root of the tree.
    pub root: InodeId,
    /// The user that the client acts as.
    pub act_as: Option<Arc<Caller>>,
}

/// Steps that are committed together.
#[derive(Debug)]
struct Entry {
    position: Position,
    origin: Origin,
    queued_at: Instant,
    /// More steps for the same file may follow.
    is_open: bool,
    steps: Vec<Step>,
    size: Size,
}

/// The bounded queue of a client.
#[derive(Debug)]
pub struct Queue {
    /// How long an entry waits for others.
    delay: Duration,
    len_max: u64,
    entries: VecDeque<Entry>,
    /// The root, the first position and the size of the batch that is being committed.
    in_flight: Option<(InodeId, Position, Size)>,
    /// The size of the entries and of that batch.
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
            in_flight: None,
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

    /// The position up to which all entries are committed or discarded.
    pub fn settled(&self) -> Position {
        let in_flight = self.in_flight.map(|(_, first, _)| first);
        let first = in_flight.or(self.entries.front().map(|entry| entry.position));
        first.map_or(self.last, |first| Position(first.0 - 1))
    }

    /// The position of a tree's oldest uncommitted entry.
    pub fn first_of(&self, root: InodeId) -> Option<Position> {
        match self.in_flight {
            Some((of, first, _)) if of == root => Some(first),
            _ => {
                let first = self.entries.iter().find(|entry| entry.origin.root == root);
                first.map(|entry| entry.position)
            }
        }
    }

    /// Whether another tree than `root` has an uncommitted entry up to `position`.
    pub fn has_other_than(&self, root: InodeId, position: Position) -> bool {
        let queued = self.entries.iter().map(|it| (it.origin.root, it.position));
        let in_flight = self.in_flight.map(|(of, first, _)| (of, first));
        (in_flight.into_iter().chain(queued)).any(|(of, at)| of != root && at <= position)
    }

    /// Makes the entries up to `position` due, and returns whether they are settled already.
    pub fn hurry(&mut self, position: Position) -> bool {
        self.wanted = self.wanted.max(position);
        position <= self.settled()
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

    fn index_of(&self, position: Position) -> Option<usize> {
        let found = (self.entries).binary_search_by_key(&position, |entry| entry.position);
        found.ok()
    }

    /// Adds a step and returns its entry's position. The step joins the entry at `after` if that is open and has the
    /// same origin. With `is_open`, a new entry stays open until [`Queue::close`].
    pub fn push(
        &mut self,
        origin: Origin,
        step: Step,
        (after, is_open): (Position, bool),
        now: Instant,
    ) -> Position {
        let was_long = self.is_long();
        let joined = self.index_of(after).filter(|at| {
            let entry = &self.entries[*at];
            entry.is_open && entry.origin == origin && entry.steps.len() < ENTRY_STEPS_MAX
        });
        let at = joined.unwrap_or_else(|| {
            self.close(after);
            self.is_due_earlier |= self.entries.is_empty();
            self.last.0 += 1;
            self.entries.push_back(Entry {
                position: self.last,
                origin,
                queued_at: now,
                is_open,
                steps: Vec::new(),
                size: Size::default(),
            });
            self.entries.len() - 1
        });
        let entry = &mut self.entries[at];
        let (position, size) = (entry.position, entry.add(step));
        self.size.add(size);
        self.is_due_earlier |= self.is_long() && !was_long;
        position
    }

    /// Records that no more steps will join an entry.
    pub fn close(&mut self, position: Position) {
        if let Some(at) = self.index_of(position) {
            let was_open = std::mem::take(&mut self.entries[at].is_open);
            self.is_due_earlier |= was_open && at == 0;
        }
    }

    /// Returns whether [`Queue::due_at`] may have become earlier since the last call.
    pub fn take_due_earlier(&mut self) -> bool {
        std::mem::take(&mut self.is_due_earlier)
    }

    fn entry_due_at(&self, entry: &Entry) -> Instant {
        if entry.position <= self.wanted {
            entry.queued_at
        } else if entry.is_open {
            entry.queued_at + self.delay.max(OPEN_DELAY_MIN)
        } else if self.is_long() {
            entry.queued_at
        } else {
            entry.queued_at + self.delay
        }
    }

    /// When the next batch is due, if there are entries.
    pub fn due_at(&self) -> Option<Instant> {
        self.entries.front().map(|entry| self.entry_due_at(entry))
    }

    /// Takes the next batch if it is due: the oldest entry, and those that follow it in its tree. The batch counts as
    /// queued until [`Queue::handle_committed`] or [`Queue::discard`].
    pub fn take_batch(&mut self, now: Instant) -> Option<(Origin, Vec<Step>)> {
        if self.in_flight.is_some() || self.due_at()? > now {
            return None;
        }
        let first = self.entries.front()?;
        let (origin, position) = (first.origin.clone(), first.position);
        let (mut size, mut last) = (Size::default(), position);
        let is_of_tree = |entry: &Entry| entry.origin.root == origin.root;
        for entry in self.entries.iter().filter(|entry| is_of_tree(entry)) {
            let is_full = size.steps + entry.size.steps > BATCH_STEPS_MAX
                || size.request_len >= REQUEST_LEN_DUE
                || size.data_len >= BATCH_DATA_DUE;
            if is_full || entry.origin != origin || entry.is_open && self.entry_due_at(entry) > now
            {
                break;
            }
            size.add(entry.size);
            last = entry.position;
        }
        let mut steps = Vec::with_capacity(size.steps);
        self.entries.retain_mut(|entry| {
            let is_taken = is_of_tree(entry) && entry.position <= last;
            if is_taken {
                steps.append(&mut entry.steps);
            }
            !is_taken
        });
        self.in_flight = Some((origin.root, position, size));
        Some((origin, steps))
    }

    /// Records that the batch in flight is committed.
    pub fn handle_committed(&mut self) {
        if let Some((.., size)) = self.in_flight.take() {
            self.size.subtract(size);
        }
    }

    /// Drops all uncommitted changes of a tree.
    pub fn discard(&mut self, root: InodeId) {
        if let Some((.., size)) = self.in_flight.take_if(|(of, ..)| *of == root) {
            self.size.subtract(size);
        }
        self.entries.retain(|entry| {
            if entry.origin.root == root {
                self.size.subtract(entry.size);
            }
            entry.origin.root != root
        });
    }
}

impl Entry {
    /// Adds a step, and returns by how much the entry grew. A write continues the one before it.
    fn add(&mut self, step: Step) -> Size {
        let mut size = Size::of(&step);
        match (self.steps.last_mut(), step) {
            (
                Some(Step::Write { time, data, .. }),
                Step::Write {
                    time: later,
                    data: more,
                    ..
                },
            ) => {
                *time = later;
                data.extend_from_slice(&more);
                (size.steps, size.request_len) = (0, 0);
            }
            (_, step) => self.steps.push(step),
        }
        self.size.add(size);
        size
    }
}
