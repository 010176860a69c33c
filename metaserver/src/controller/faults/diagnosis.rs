//! Names the fewest parts that explain the results of simultaneous probes.
//!
//! Time counts against a part only if others were fast at the same moment, so load on the whole cluster blames nothing.

use crate::controller::SLOW_FACTOR;
use quarry_common::ids::ServerId;
use quarry_common::wire::data::probe::{
    DISK_WAIT, LINK_WAIT, PAYLOAD_LEN, ProbeOutcome, ServerProbe,
};
use quarry_common::wire::meta::faults::Component;
use std::collections::BTreeMap;
use std::time::Duration;

/// No link is slow below this time, which is a rate of about 130 Mbit/s.
const SLOW_MIN: Duration = Duration::from_millis(8);

/// A server's other traffic excuses at most this factor, so that a busy cluster still notices a very slow link.
const LOAD_FACTOR_MAX: f64 = 50.0;

/// Congestion explains packet loss if a server moves this many payloads while a probe moves one. That rate is a second
/// old, so it also does if most servers reply with such a delay.
const CONGESTING_LOAD: f64 = 8.0;
const QUEUED_AFTER: Duration = Duration::from_millis(20);

/// If most servers reply later than this, timeouts show a lack of CPU and not a fault.
const STRAINED_AFTER: Duration = Duration::from_millis(300);

/// The threshold that replaces [`STRAINED_AFTER`] once other signs show a lack of CPU.
const PROMPT_WITHIN: Duration = Duration::from_millis(5);

/// How badly a part works. One that fails also counts as slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Symptom {
    Slow,
    Fails,
}

/// The faulty parts, each with the evidence.
pub(super) type Diagnosis = BTreeMap<(Component, Symptom), String>;

type Links = BTreeMap<(ServerId, ServerId), ProbeOutcome>;

/// The simultaneous probes of a few dataservers that send heartbeats.
#[derive(Debug, Default)]
pub(crate) struct ProbeRound {
    /// Each server's reply with its delay beyond the wait for the disks, or the reason why the leader got none.
    pub servers: BTreeMap<ServerId, Result<(ServerProbe, Duration), String>>,
    pub links: Links,
    /// Whether these are all dataservers that are up.
    pub is_whole_cluster: bool,
    /// Whether heartbeats or pings show that the computers are short of CPU.
    pub is_strained: bool,
}

/// The symptom that a single link probe suggests.
pub(crate) fn symptom_of_link(outcome: &ProbeOutcome) -> Option<Symptom> {
    match outcome {
        ProbeOutcome::Took(time) if *time < LINK_WAIT / 4 => {
            (*time >= SLOW_MIN).then_some(Symptom::Slow)
        }
        ProbeOutcome::Lossy { .. } => Some(Symptom::Slow),
        ProbeOutcome::Unknown => None,
        _ => Some(Symptom::Fails),
    }
}

/// The symptom that a single server probe suggests.
pub(crate) fn symptom_of_server(probe: &ServerProbe) -> Option<Symptom> {
    let fails = |(_, outcome): &(_, ProbeOutcome)| {
        matches!(outcome, ProbeOutcome::Stalled | ProbeOutcome::Failed(_))
    };
    (probe.refusal.is_some() || probe.disks.iter().any(fails)).then_some(Symptom::Fails)
}

/// The value below which one in `parts` of them lie.
fn quantile(times: impl Iterator<Item = Duration>, parts: usize) -> Option<Duration> {
    let mut times: Vec<Duration> = times.collect();
    times.sort_unstable();
    times.get(times.len().saturating_sub(1) / parts).copied()
}

fn time_of(outcome: &ProbeOutcome) -> Option<Duration> {
    match outcome {
        ProbeOutcome::Took(time) => Some(*time),
        ProbeOutcome::Stalled => Some(DISK_WAIT),
        ProbeOutcome::Failed(_)
        | ProbeOutcome::Unknown
        | ProbeOutcome::Lossy { .. }
        | ProbeOutcome::Relayed => None,
    }
}

impl ProbeRound {
    fn replies(&self) -> impl Iterator<Item = (ServerId, &ServerProbe)> {
        self.servers
            .iter()
            .filter_map(|(id, reply)| Some((*id, &reply.as_ref().ok()?.0)))
    }

    /// The median delay of the servers' replies.
    fn delay(&self) -> Option<Duration> {
        quantile(self.servers.values().flatten().map(|(_, delay)| *delay), 2)
    }

    /// The traffic of the busiest of these servers during a probe that `took` so long, in payloads.
    fn load(&self, servers: &[ServerId], took: Duration) -> f64 {
        let rates = self
            .replies()
            .filter(|(id, _)| servers.contains(id))
            .map(|(_, probe)| probe.bytes_per_second);
        rates.max().unwrap_or(0) as f64 * took.as_secs_f64() / PAYLOAD_LEN as f64
    }

    /// Whether a link works that does not lead to or from a part.
    pub(super) fn has_working_link_beside(&self, part: Component) -> bool {
        let servers = part.servers();
        self.links.iter().any(|((from, to), outcome)| {
            matches!(outcome, ProbeOutcome::Took(_) | ProbeOutcome::Lossy { .. })
                && !servers.contains(from)
                && !servers.contains(to)
        })
    }

    /// Whether relays carry all the traffic of a dataserver that its own links do not.
    pub(super) fn is_relayed(&self, server: ServerId) -> bool {
        let own = (self.links.iter()).filter(|((from, to), _)| [*from, *to].contains(&server));
        let mut faulty = own
            .map(|(_, outcome)| outcome)
            .filter(|outcome| symptom_of_link(outcome) == Some(Symptom::Fails))
            .peekable();
        let accepts_writes =
            |(id, probe): (ServerId, &ServerProbe)| id == server && probe.refusal.is_none();
        faulty.peek().is_some()
            && faulty.all(|outcome| *outcome == ProbeOutcome::Relayed)
            && self.replies().any(accepts_writes)
    }

    /// `None` if the results prove nothing.
    pub(super) fn diagnose(&self) -> Option<Diagnosis> {
        let delay = self.delay();
        if delay > Some(STRAINED_AFTER)
            || (self.is_strained && delay.is_none_or(|delay| delay > PROMPT_WITHIN))
        {
            return None;
        }
        let mut found = Diagnosis::new();
        self.diagnose_servers(&mut found);
        for symptom in [Symptom::Slow, Symptom::Fails] {
            self.diagnose_links(symptom, &mut found);
        }
        for (id, reply) in &self.servers {
            if let Err(cause) = reply
                && !found.contains_key(&(Component::Dataserver(*id), Symptom::Fails))
            {
                found.insert((Component::LeaderLink(*id), Symptom::Fails), cause.clone());
            }
        }
        Some(found)
    }

    fn diagnose_servers(&self, found: &mut Diagnosis) {
        let disks = || {
            self.replies().flat_map(|(id, probe)| {
                probe
                    .disks
                    .iter()
                    .map(move |(disk, outcome)| (Component::Disk(id, *disk), outcome))
            })
        };
        let usual =
            quantile(disks().filter_map(|(_, outcome)| time_of(outcome)), 2).unwrap_or(DISK_WAIT);
        for (disk, outcome) in disks() {
            let cause = match outcome {
                ProbeOutcome::Failed(cause) => cause.clone(),
                ProbeOutcome::Stalled if usual * SLOW_FACTOR <= DISK_WAIT => {
                    format!("not responding for {} s or more", DISK_WAIT.as_secs())
                }
                _ => continue,
            };
            found.insert((disk, Symptom::Fails), cause);
        }
        for (id, probe) in self.replies() {
            found.extend(
                probe
                    .refusal
                    .clone()
                    .map(|cause| ((Component::Dataserver(id), Symptom::Fails), cause)),
            );
        }
    }

    fn diagnose_links(&self, symptom: Symptom, found: &mut Diagnosis) {
        let mut links = self.links.clone();
        links.retain(|(from, to), outcome| {
            *outcome != ProbeOutcome::Unknown
                && [from, to].iter().all(|id| self.servers.contains_key(id))
        });
        // One of three hosts has two thirds of the links.
        let usual = quantile(links.values().filter_map(time_of), 4).unwrap_or_default();
        let evidence = |outcome: &ProbeOutcome, ends: &[ServerId]| {
            self.evidence(symptom, outcome, usual, ends)
        };
        let mut left = self.servers.len();
        loop {
            let has_relay = links.values().any(|link| *link == ProbeOutcome::Relayed);
            let is_last_pair = self.is_whole_cluster && left == 2 && !has_relay;
            let case_against = |id: &ServerId| {
                // The evidence, if all links in one direction have some.
                let all = |is_outbound: bool| {
                    let own = links
                        .iter()
                        .filter(|((from, to), _)| id == if is_outbound { from } else { to });
                    own.map(|(_, outcome)| evidence(outcome, &[*id]))
                        .collect::<Option<Vec<_>>>()
                        .unwrap_or_default()
                };
                let (mut inbound, outbound) = (all(false), all(true));
                inbound.extend(self.servers[id].as_ref().err().cloned());
                let report_count = inbound.len() + outbound.len();
                // Without a relay, no pipeline can go around the link between the only two hosts.
                let is_proven =
                    inbound.len().max(outbound.len()) >= 2 || (is_last_pair && report_count >= 2);
                let peer = inbound.into_iter().chain(outbound).next()?;
                is_proven.then_some((report_count, *id, peer))
            };
            let Some((_, id, cause)) = self.servers.keys().filter_map(case_against).max() else {
                break;
            };
            found
                .entry((Component::Dataserver(id), symptom))
                .or_insert(cause);
            links.retain(|(from, to), _| ![*from, *to].contains(&id));
            left -= 1;
        }
        for ((from, to), outcome) in links {
            found.extend(
                evidence(&outcome, &[from, to])
                    .map(|cause| ((Component::Link(from, to), symptom), cause)),
            );
        }
    }

    /// Why a link probe shows `symptom`, unless the traffic of the servers `ends` explains its time.
    fn evidence(
        &self,
        symptom: Symptom,
        outcome: &ProbeOutcome,
        usual: Duration,
        ends: &[ServerId],
    ) -> Option<String> {
        if let ProbeOutcome::Failed(cause) = outcome {
            return Some(cause.clone());
        }
        if *outcome == ProbeOutcome::Relayed {
            return Some("no direct answer, so another server relays the traffic".to_owned());
        }
        if let ProbeOutcome::Lossy { percentage, took } = outcome {
            let is_singled_out = self.links.values().any(|other| time_of(other).is_some());
            let is_congested =
                self.load(ends, *took) >= CONGESTING_LOAD || self.delay() > Some(QUEUED_AFTER);
            return (symptom == Symptom::Slow && is_singled_out && !is_congested)
                .then(|| format!("{percentage} % of the packets are lost"));
        }
        let took = time_of(outcome)?;
        let own = took.div_f64(self.load(ends, took).clamp(1.0, LOAD_FACTOR_MAX));
        let shows = own >= usual * SLOW_FACTOR
            && symptom_of_link(&ProbeOutcome::Took(own)) >= Some(symptom);
        shows.then(|| {
            format!(
                "{} KiB take {} ms, and {} ms on other links",
                PAYLOAD_LEN >> 10,
                took.as_millis(),
                usual.as_millis().max(1)
            )
        })
    }
}
