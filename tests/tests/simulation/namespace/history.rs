//! Searches for an order in which the calls of a history could have taken effect one by one.
//!
//! This is the algorithm of Wing and Gong, with a cache of the states that lead nowhere. Each unknown outcome can
//! double its cost, until the next [`Call::Everything`].

use crate::namespace::model::{Call, Model, Tags};
use quarry_common::{Code, Error};
use std::collections::HashSet;

/// How a call ended.
#[derive(Clone, Debug)]
pub enum Outcome {
    Done,
    /// The state of the namespace did not allow it.
    Refused(Code),
    /// The call may take effect at any time between its start and the next [`Call::Everything`], or never.
    Unknown,
}

impl Outcome {
    /// Classifies the error of a call. `None` if the call had no effect and observed no state.
    ///
    /// # Panics
    /// For an error that no fault of the simulation explains.
    pub fn of_error(error: &Error) -> Option<Outcome> {
        match error.code {
            Code::NotFound
            | Code::Exists
            | Code::NotDirectory
            | Code::IsDirectory
            | Code::NotEmpty
            | Code::Invalid
            | Code::Stale => Some(Outcome::Refused(error.code)),
            Code::UnknownOutcome => Some(Outcome::Unknown),
            Code::Unreachable
            | Code::Overloaded
            | Code::SessionLost
            | Code::OldMap
            | Code::OldReceipt
            | Code::CrossDevice => None,
            // An upload that runs out of time reports the error of its last attempt.
            Code::NoLease
            | Code::NotYet
            | Code::ChunkUsed
            | Code::NotMember
            | Code::TooFewDisks
            | Code::Disconnected => None,
            _ => panic!("a call failed with {:?}: {error}", error.code),
        }
    }
}

/// A call, and the positions of its start and end among those of all calls.
#[derive(Clone, Debug)]
pub struct Event {
    pub start: u64,
    pub end: u64,
    pub call: Call,
    pub outcome: Outcome,
}

impl Event {
    pub fn is_unknown(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown)
    }

    fn only_observes(&self) -> bool {
        matches!(self.outcome, Outcome::Refused(_))
            || matches!(
                self.call,
                Call::Lookup(..) | Call::List(..) | Call::Owner(..)
            )
    }

    /// The state after the call, if it can have had its outcome in `model`.
    fn apply(&self, model: &Model, tags: &Tags) -> Option<Model> {
        match self.outcome {
            Outcome::Done | Outcome::Unknown => model.after(&self.call, tags),
            Outcome::Refused(_) => model.may_refuse(&self.call, tags).then(|| model.clone()),
        }
    }
}

struct Search<'a> {
    events: &'a [Event],
    tags: &'a Tags,
    dead_ends: HashSet<(Vec<usize>, Model)>,
    /// The latest end of a call that some order has failed to place.
    furthest: u64,
}

/// Checks that a history is linearizable. The error shows the calls up to the first one that no order explains.
pub fn check(events: &[Event], tags: &Tags) -> Result<(), String> {
    let mut search = Search {
        events,
        tags,
        dead_ends: HashSet::new(),
        furthest: 0,
    };
    let mut open: Vec<usize> = (0..events.len()).collect();
    open.sort_by_key(|&at| (events[at].is_unknown(), events[at].end));
    if search.completes(open, Model::default()) {
        tracing::info!(
            "{} calls are linearizable ({} dead ends)",
            events.len(),
            search.dead_ends.len()
        );
        return Ok(());
    }
    let mut text = format!(
        "no order explains the call that ends at {}\n",
        search.furthest
    );
    for event in events.iter().filter(|event| event.start <= search.furthest) {
        let outcome = match &event.outcome {
            Outcome::Refused(code) => format!("{code:?}"),
            other => format!("{other:?}"),
        };
        let (start, end, call) = (event.start, event.end, &event.call);
        text += &format!("{start}..{end} {call:?}: {outcome}\n");
    }
    Err(format!("{text}{tags:?}"))
}

impl Search<'_> {
    /// Whether the `open` calls can follow on `model`. They are sorted by their ends, with the unknown outcomes last.
    fn completes(&mut self, open: Vec<usize>, model: Model) -> bool {
        let (events, state) = (self.events, (open, model));
        let (open, model) = &state;
        let Some(first) = open
            .first()
            .map(|&at| &events[at])
            .filter(|first| !first.is_unknown())
        else {
            return true;
        };
        if self.dead_ends.contains(&state) {
            return false;
        }
        self.furthest = self.furthest.max(first.end);
        let mut ready: Vec<usize> = (0..open.len())
            .filter(|&at| events[open[at]].start < first.end)
            .collect();
        ready.sort_by_key(|&at| !events[open[at]].only_observes());
        for at in ready {
            let event = &events[open[at]];
            let Some(next) = event.apply(model, self.tags) else {
                continue;
            };
            let mut rest = open.clone();
            rest.remove(at);
            if matches!(event.call, Call::Everything(..)) {
                rest.retain(|&other| events[other].end > event.start);
            }
            if self.completes(rest, next) {
                return true;
            }
            // It changes nothing, so no order gains by placing it later.
            if event.only_observes() {
                break;
            }
        }
        self.dead_ends.insert(state);
        false
    }
}

mod tests {
    use super::*;
    use crate::namespace::model::{Place, Step, Tag, Tree};
    use quarry_common::ids::InodeId;
    use quarry_common::wire::meta::RenameMode;

    const A: InodeId = InodeId(16);
    const B: InodeId = InodeId(17);

    /// Whether these calls can follow the creation of the directories `/a` and `/b`.
    fn is_linearizable(calls: Vec<(u64, u64, Call, Outcome)>) -> bool {
        let tags = Tags::from([(InodeId::ROOT, Tag::ROOT), (A, Tag(1)), (B, Tag(3))]);
        let made = [('a', A), ('b', B)].map(|(name, inode)| Step::Create(top(name), tags[&inode]));
        let first = (0, 1, Call::Change(made.to_vec()), Outcome::Done);
        let event = |(start, end, call, outcome)| Event {
            start,
            end,
            call,
            outcome,
        };
        let events: Vec<Event> = [first].into_iter().chain(calls).map(event).collect();
        check(&events, &tags).is_ok()
    }

    fn top(name: char) -> Place {
        Place::In(InodeId::ROOT, name)
    }

    fn moves(name: char, into: InodeId) -> Call {
        let step = Step::Rename(top(name), Place::In(into, name), RenameMode::Replace);
        Call::Change(vec![step])
    }

    #[test]
    fn two_renames_that_form_a_loop_are_caught() {
        let race = |second| {
            let first = (2, 5, moves('a', B), Outcome::Done);
            is_linearizable(vec![first, (3, 4, moves('b', A), second)])
        };
        assert!(race(Outcome::Refused(Code::Invalid)));
        assert!(!race(Outcome::Done));
    }

    #[test]
    fn a_name_that_is_seen_in_both_places_of_a_rename_is_caught() {
        let sees_old_name = |start, end| {
            is_linearizable(vec![
                (2, 3, moves('a', B), Outcome::Unknown),
                (
                    5,
                    7,
                    Call::Lookup(Place::In(B, 'a'), Some(A)),
                    Outcome::Done,
                ),
                (start, end, Call::Lookup(top('a'), Some(A)), Outcome::Done),
            ])
        };
        assert!(sees_old_name(6, 9));
        assert!(!sees_old_name(8, 9));
    }

    #[test]
    fn a_stale_read_is_caught_after_hundreds_of_unknown_outcomes() {
        let reads = |last_owner| {
            let mut calls = Vec::new();
            for owner in 1..=200 {
                let at = 4 * u64::from(owner);
                calls.push((
                    at,
                    at + 1,
                    Call::Change(vec![Step::SetOwner(A, owner)]),
                    Outcome::Unknown,
                ));
                if owner % 4 == 0 {
                    let tree =
                        Tree::from([("/a".into(), (Tag(1), owner)), ("/b".into(), (Tag(3), 0))]);
                    calls.push((
                        at + 2,
                        at + 3,
                        Call::Everything(tree, [].into()),
                        Outcome::Done,
                    ));
                }
            }
            calls.push((900, 901, Call::Owner(A, last_owner), Outcome::Done));
            is_linearizable(calls)
        };
        assert!(reads(200));
        assert!(!reads(199));
    }

    #[test]
    fn a_snapshot_must_show_one_state() {
        let shows = |paths: &[(&str, u16)]| {
            let entry = |&(path, tag): &(&str, u16)| (path.to_owned(), (Tag(tag), 0));
            let tree: Tree = paths.iter().map(entry).collect();
            is_linearizable(vec![
                (2, 5, moves('a', B), Outcome::Done),
                (3, 4, Call::Snapshot(InodeId::ROOT, 1, tree), Outcome::Done),
            ])
        };
        assert!(shows(&[("/a", 1), ("/b", 3)]));
        assert!(shows(&[("/b", 3), ("/b/a", 1)]));
        assert!(!shows(&[("/b", 3)]));
        assert!(!shows(&[("/a", 1), ("/b", 3), ("/b/a", 1)]));
    }
}
