//! Collects the history of all clients.

use crate::namespace::history::{Event, Outcome};
use crate::namespace::model::{Call, Tree};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct Recorder {
    pub events: Vec<Event>,
    /// The calls with unknown outcomes that may still take effect.
    pub in_doubt: usize,
    /// Counts the starts and ends of calls.
    clock: u64,
    numbers: u16,
    read_snapshots: BTreeSet<u16>,
}

impl Recorder {
    pub fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// A new number for an owner or a snapshot.
    pub fn number(&mut self) -> u16 {
        self.numbers += 1;
        self.numbers
    }

    /// Adds a call that has just ended.
    pub fn add(&mut self, start: u64, call: Call, outcome: Outcome) {
        let event = Event {
            start,
            end: self.tick(),
            call,
            outcome,
        };
        self.in_doubt = match event.call {
            Call::Everything(..) => 0,
            _ => self.in_doubt + usize::from(event.is_unknown()),
        };
        self.events.push(event);
    }

    /// Notes what a snapshot shows. It must show the same whenever it is read.
    pub fn note_snapshot(&mut self, number: u16, shown: Tree) {
        let is_first = self.read_snapshots.insert(number);
        for event in &mut self.events {
            if let Call::Snapshot(_, taken, tree) = &mut event.call
                && *taken == number
            {
                assert!(is_first || *tree == shown, "snapshot {number} has changed");
                tree.clone_from(&shown);
            }
        }
    }
}
