//! Derives recent events from the differences between consecutive overviews.
//!
//! The leader could not list them: it knows nothing of the time before its election, or of times without a leader.

use super::work::State;
use super::{NOT_RESPONDING, Overview};
use quarry_admin::health::Severity;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

const EVENTS_MAX: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Info,
    Warning,
    Critical,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    pub at: i64,
    pub level: Level,
    pub text: String,
}

/// The present state of one subject. A change of its text is an event.
struct Fact {
    level: Level,
    text: String,
    /// Whether this is the state that needs no mention when the subject is first seen.
    is_usual: bool,
}

/// The recent events, and the facts from which the next ones are derived.
#[derive(Default, Serialize, Deserialize)]
pub struct Events {
    known: BTreeMap<String, String>,
    /// Whether there has been an overview from a leader, after which a new server is news.
    has_baseline: bool,
    recent: VecDeque<Event>,
}

impl Events {
    pub fn newest_first(&self) -> Vec<Event> {
        self.recent.iter().rev().cloned().collect()
    }

    pub fn observe(&mut self, overview: &Overview) {
        let at = overview.at;
        if self.recent.is_empty() {
            self.push(
                at,
                Level::Info,
                "This dashboard began to watch the cluster.".to_owned(),
            );
        }
        let mut previous = std::mem::take(&mut self.known);
        for (subject, fact) in facts(overview) {
            let before = previous.remove(&subject);
            let Some(fact) = fact else {
                self.known.extend(before.map(|text| (subject, text)));
                continue;
            };
            let is_news = match &before {
                Some(text) => *text != fact.text,
                None => self.has_baseline || !fact.is_usual,
            };
            if is_news {
                self.push(at, fact.level, fact.text.clone());
            }
            self.known.insert(subject, fact.text);
        }
        if overview.status_at != Some(at) {
            // Only a leader's status is complete.
            self.known.append(&mut previous);
            return;
        }
        self.has_baseline = true;
        for subject in previous.into_keys() {
            let end = match subject.split(' ').next() {
                Some("Metaserver" | "Dataserver" | "Disk") => "was removed",
                _ => "has ended",
            };
            self.push(at, Level::Info, format!("{subject} {end}."));
        }
    }

    fn push(&mut self, at: i64, level: Level, text: String) {
        if self.recent.len() == EVENTS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(Event { at, level, text });
    }
}

fn fact(is_usual: bool, unusual: Level, text: String) -> Fact {
    Fact {
        level: if is_usual { Level::Info } else { unusual },
        text,
        is_usual,
    }
}

/// Every subject with its state, causes before effects. `None` means that the state is not known now.
fn facts(overview: &Overview) -> Vec<(String, Option<Fact>)> {
    let mut facts = Vec::new();
    for member in &overview.raft.members {
        let subject = format!("Metaserver {}", member.server);
        let state = match member.role {
            NOT_RESPONDING | "catching up" | "removed" => member.role,
            _ => "up",
        };
        let text = format!("{subject} is {state}.");
        facts.push((subject, Some(fact(state == "up", Level::Warning, text))));
    }
    let leader = overview
        .raft
        .members
        .iter()
        .find(|member| member.role == "leader");
    let elected = leader.and_then(|leader| {
        let text = format!(
            "Metaserver {} leads in term {}.",
            leader.server, leader.term?
        );
        Some(fact(true, Level::Info, text))
    });
    facts.push(("Leader".to_owned(), elected));
    for (host, server) in overview.servers() {
        let subject = format!("Dataserver {} on {}", server.server, host.host);
        let planned = if server.maintenance { ", in maintenance" } else { "" };
        let text = format!("{subject} is {}{planned}.", server.state);
        let state = fact(server.state == "up", Level::Warning, text);
        facts.push((subject, (server.state != "unknown").then_some(state)));
        for disk in &server.disks {
            let subject = format!("Disk {} on {}", disk.disk, host.host);
            let text = match &disk.failed {
                Some(why) => format!("{subject} has failed: {why}"),
                None => format!("{subject} is {}.", disk.state),
            };
            // The event of a dataserver that goes down covers its disks.
            let is_own = server.state == "up" && disk.state != "unknown";
            let state = fact(disk.state == "up", Level::Warning, text);
            facts.push((subject, is_own.then_some(state)));
        }
    }
    for work in &overview.work {
        let state = match work.state {
            State::Idle => "has finished",
            State::Running => "is running",
            State::Waiting => "is waiting",
            State::Paused => "is paused",
        };
        let text = format!("{} {state}.", work.title);
        facts.push((
            work.title.clone(),
            Some(fact(work.state == State::Idle, Level::Info, text)),
        ));
    }
    let status = &overview.status;
    let level = status["feature_level"].as_u64();
    let level = level.map(|level| format!("The feature level is {level}."));
    let checkpoint = status["checkpoints"]["newest"]["path"].as_str();
    let checkpoint =
        checkpoint.map(|path| format!("A checkpoint of the metadata was written to {path}."));
    for (subject, text) in [("Upgrade", level), ("Checkpoint", checkpoint)] {
        facts.push((
            subject.to_owned(),
            text.map(|text| fact(true, Level::Info, text)),
        ));
    }
    let sentence = overview.health.sentence.clone();
    let health = match overview.health.level {
        Severity::Ok | Severity::Notice => fact(true, Level::Info, sentence),
        Severity::Warning => fact(false, Level::Warning, sentence),
        Severity::Critical => fact(false, Level::Critical, sentence),
    };
    facts.push(("Health".to_owned(), Some(health)));
    facts
}
