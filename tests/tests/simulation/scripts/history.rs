//! A sequential model of a counter and a few names, and the check of a recorded history against it.

use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

/// Identifies one file in a history.
pub type Tag = u16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Add(i64),
    Get,
    /// An exclusive create.
    Create(char, Tag),
    Stat(char),
    Rename {
        from: char,
        to: char,
        replace: bool,
    },
    /// A transaction that replaces a file and adds 100, if the name still has the file `seen`.
    Swap {
        name: char,
        seen: Option<Tag>,
        new: Tag,
    },
    /// A transaction that adds 1,000 and then renames, which can fail.
    Move {
        from: char,
        to: char,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    Value(i64),
    File(Tag),
    Missing,
    Exists,
    PreconditionFailed,
}

/// One operation of a history. Times come from one counter that all clients share.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub op: Op,
    pub start: u64,
    /// `None` if the outcome is unknown: the operation may take effect at any later time, or never.
    pub end: Option<(u64, Reply)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Model {
    counter: Option<i64>,
    files: BTreeMap<char, Tag>,
}

impl Model {
    fn add(&mut self, amount: i64) -> Reply {
        Reply::Value(*self.counter.insert(self.counter.unwrap_or(0) + amount))
    }

    fn rename(&mut self, from: char, to: char, replace: bool) -> Reply {
        match self.files.get(&from).copied() {
            None => Reply::Missing,
            Some(_) if !replace && self.files.contains_key(&to) => Reply::Exists,
            Some(tag) => {
                self.files.remove(&from);
                self.files.insert(to, tag);
                Reply::Done
            }
        }
    }

    fn apply(&mut self, op: Op) -> Reply {
        match op {
            Op::Add(amount) => self.add(amount),
            Op::Get => self.counter.map_or(Reply::Missing, Reply::Value),
            Op::Create(name, _) if self.files.contains_key(&name) => Reply::Exists,
            Op::Create(name, tag) => {
                self.files.insert(name, tag);
                Reply::Done
            }
            Op::Stat(name) => self
                .files
                .get(&name)
                .map_or(Reply::Missing, |tag| Reply::File(*tag)),
            Op::Rename { from, to, replace } => self.rename(from, to, replace),
            Op::Swap { name, seen, .. } if self.files.get(&name).copied() != seen => {
                Reply::PreconditionFailed
            }
            Op::Swap { name, new, .. } => {
                self.files.insert(name, new);
                self.add(100)
            }
            Op::Move { from, to } => match self.rename(from, to, true) {
                Reply::Done => self.add(1_000),
                failed => failed,
            },
        }
    }
}

/// The model at one point of the tester's search.
///
/// The tester remembers nothing, so to reject a history it would try every order of every concurrent call. But it stops
/// at its first success: a point that it reaches again has already led nowhere, and can be refused.
#[derive(Clone, Default)]
struct Search {
    model: Model,
    /// One bit for each call that has been applied.
    applied: u64,
    visited: Rc<RefCell<HashSet<(u64, Model)>>>,
}

impl SequentialSpec for Search {
    /// An operation and the number of its call.
    type Op = (usize, Op);
    type Ret = Reply;

    fn invoke(&mut self, &(number, op): &(usize, Op)) -> Reply {
        self.applied |= 1 << number;
        self.model.apply(op)
    }

    fn is_valid_step(&mut self, op: &(usize, Op), reply: &Reply) -> bool {
        self.invoke(op) == *reply
            && self
                .visited
                .borrow_mut()
                .insert((self.applied, self.model.clone()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    NotLinearizable,
}

/// Checks a history of at most 64 calls that starts without a counter and without files.
pub fn check(history: &[Call]) -> Verdict {
    // Each call is a thread of its own, so one without a reply holds up no other. The tester tries the threads in
    // order, and the order of the replies is nearly always the right one.
    let mut calls = history.to_vec();
    calls.sort_by_key(|call| call.end.map_or(u64::MAX, |(at, _)| at));
    let mut events = BTreeMap::new();
    for (thread, call) in calls.iter().enumerate() {
        events.insert(call.start, (thread, Err(call.op)));
        events.extend(call.end.map(|(at, reply)| (at, (thread, Ok(reply)))));
    }
    let mut tester = LinearizabilityTester::new(Search::default());
    for (thread, event) in events.into_values() {
        let recorded = match event {
            Err(op) => tester.on_invoke(thread, (thread, op)),
            Ok(reply) => tester.on_return(thread, reply),
        };
        recorded.expect("a call starts before it ends");
    }
    if tester.is_consistent() {
        Verdict::Linearizable
    } else {
        Verdict::NotLinearizable
    }
}

mod tests {
    use super::Op::{Add, Create, Get, Move, Rename, Stat, Swap};
    use super::Reply::{Done, Exists, File, Missing, PreconditionFailed, Value};
    use super::*;

    const RENAME: Op = Rename {
        from: 'a',
        to: 'b',
        replace: true,
    };
    const MOVE: Op = Move { from: 'a', to: 'b' };

    fn swap(new: Tag) -> Op {
        Swap {
            name: 'a',
            seen: None,
            new,
        }
    }

    /// Calls that run one after the other, or all at once. `None` is an unknown outcome.
    fn history(calls: &[(Op, Option<Reply>)], overlap: bool) -> Vec<Call> {
        let call = |(at, &(op, reply)): (u64, &(Op, Option<Reply>))| Call {
            op,
            start: 2 * at,
            end: reply.map(|reply| (2 * at + if overlap { 101 } else { 1 }, reply)),
        };
        (0..).zip(calls).map(call).collect()
    }

    /// Each history is accepted as it is, and rejected if its last reply is the wrong one.
    #[test]
    fn bad_histories_are_rejected() {
        let rejects = |what: &str, overlap, before: &[(Op, Option<Reply>)], (op, right, wrong)| {
            let ending = |reply| history(&[before, &[(op, Some(reply))]].concat(), overlap);
            assert_eq!(check(&ending(right)), Verdict::Linearizable, "{what}");
            assert_eq!(check(&ending(wrong)), Verdict::NotLinearizable, "{what}");
        };
        let (added, created) = ((Add(1), Some(Value(1))), (Create('a', 1), Some(Done)));
        rejects(
            "a value twice",
            true,
            &[added],
            (Add(1), Value(2), Value(1)),
        );
        rejects(
            "an addition twice",
            false,
            &[added],
            (Get, Value(1), Value(2)),
        );
        rejects(
            "a stale read",
            false,
            &[added, (Add(1), Some(Value(2)))],
            (Get, Value(2), Value(1)),
        );
        rejects(
            "two creators",
            true,
            &[created],
            (Create('a', 2), Exists, Done),
        );
        rejects(
            "two renames",
            true,
            &[created, (RENAME, Some(Done))],
            (RENAME, Missing, Done),
        );
        rejects(
            "an old name",
            false,
            &[created, (RENAME, Some(Done))],
            (Stat('a'), Missing, File(1)),
        );
        rejects(
            "two winners",
            true,
            &[(swap(1), Some(Value(100)))],
            (swap(2), PreconditionFailed, Value(200)),
        );
        rejects(
            "no rollback",
            false,
            &[(MOVE, Some(Missing))],
            (Get, Missing, Value(1_000)),
        );
        let half = [created, (MOVE, None), (Get, Some(Value(1_000)))];
        rejects(
            "half a transaction",
            false,
            &half,
            (Stat('b'), File(1), Missing),
        );
        rejects(
            "an unknown addition twice",
            false,
            &[(Add(1), None)],
            (Get, Value(1), Value(2)),
        );
        let undone = [(Add(1), None), (Get, Some(Value(1)))];
        rejects(
            "an unknown addition undone",
            false,
            &undone,
            (Get, Value(1), Missing),
        );
    }

    #[test]
    fn an_unknown_operation_takes_effect_late_or_never_but_not_early() {
        let (unknown, not_yet, seen) =
            ((Add(1), None), (Get, Some(Missing)), (Get, Some(Value(1))));
        for (calls, verdict) in [
            ([unknown, not_yet, seen], Verdict::Linearizable),
            ([unknown, not_yet, not_yet], Verdict::Linearizable),
            ([not_yet, seen, unknown], Verdict::NotLinearizable),
        ] {
            assert_eq!(check(&history(&calls, false)), verdict, "{calls:?}");
        }
    }
}
