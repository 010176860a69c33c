//! What the programs did and were told, and the rules that the cluster's state must then satisfy.

use anyhow::Result;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The clocks of the hosts drift apart by less than this during a run, in nanoseconds.
const SKEW_MAX: i64 = 250_000_000;

/// A user of one mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Actor {
    pub mount: usize,
    pub uid: u32,
}

/// The result of a call. No later call undoes it, so a state shows whether it has the call.
#[derive(Clone, Debug)]
pub enum Effect {
    Exists(InodeId),
    Named(InodeId, String, InodeId),
    Data(InodeId, u64),
    Removed(InodeId),
}

/// A call that has succeeded, between two ticks.
#[derive(Clone, Debug)]
pub struct Call {
    pub actor: Actor,
    pub effect: Effect,
    pub ticks: Range<u64>,
}

/// The inodes of a tree, each with its directory and name.
pub struct Contents(pub BTreeMap<InodeId, (InodeId, Vec<u8>, Attr)>);

impl Contents {
    pub async fn read(client: &Client, top: InodeId) -> Result<Contents> {
        let (mut found, mut dirs) = (BTreeMap::new(), vec![top]);
        while let Some(dir) = dirs.pop() {
            for entry in client.list_page(dir, None, 1_000, true).await?.entries {
                dirs.extend((entry.kind == FileKind::Directory).then_some(entry.inode));
                found.insert(entry.inode, (dir, entry.name, entry.attr.unwrap()));
            }
        }
        Ok(Contents(found))
    }

    fn has(&self, effect: &Effect) -> bool {
        match effect {
            Effect::Exists(inode) => self.0.contains_key(inode),
            Effect::Named(dir, name, inode) => {
                (self.0.get(inode)).is_some_and(|it| it.0 == *dir && it.1 == name.as_bytes())
            }
            Effect::Data(inode, len) => self.0.get(inode).is_some_and(|it| it.2.size >= *len),
            Effect::Removed(inode) => !self.0.contains_key(inode),
        }
    }
}

#[derive(Default)]
pub struct History {
    ticks: u64,
    pub calls: Vec<Call>,
    /// The syncs and unlocks that have succeeded, with their first ticks.
    pub syncs: Vec<(Actor, u64)>,
    /// When a user acknowledged a loss, or the machine crashed. Later calls need not build on earlier ones.
    pub breaks: Vec<(Actor, u64)>,
    /// The calls that another client did not see after they had returned.
    pub unseen: Vec<(&'static str, Call)>,
    /// The snapshots, each with the tick at which it was requested.
    pub snapshots: Vec<(String, u64)>,
    /// The words that were added to the shared list under its lock.
    pub listed: BTreeSet<String>,
    /// The first violation of each rule.
    pub violations: BTreeMap<&'static str, String>,
}

impl History {
    pub fn tick(&mut self) -> u64 {
        self.ticks += 1;
        self.ticks
    }

    pub fn violate(&mut self, rule: &'static str, text: String) {
        self.violations.entry(rule).or_insert(text);
    }

    fn has_break(&self, actor: Actor, ticks: Range<u64>) -> bool {
        (self.breaks.iter()).any(|(of, at)| *of == actor && ticks.contains(at))
    }

    fn split(&self, contents: &Contents) -> (Vec<Call>, Vec<Call>) {
        (self.calls.iter().cloned()).partition(|call| contents.has(&call.effect))
    }

    /// A state has a prefix of each user's calls.
    pub fn check_prefix(&mut self, contents: &Contents) {
        let (present, missing) = self.split(contents);
        for early in &missing {
            let overtakes = |late: &&Call| {
                late.actor == early.actor
                    && early.ticks.end < late.ticks.start
                    && !self.has_break(early.actor, early.ticks.start..late.ticks.end)
            };
            if let Some(late) = present.iter().find(overtakes) {
                self.violate("prefix", format!("{late:?} is there without {early:?}"));
            }
        }
    }

    /// A snapshot that was requested at tick `at` has every earlier call that was not lost.
    pub fn check_snapshot(&mut self, snapshot: &Contents, at: u64) {
        self.check_prefix(snapshot);
        let missing = self.split(snapshot).1.into_iter();
        let earlier = missing.filter(|call| call.ticks.end < at);
        self.unseen.extend(earlier.map(|call| ("snapshot", call)));
    }

    /// Checks the state after everything was committed.
    pub fn check_final(&mut self, contents: &Contents) {
        self.check_prefix(contents);
        let (present, missing) = self.split(contents);
        for call in &missing {
            let covers = |(actor, at): &(Actor, u64)| {
                *actor == call.actor
                    && call.ticks.end < *at
                    && !self.has_break(call.actor, call.ticks.start..*at + 1)
            };
            if self.syncs.iter().any(covers) {
                self.violate("durability", format!("{call:?} was synced and is missing"));
            }
            if !self.has_break(call.actor, call.ticks.start..u64::MAX) {
                self.violate("kept work", format!("{call:?} is missing"));
            }
        }
        for (reader, call) in std::mem::take(&mut self.unseen) {
            if contents.has(&call.effect) {
                self.violate(reader, format!("old data was served after {call:?}"));
            }
        }
        let dated = present.iter().filter_map(|call| match call.effect {
            Effect::Data(inode, _) => Some((call, contents.0[&inode].2.mtime.0)),
            _ => None,
        });
        let dated: Vec<_> = dated.collect();
        for (early, early_time) in &dated {
            for (late, late_time) in &dated {
                let is_later =
                    late.actor.mount == early.actor.mount && early.ticks.end < late.ticks.start;
                let lead = early_time - late_time;
                if is_later && lead > SKEW_MAX {
                    let text = format!("{late:?} is dated {lead} ns before {early:?}");
                    self.violate("times", text);
                }
            }
        }
    }
}
