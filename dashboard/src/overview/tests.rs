//! Follows a small cluster through failures.

use super::work::State;
use super::*;
use quarry_admin::health::Severity;
use quarry_client::QuorumProbe;
use quarry_common::Code;
use quarry_common::ids::{ClusterId, DiskId, Epoch, OpenNumber, PoolId};
use quarry_common::map::{self, DiskState, FailureDomain, Pool, Redundancy};
use quarry_common::wire::meta::admin::PgCounts;
use quarry_common::wire::meta::{DiskReport, DiskStatus, Liveness, RaftProgress, ServerStatus};
use serde_json::json;

fn dataserver(id: u32) -> ServerStatus {
    let report = DiskReport {
        disk: Some(DiskId(id)),
        path: "/disk".into(),
        replaces_lost: false,
        previous_open: OpenNumber::default(),
        open_number: OpenNumber::default(),
        total: 1_000,
        free: 600,
        chunks: 5,
        failed: None,
        trash: 0,
        lost: 0,
        copied: 0,
    };
    ServerStatus {
        server: ServerId(id),
        address: format!("data-{id}:7420"),
        host: format!("data-{id}"),
        serves: Liveness::Up,
        heard_ms_ago: Some(0),
        disks: vec![DiskStatus {
            disk: DiskId(id),
            serves: Liveness::Up,
            groups: 8,
            report,
            state: DiskState::In,
            returns_in_ms: None,
            out_in_ms: None,
            copies_per_second: 0,
        }],
    }
}

/// One metaserver, and three dataservers in two racks.
fn healthy() -> Polled {
    let pool = Pool {
        name: "main".into(),
        redundancy: Redundancy::Replicated {
            replicas: 3,
            min_members: 2,
        },
        failure_domain: FailureDomain::Host,
        pg_count: 8,
        chunk_len_max: 1,
        in_use: true,
        exceptions: Default::default(),
    };
    let mut counts = PgCounts::default();
    counts.copies[3] = 8;
    let status = Status {
        cluster: ClusterId([1; 16]),
        epoch: Epoch::ZERO,
        leader: ServerId(1),
        leads_for_ms: 1,
        none_goes_out: false,
        metaservers: Vec::new(),
        servers: (1..=3).map(dataserver).collect(),
        pools: vec![(PoolId(1), pool, counts)],
        bytes: 0,
        files: 0,
        directories: 1,
        sessions: 0,
        orphans: 0,
        unreferenced_chunks: 0,
        doomed_chunks: 0,
    };
    let mut map = ClusterMap::default();
    for server in &status.servers {
        let known = map::Server {
            address: server.address.clone(),
            host: server.host.clone(),
            rack: format!("rack-{}", server.server.0 % 2),
            zone: String::new(),
        };
        map.topology.servers.insert(server.server, known);
    }
    let up = json!({"state": "up", "disks": [{"state": "up"}]});
    let summary = json!({
        "healthy": true, "problems": [], "notices": [], "workers": [], "feature_level": 2,
        "servers": [up, up, up], "balance": {"mode": "on", "pools": []},
    });
    let metaservers = vec![MetaserverStatus {
        id: ServerId(1),
        address: "meta-1:7410".into(),
        votes: true,
        leads: true,
        standing: Some(RaftProgress::default()),
    }];
    Polled {
        report: Report {
            summary,
            status,
            metaservers,
        },
        map: Arc::new(map),
        health: None,
        scrub: None,
    }
}

/// The cluster of [`healthy`] while the data of dataserver 2 is rebuilt.
fn rebuilding() -> Polled {
    let mut polled = healthy();
    let Report {
        summary, status, ..
    } = &mut polled.report;
    summary["servers"][1] = json!({"state": "out", "disks": [{"state": "out"}]});
    summary["rebuild"] = json!({"groups": 8, "bytes_per_second": 1024, "seconds_left": 90});
    status.servers[1].disks[0].state = DiskState::Out;
    let counts = &mut status.pools[0].2;
    (counts.copies[2], counts.copies[3], counts.rebuilding) = (8, 0, 8);
    polled
}

fn overview(polled: &Polled) -> Overview {
    Overview::of(polled, &mut Progress::default(), (Nanos(0), Instant::now()))
}

fn leaderless(last: Option<&Overview>) -> Overview {
    let probe = QuorumProbe(vec![ProbeResult {
        server: ServerId(1),
        address: "meta-1:7410".into(),
        says: Role::Nothing(Error::new(Code::Unreachable, "no response")),
        is_removed: false,
    }]);
    Overview::without_leader(last, &probe.into(), Nanos::from_parts(9, 0))
}

#[test]
fn the_most_serious_condition_decides_the_health() {
    let mut polled = rebuilding();
    let check = |polled: &Polled, level, part: &str| {
        let health = overview(polled).health;
        assert!(
            health.level == level && health.sentence.contains(part),
            "{health:?}"
        );
    };
    check(&healthy(), Severity::Ok, "healthy");
    check(&polled, Severity::Warning, "being rebuilt");
    polled.report.status.pools[0].2.unwritable = 1;
    check(&polled, Severity::Critical, "writes");
    polled.report.status.pools[0].2.copies[0] = 1;
    check(&polled, Severity::Critical, "cannot be read");
    polled.report.summary["scrub"] = json!({"lost": 1});
    check(&polled, Severity::Critical, "damaged");
    polled.report.status.servers.clear();
    check(&polled, Severity::Critical, "no dataservers");
    let mut polled = healthy();
    polled.report.summary["healthy"] = json!(false);
    check(&polled, Severity::Notice, "new leader");
    polled.report.summary["problems"] = json!(["a disk is full"]);
    check(&polled, Severity::Warning, "one problem");
}

#[test]
fn hosts_are_grouped_by_rack_and_a_disk_that_is_out_is_no_capacity() {
    let overview = overview(&rebuilding());
    let racks = overview
        .racks
        .iter()
        .map(|rack| (rack.rack.as_str(), rack.hosts.len(), rack.used));
    assert_eq!(
        Vec::from_iter(racks),
        [("rack-0", 1, 0), ("rack-1", 2, 800)]
    );
    let capacity = overview.capacity.unwrap();
    assert_eq!((capacity.total, capacity.used), (2_000, 800));
    let repair = &overview.work[0];
    assert_eq!(repair.state, State::Running);
    assert!(overview.status.get("workers").is_none() && overview.status["feature_level"] == 2);
}

#[test]
fn the_end_of_a_rebuild_is_predicted_once_it_has_made_progress() {
    let (mut polled, mut progress) = (rebuilding(), Progress::default());
    for (groups, expected) in [(8, (Some(0), None)), (6, (Some(25), Some(90)))] {
        polled.report.summary["rebuild"]["groups"] = json!(groups);
        let overview = Overview::of(&polled, &mut progress, (Nanos(0), Instant::now()));
        let repair = &overview.work[0];
        assert_eq!((repair.percent, repair.seconds_left), expected);
    }
}

#[test]
fn stalled_work_is_not_shown_as_running() {
    let mut polled = rebuilding();
    polled.report.summary["drains"] = json!([{"disk": 1, "groups_left": 2, "seconds_left": 9}]);
    let running = overview(&polled);
    polled.report.summary["rebuild"]["stalled"] = json!("disk 3 is full");
    for stalled in [overview(&polled), leaderless(Some(&running))] {
        for at in [0, 3] {
            let work = &stalled.work[at];
            assert_eq!(running.work[at].state, State::Running);
            assert_eq!((work.state, work.seconds_left), (State::Waiting, None));
        }
    }
}

#[test]
fn without_a_leader_the_last_known_state_stays_with_its_time() {
    let overview = leaderless(Some(&overview(&healthy())));
    assert_eq!(
        (overview.has_leader, overview.health.level),
        (false, Severity::Critical)
    );
    assert!(overview.health.problems[0].contains("start metaserver 1"));
    assert_eq!((overview.at, overview.status_at), (9_000, Some(0)));
    assert_eq!((overview.raft.leader, overview.racks.len()), (None, 2));
    assert!(leaderless(None).capacity.is_none());
}

#[test]
fn every_change_is_one_event_and_a_new_leader_causes_no_false_ones() {
    let (mut events, mut seen) = (Events::default(), 0);
    let mut news = |overview: &Overview| {
        events.observe(overview);
        let all = events.newest_first();
        let from = std::mem::replace(&mut seen, all.len());
        Vec::from_iter(all.into_iter().rev().skip(from).map(|event| event.text))
    };
    let first = overview(&healthy());
    assert_eq!(
        news(&first),
        [
            "This dashboard began to watch the cluster.",
            "Scrub is paused."
        ]
    );
    assert!(news(&first).is_empty());
    let lost = news(&leaderless(Some(&first)));
    assert!(
        lost.len() == 2 && lost[0] == "Metaserver 1 is not responding.",
        "{lost:?}"
    );

    let mut elected = healthy();
    elected.report.summary["servers"][0] = json!({"state": "unknown"});
    let expected = ["Metaserver 1 is up.", "The cluster is healthy."];
    assert_eq!(news(&overview(&elected)), expected);
    assert!(news(&first).is_empty());

    let failed = news(&overview(&rebuilding()));
    assert_eq!(
        failed[..2],
        ["Dataserver 2 on data-2 is out.", "Repair is running."]
    );
    let mut shrunk = healthy();
    shrunk.report.status.servers.pop();
    let removed = news(&overview(&shrunk));
    assert!(
        removed.contains(&"Dataserver 3 on data-3 was removed.".to_owned()),
        "{removed:?}"
    );
}
