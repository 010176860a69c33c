//! Checks the commit protocols exhaustively with stateright, on the state machine that the metaservers run.
//!
//! A message that was sent can be delivered at any later time, any number of times, or never, and its reply can be
//! lost. That includes every partition. A crash of a leader is a task that takes no further step, because a
//! participant's state is in its Raft log. A recovery can start whenever a participant is in doubt.

use quarry_common::ids::{ShardId, Version};
use quarry_metaserver::commit::protocol::{
    Header, Outcome, Protocol, Round, Stage, State, Status, Step, TxnId,
};
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::collections::BTreeSet;

const AGREEMENT: &str = "no participant commits what another aborts";
const APPLIED_ONCE: &str = "no participant commits twice";

/// A deliberate mistake, which the checker must find.
#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    /// Skeen's termination rule: those who reach each other commit if one has a pre-commit, and abort otherwise.
    PlainThreePhase,
    /// The coordinator forgets a commit that not all participants have confirmed.
    ForgetsEarly,
    /// A participant deletes its record, and keeps no horizon.
    NoHorizon,
}

struct Commit {
    header: Header,
    recoveries_max: u8,
    flaw: Option<Flaw>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Participant {
    state: State,
    has_voted_yes: bool,
    has_aborted: bool,
    commits: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// Shard 0 is the coordinator.
    participants: Vec<Participant>,
    is_voting: bool,
    /// The tasks that wait for replies.
    rounds: Vec<Round>,
    recoveries: u8,
    sent: BTreeSet<Stage>,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    /// A prepare arrives, and the participant votes yes or no.
    Prepare(ShardId, bool),
    /// The coordinator has all votes in favour, or stops waiting for the last one.
    EndVoting(bool),
    /// A message arrives, and its reply is lost.
    Deliver(Stage, ShardId),
    /// A round's message arrives, and so does its reply. A later reply would only delay the round's next message.
    Exchange(usize, ShardId),
    Recover,
    Forget(ShardId),
    /// The participants in this bit set are cut off from the others, and end the transaction by Skeen's rule.
    Terminate(u32),
}

fn vote_of(shard: ShardId) -> Version {
    Version(10 + u64::from(shard.0))
}

impl World {
    fn of(&self, shard: ShardId) -> &Participant {
        &self.participants[shard.0 as usize]
    }

    fn is_in_doubt(&self, shard: ShardId) -> bool {
        matches!(self.of(shard).state, State::InDoubt { .. })
    }

    fn log(&mut self, shard: ShardId, step: Option<Step>) -> Status {
        let participant = &mut self.participants[shard.0 as usize];
        let before = participant.state;
        let status = step.map_or(before.status(), |step| before.step(step));
        participant.state = status.state;
        match status.state {
            State::InDoubt { .. } => participant.has_voted_yes = true,
            State::Decided(Outcome::Abort) => participant.has_aborted = true,
            State::Decided(Outcome::Commit(_)) if status.is_changed => participant.commits += 1,
            _ => {}
        }
        status
    }

    fn start(&mut self, round: Round) {
        if round.stage() != Stage::Query {
            self.sent.insert(round.stage());
        }
        if !matches!(round.stage(), Stage::Announce(_)) {
            self.rounds.push(round);
            self.rounds.sort_by_key(Round::stage);
        }
    }

    fn any(&self, holds: impl Fn(&Participant) -> bool) -> bool {
        self.participants.iter().any(holds)
    }
}

impl Commit {
    fn new(participants: u32, protocol: Protocol, recoveries_max: u8) -> Commit {
        let id = TxnId {
            coordinator: ShardId(0),
            number: 1,
        };
        Commit {
            header: Header::new(id, (0..participants).map(ShardId).collect(), protocol),
            recoveries_max,
            flaw: None,
        }
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.header.participants.iter().copied()
    }

    fn may_forget(&self, world: &World, shard: ShardId) -> bool {
        let state = world.of(shard).state;
        if shard != self.header.id.coordinator {
            return world.participants[0].state == State::Forgotten && state.may_forget(false);
        }
        let is_unconfirmed = world.any(|participant| participant.commits == 0);
        state.may_forget(is_unconfirmed && self.flaw != Some(Flaw::ForgetsEarly))
    }

    /// Whether one undisturbed recovery finds the outcome while `lost` is unreachable.
    fn recovers_without(&self, world: &World, lost: ShardId) -> bool {
        let mut states = Vec::from_iter(world.participants.iter().map(|one| one.state));
        let mut round = Round::recovery();
        loop {
            let stage = round.stage();
            if let Stage::Announce(_) = stage {
                return true;
            }
            let recipients = stage.recipients(&self.header).iter();
            let next = recipients.filter(|to| **to != lost).find_map(|to| {
                let state = &mut states[to.0 as usize];
                let status = stage.step().map_or(state.status(), |step| state.step(step));
                *state = status.state;
                round.handle_status(&self.header, *to, status)
            });
            match next {
                Some(next) => round = next,
                None => return false,
            }
        }
    }
}

impl Model for Commit {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let participant = Participant {
            state: State::Unknown,
            has_voted_yes: false,
            has_aborted: false,
            commits: 0,
        };
        vec![World {
            participants: vec![participant; self.header.participants.len()],
            is_voting: true,
            rounds: Vec::new(),
            recoveries: 0,
            sent: BTreeSet::new(),
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for shard in self.shards() {
            let state = world.of(shard).state;
            if state == State::Unknown {
                actions.extend([true, false].map(|is_yes| Action::Prepare(shard, is_yes)));
            }
            if state != State::Forgotten && self.may_forget(world, shard) {
                actions.push(Action::Forget(shard));
            }
        }
        if world.is_voting {
            actions.push(Action::EndVoting(false));
            if !world.any(|participant| !participant.has_voted_yes) {
                actions.push(Action::EndVoting(true));
            }
        }
        for stage in &world.sent {
            for to in stage.recipients(&self.header) {
                let state = world.of(*to).state;
                if stage.step().is_some_and(|step| state.step(step).is_changed) {
                    actions.push(Action::Deliver(*stage, *to));
                }
            }
        }
        for (index, round) in world.rounds.iter().enumerate() {
            let recipients = round.stage().recipients(&self.header).iter();
            actions.extend(recipients.map(|to| Action::Exchange(index, *to)));
        }
        if self.flaw == Some(Flaw::PlainThreePhase) {
            actions.extend((1..1 << world.participants.len()).map(Action::Terminate));
        } else if world.recoveries < self.recoveries_max
            && self.shards().any(|shard| world.is_in_doubt(shard))
        {
            actions.push(Action::Recover);
        }
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = last.clone();
        match action {
            Action::Prepare(shard, true) => _ = world.log(shard, Some(Step::VoteYes)),
            Action::Prepare(shard, false) => {
                world.log(shard, Some(Step::Decide(Outcome::Abort)));
            }
            Action::EndVoting(is_unanimous) => {
                let mut votes = Vec::from_iter(self.shards().map(|shard| Some(vote_of(shard))));
                if !is_unanimous {
                    *votes.last_mut()? = None;
                }
                world.is_voting = false;
                world.start(Round::after_votes(&self.header, &votes));
            }
            Action::Deliver(stage, to) => _ = world.log(to, stage.step()),
            Action::Exchange(index, to) => {
                let status = world.log(to, last.rounds[index].stage().step());
                if let Some(next) = world.rounds[index].handle_status(&self.header, to, status) {
                    world.rounds.remove(index);
                    world.start(next);
                }
            }
            Action::Recover => {
                world.recoveries += 1;
                world.start(Round::recovery());
            }
            Action::Forget(shard) => {
                world.participants[shard.0 as usize].state = match self.flaw {
                    Some(Flaw::NoHorizon) if shard.0 > 0 => State::Unknown,
                    _ => State::Forgotten,
                };
            }
            Action::Terminate(bits) => {
                let side = || self.shards().filter(move |shard| bits >> shard.0 & 1 == 1);
                let known = side().find_map(|shard| match last.of(shard).state {
                    State::Decided(outcome) => Some(outcome),
                    State::InDoubt { attempt, .. } => attempt.map(|attempt| attempt.outcome),
                    State::Unknown | State::Forgotten => None,
                });
                for shard in side() {
                    world.log(shard, Some(Step::Decide(known.unwrap_or(Outcome::Abort))));
                }
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::<Self>::always(AGREEMENT, |_, world| {
                !(world.any(|one| one.commits > 0) && world.any(|one| one.has_aborted))
            }),
            Property::<Self>::always(APPLIED_ONCE, |_, world| !world.any(|one| one.commits > 1)),
            Property::<Self>::always(
                "a commit has all votes and their version",
                |model, world| {
                    let greatest = model.shards().map(vote_of).max();
                    !world.any(|one| match one.state {
                        State::Decided(Outcome::Commit(version)) => {
                            Some(version) != greatest || world.any(|other| !other.has_voted_yes)
                        }
                        _ => false,
                    })
                },
            ),
            Property::<Self>::always("a quorum can finish", |model, world| {
                model.shards().all(|lost| {
                    !model.header.is_quorum(|shard| shard != lost)
                        || model.recovers_without(world, lost)
                })
            }),
            Property::<Self>::sometimes("all commit and forget", |_, world| {
                !world.any(|one| one.commits == 0 || one.state != State::Forgotten)
            }),
            Property::<Self>::sometimes("a recovery overrules the coordinator", |_, world| {
                let offers_commit = |stage: &Stage| match stage {
                    Stage::Propose(attempt) => attempt.outcome != Outcome::Abort,
                    Stage::Arbitrate(outcome) => *outcome != Outcome::Abort,
                    _ => false,
                };
                world.sent.iter().any(offers_commit) && !world.any(|one| !one.has_aborted)
            }),
        ];
        properties.push(match self.header.protocol {
            Protocol::TwoPhase => Property::<Self>::sometimes(
                "the others wait for the coordinator",
                |model, world| {
                    model.shards().all(|shard| world.is_in_doubt(shard))
                        && !model.recovers_without(world, ShardId(0))
                },
            ),
            Protocol::ThreePhase => {
                Property::<Self>::sometimes("a recovery commits", |_, world| {
                    world.sent.iter().any(|stage| {
                        matches!(stage, Stage::Propose(attempt)
                            if attempt.round > 1 && attempt.outcome != Outcome::Abort)
                    })
                })
            }
        });
        properties
    }
}

fn check(model: Commit) {
    let checker = model.checker().spawn_dfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

/// A history in which a flawed protocol violates a property.
fn counterexample(protocol: Protocol, flaw: Flaw, property: &'static str) -> Vec<Action> {
    let model = Commit {
        flaw: Some(flaw),
        ..Commit::new(3, protocol, 1)
    };
    let violated = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let checker = model.checker().finish_when(violated).spawn_bfs().join();
    let actions = checker.assert_any_discovery(property).into_actions();
    println!("{actions:?}");
    actions
}

#[test]
fn two_phase_commit_is_atomic() {
    check(Commit::new(2, Protocol::TwoPhase, 3));
    check(Commit::new(3, Protocol::TwoPhase, 2));
}

#[test]
fn three_phase_commit_is_atomic_and_a_majority_can_finish() {
    check(Commit::new(3, Protocol::ThreePhase, 2));
}

#[test]
fn the_checker_finds_that_plain_three_phase_commit_splits_in_a_partition() {
    let actions = counterexample(Protocol::ThreePhase, Flaw::PlainThreePhase, AGREEMENT);
    let is_partition =
        |action: &Action| matches!(action, Action::Terminate(side) if *side != 0b111);
    assert!(actions.iter().any(is_partition));
}

#[test]
fn the_checker_finds_that_a_forgotten_commit_is_aborted() {
    for protocol in [Protocol::TwoPhase, Protocol::ThreePhase] {
        let actions = counterexample(protocol, Flaw::ForgetsEarly, AGREEMENT);
        assert!(actions.contains(&Action::Forget(ShardId(0))));
    }
}

#[test]
fn the_checker_finds_that_duplicates_apply_twice_without_a_horizon() {
    let actions = counterexample(Protocol::TwoPhase, Flaw::NoHorizon, APPLIED_ONCE);
    let is_prepare = |action: &&Action| matches!(action, Action::Prepare(..));
    assert!(actions.iter().filter(is_prepare).count() > 3);
}

mod long {
    use super::{Commit, Protocol, check};

    #[test]
    fn three_phase_commit_is_atomic_with_four_participants() {
        check(Commit::new(4, Protocol::ThreePhase, 1));
    }
}
