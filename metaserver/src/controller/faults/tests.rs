//! Runs the schedule and the findings against a model of the probes' results.

use super::*;
use crate::controller::counts::tests::cluster;
use quarry_common::computer::ComputerId;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::map::ClusterMap;
use quarry_common::wire::data::probe::{ProbeOutcome, ServerProbe};
use quarry_common::wire::meta::faults::{Component, FaultKind};
use std::time::{Duration, Instant};

fn took(millis: u64) -> ProbeOutcome {
    ProbeOutcome::Took(Duration::from_millis(millis))
}

fn fails_if(is_faulty: bool) -> ProbeOutcome {
    if is_faulty { ProbeOutcome::Failed("no answer".into()) } else { took(1) }
}

struct Model {
    map: ClusterMap,
    link: fn(u32, u32) -> ProbeOutcome,
    disk: fn(u32) -> ProbeOutcome,
    traffic: fn(u32) -> u64,
    delay: Duration,
    /// A pipeline that a client reports all the time.
    reported: Vec<ServerId>,
    schedule: Schedule,
    findings: Findings,
    now: Instant,
    jobs: Vec<Job>,
}

impl Model {
    fn new(servers: u32) -> Model {
        Model {
            map: cluster(servers),
            link: |_, _| took(1),
            disk: |_| took(1),
            traffic: |_| 0,
            delay: Duration::ZERO,
            reported: Vec::new(),
            schedule: Schedule::default(),
            findings: Findings::default(),
            now: Instant::now(),
            jobs: Vec::new(),
        }
    }

    fn probe(&self, ServerId(id): ServerId) -> ServerProbe {
        ServerProbe {
            machine: ComputerId {
                kernel: 0,
                network: 0,
            },
            host_name: None,
            refusal: None,
            bytes_per_second: (self.traffic)(id),
            disks: vec![(DiskId(id), (self.disk)(id))],
            waited: Duration::ZERO,
        }
    }

    fn round(&self, targets: &[ServerId]) -> ProbeRound {
        let mut results = ProbeRound {
            is_whole_cluster: targets.len() == self.map.topology.servers.len(),
            ..ProbeRound::default()
        };
        for &from in targets {
            results
                .servers
                .insert(from, Ok((self.probe(from), self.delay)));
            results.links.extend(
                targets
                    .iter()
                    .filter(|to| **to != from)
                    .map(|to| ((from, *to), (self.link)(from.0, to.0))),
            );
        }
        results
    }

    fn carry_out(&mut self, job: &Job) {
        let (part, symptom) = match *job {
            Job::Server(id) => (
                Component::Dataserver(id),
                symptom_of_server(&self.probe(id)),
            ),
            Job::Link(from, to) => (
                Component::Link(from, to),
                symptom_of_link(&(self.link)(from.0, to.0)),
            ),
            Job::Round(ref targets) => {
                let results = self.round(targets);
                self.findings.handle(&results, self.now, self.now);
                return self.schedule.handle_round_end(targets, self.now);
            }
        };
        if let Some(symptom) = symptom {
            self.schedule.handle_doubt(part, symptom);
        }
    }

    /// Returns the evicted disks and the kinds of the faults after that time.
    fn run(&mut self, seconds: u32) -> (Vec<u32>, Vec<FaultKind>) {
        self.schedule.set_servers(
            &self.map.topology.servers.keys().copied().collect(),
            self.now,
        );
        for _ in 0..5 * seconds {
            self.now += Duration::from_millis(200);
            self.schedule.handle_hint(&self.reported, self.now);
            for job in self
                .schedule
                .due(&self.map.topology, &self.findings, self.now)
            {
                self.carry_out(&job);
                self.jobs.push(job);
            }
        }
        let evicted = self.findings.evictions(&self.map, |_| true);
        (
            evicted.keys().map(|disk| disk.0).collect(),
            self.findings
                .faults(&self.map.topology)
                .iter()
                .map(|fault| fault.kind)
                .collect(),
        )
    }
}

#[test]
fn a_confused_client_evicts_nothing_and_causes_few_probes() {
    let mut model = Model::new(3);
    model.reported = [1, 2, 3].map(ServerId).into();
    assert_eq!(model.run(60), (vec![], vec![]));
    assert!(model.jobs.len() <= 3 * 60);
}

#[test]
fn load_on_all_servers_or_on_one_blames_nothing() {
    let loads: [fn(&mut Model); 3] = [
        |model| {
            (model.link, model.disk) = (
                |from, _| took(400 * u64::from(from)),
                |_| ProbeOutcome::Stalled,
            )
        },
        |model| (model.link, model.delay) = (|_, to| fails_if(to == 2), Duration::from_secs(1)),
        |model| {
            model.link = |from, _| took(if from == 2 { 200 } else { 1 });
            model.traffic = |id| if id == 2 { 100 << 20 } else { 0 };
        },
    ];
    for load in loads {
        let mut model = Model::new(5);
        load(&mut model);
        assert_eq!(model.run(120), (vec![], vec![]));
    }
}

#[test]
fn evictions_leave_min_members_and_the_rest_is_critical() {
    let mut model = Model::new(3);
    model.disk = |id| fails_if(id == 2);
    assert_eq!(model.run(20), (vec![2], vec![]));
    // Another disk goes down.
    assert!(
        model
            .findings
            .evictions(&model.map, |disk| disk.0 != 3)
            .is_empty()
    );
    model.disk = |_| fails_if(true);
    assert_eq!(model.run(20), (vec![2], vec![FaultKind::WritesFail; 2]));
    model.disk = |_| took(1);
    assert_eq!(model.run(10), (vec![], vec![]));
}

#[test]
fn faulty_servers_are_evicted_while_min_members_are_left() {
    for (servers, faulty) in [(4, vec![3, 4]), (5, vec![3, 4, 5])] {
        let mut model = Model::new(servers);
        model.link = |from, to| fails_if(from.max(to) > 2);
        assert_eq!(model.run(60).0, faulty);
    }
}

#[test]
fn a_failure_is_confirmed_by_an_earlier_round_that_showed_most_of_it() {
    let evicted_after = |first: fn(u32, u32) -> ProbeOutcome| {
        let mut model = Model::new(3);
        let failing: fn(u32, u32) -> ProbeOutcome = |from, to| fails_if(from == 3 || to == 3);
        for link in [first, failing] {
            model.link = link;
            model.now += Duration::from_secs(1);
            let results = model.round(&[1, 2, 3].map(ServerId));
            model.findings.handle(&results, model.now, model.now);
        }
        model.findings.evictions(&model.map, |_| true).len()
    };
    let slow_with_a_broken_link = |from, to| match (from, to) {
        (2, 3) => fails_if(true),
        (3, _) | (_, 3) => took(300),
        _ => took(1),
    };
    let slow = |from, to| took(if from == 3 || to == 3 { 300 } else { 1 });
    let broken_link = |from, to| fails_if((from, to) == (2, 3));
    assert_eq!(evicted_after(slow_with_a_broken_link), 1);
    assert_eq!(evicted_after(slow), 0);
    assert_eq!(evicted_after(broken_link), 0);
}

#[test]
fn a_relayed_link_between_the_last_two_dataservers_is_not_blamed_on_either() {
    let mut model = Model::new(2);
    model.link = |_, _| ProbeOutcome::Relayed;
    assert_eq!(model.run(60), (vec![], vec![FaultKind::BrokenLink; 2]));
    assert!(!(1..=2).any(|id| model.findings.suspects(ServerId(id))));
}

#[test]
fn loss_is_blamed_unless_congestion_explains_it() {
    const LOSSY: ProbeOutcome = ProbeOutcome::Lossy {
        percentage: 20,
        took: Duration::from_millis(300),
    };
    let congestions: [fn(&mut Model); 3] = [
        |model| model.link = |_, _| LOSSY,
        |model| model.traffic = |id| if id == 3 { 8_000_000 } else { 0 },
        |model| model.delay = Duration::from_millis(100),
    ];
    for congest in congestions {
        let mut model = Model::new(3);
        model.link = |_, to| if to == 3 { LOSSY } else { took(1) };
        assert_eq!(model.run(60), (vec![], vec![FaultKind::SlowLink]));
        congest(&mut model);
        assert_eq!(model.run(60), (vec![], vec![]));
    }
}

#[test]
fn a_firewall_between_all_dataservers_is_critical() {
    for servers in [2, 3, 9] {
        let mut model = Model::new(servers);
        model.link = |_, _| fails_if(true);
        let (evicted, faults) = model.run(60);
        assert!(
            evicted.len() <= 1 && faults.contains(&FaultKind::WritesFail),
            "{servers}: {faults:?}"
        );
    }
}

#[test]
fn among_500_hosts_the_cost_is_flat_and_a_fault_is_named_within_a_minute() {
    let mut model = Model::new(500);
    model.run(60);
    assert!(model.jobs.len() <= 500 * 65);
    model.link = |from, to| fails_if(to == 321 || (from, to) == (7, 400));
    assert_eq!(model.run(10), (vec![321], vec![FaultKind::Evicted]));
    // Its turn would come only after minutes.
    model.reported = [7, 400].map(ServerId).into();
    assert_eq!(
        model.run(5),
        (vec![321], vec![FaultKind::Evicted, FaultKind::BrokenLink])
    );
}

#[test]
fn failure_reports_count_while_they_are_repeated_and_only_admins_see_the_addresses() {
    let (mut failure_reports, start) = (FailureReports::default(), Instant::now());
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut kinds_after = |reporter: &str, seconds| {
        failure_reports.retain(|_| true, at(seconds));
        failure_reports.add(
            FailureReport::Dataserver(ServerId(1)),
            reporter.to_owned(),
            at(seconds),
        );
        assert!(
            failure_reports
                .faults(false)
                .iter()
                .all(|fault| !fault.text.contains("web-"))
        );
        Vec::from_iter(failure_reports.faults(true).iter().map(|fault| fault.kind))
    };
    assert_eq!(kinds_after("web-1", 0), []);
    assert_eq!(kinds_after("web-1", 5), [FaultKind::ClientLink]);
    assert_eq!(kinds_after("web-2", 5), [FaultKind::ClientLink]);
    assert_eq!(kinds_after("web-2", 10), [FaultKind::BrokenLink]);
    assert_eq!(kinds_after("web-1", 200), []);
}
