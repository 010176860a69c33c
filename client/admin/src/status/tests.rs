//! Tests of the text and `--json` output of `quarry status` for healthy and degraded clusters.

use super::summary::Rebuild;
use super::*;
use crate::health::{Condition, Verdict};
use quarry_common::ids::{ClusterId, DiskId, Epoch, OpenNumber, PoolId, ServerId};
use quarry_common::map::{DiskState, Redundancy};
use quarry_common::map::{FailureDomain, Pool};
use quarry_common::time::Nanos;
use quarry_common::version::{Build, FeatureLevel};
use quarry_common::wire::meta::DiskReport;
use quarry_common::wire::meta::admin::PgCounts;
use quarry_common::wire::meta::retirement::Maintenance;
use quarry_common::wire::meta::servers::{Handshake, ServerInfo, ServerRole};
use quarry_common::wire::meta::{DiskStatus, Liveness, RaftProgress, ServerStatus};
use std::collections::BTreeMap;

/// A healthy cluster of one server with one disk.
pub fn healthy() -> ClusterReport {
    let report = DiskReport {
        disk: Some(DiskId(1)),
        path: "/d".into(),
        replaces_lost: false,
        previous_open: OpenNumber(0),
        open_number: OpenNumber(1),
        total: 1 << 40,
        free: 1 << 39,
        chunks: 12,
        failed: None,
        trash: 0,
        lost: 0,
        copied: 0,
    };
    let server = ServerStatus {
        server: ServerId(1),
        address: "127.0.0.1:1".into(),
        host: "dev-1".into(),
        serves: Liveness::Up,
        heard_ms_ago: Some(300),
        disks: vec![DiskStatus {
            disk: DiskId(1),
            serves: Liveness::Up,
            groups: 64,
            report,
            state: DiskState::In,
            returns_in_ms: None,
            out_in_ms: None,
            copies_per_second: 0,
        }],
    };
    let redundancy = Redundancy::Replicated {
        replicas: 1,
        min_members: 1,
    };
    let pool = Pool {
        name: "main".into(),
        redundancy,
        failure_domain: FailureDomain::Host,
        pg_count: 64,
        chunk_len_max: 64 << 20,
        in_use: true,
        exceptions: BTreeMap::new(),
    };
    let mut copies = [0; 9];
    copies[1] = 64;
    let counts = PgCounts {
        clean: 64,
        copies,
        ..PgCounts::default()
    };
    let report = Report {
        cluster: ClusterId([7; 16]),
        epoch: Epoch(5),
        leader: ServerId(1),
        leads_for_ms: 60_000,
        none_goes_out: false,
        metaservers: vec![(ServerId(1), "127.0.0.1:2".into())],
        servers: vec![server],
        pools: vec![(PoolId(1), pool, counts)],
        bytes: 1 << 30,
        files: 1,
        directories: 2,
        sessions: 1,
        orphans: 0,
        unreferenced_chunks: 3,
        doomed_chunks: 2,
    };
    ClusterReport {
        report,
        metaservers: vec![metaserver(1, true)],
        versions: versions(),
        warnings: Vec::new(),
        doom_grace: Duration::from_secs(300),
        sections: Vec::new(),
    }
}

/// Metaserver 1 and dataserver 1, both of this release.
fn versions() -> Servers {
    let server = |role| ServerInfo {
        role,
        id: ServerId(1),
        address: "127.0.0.1:1".into(),
        seen: Some(Handshake {
            build: Build::current(),
            expires_at: Nanos(i64::MAX),
            renews_at: Nanos(i64::MAX),
            clock_ahead_ms: Some(0),
        }),
        error: None,
    };
    Servers {
        level: FeatureLevel::LATEST,
        now: Nanos(0),
        servers: [ServerRole::Metaserver, ServerRole::Dataserver]
            .map(server)
            .into(),
    }
}

fn metaserver(id: u32, answers: bool) -> MetaserverStatus {
    MetaserverStatus {
        id: ServerId(id),
        address: format!("127.0.0.1:{}", id + 1),
        votes: true,
        leads: id == 1,
        standing: answers.then(RaftProgress::default),
    }
}

/// A healthy cluster of several servers with three replicas.
fn several(servers: u32) -> ClusterReport {
    let mut cluster = healthy();
    let report = &mut cluster.report;
    for id in 2..=servers {
        let mut server = report.servers[0].clone();
        server.server = ServerId(id);
        server.host = format!("dev-{id}");
        server.disks[0].disk = DiskId(id);
        report.servers.push(server);
    }
    let (_, pool, counts) = &mut report.pools[0];
    pool.redundancy = Redundancy::Replicated {
        replicas: 3,
        min_members: 2,
    };
    counts.copies = [0; 9];
    counts.copies[3] = 64;
    cluster
}

fn problems(cluster: &ClusterReport) -> Vec<String> {
    Summary::of(cluster).problems
}

fn json(cluster: &ClusterReport) -> Value {
    super::json(cluster).unwrap()
}

/// Marks a server as down, with its last heartbeat `heard_ms_ago`.
fn mark_down(server: &mut ServerStatus, heard_ms_ago: u64) {
    server.heard_ms_ago = Some(heard_ms_ago);
    server.serves = Liveness::Down;
    server.disks[0].serves = Liveness::Down;
}

#[test]
fn a_healthy_cluster_fits_one_screen_and_says_so() {
    let text = text(&healthy());
    assert!(
        text.contains("health: ok") && text.contains(", leader"),
        "{text}"
    );
    assert!(text.contains("1 file and 2 directories"), "{text}");
    assert!(
        text.lines().count() < 24 && text.lines().all(|line| line.len() <= 100),
        "{text}"
    );
}

#[test]
fn a_dataserver_in_maintenance_may_be_down() {
    let mut cluster = several(2);
    for server in &mut cluster.report.servers {
        mark_down(server, 9_000);
    }
    cluster.sections.push(super::Section {
        conditions: vec![Condition::Maintenance {
            window: Maintenance {
                server: ServerId(1),
                until: Nanos(0),
                left_ms: 0,
            },
        }],
        ..Default::default()
    });
    let found = problems(&cluster);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with("dataserver 2 "), "{found:?}");
}

#[test]
fn a_section_adds_lines_keys_and_problems() {
    let mut cluster = healthy();
    cluster.sections.push(super::Section {
        json: vec![("scrub", Value::from(7))],
        lines: vec![("scrub", "never".to_owned())],
        conditions: vec![Condition::BadReplicas {
            disks: vec![DiskId(1)],
            bad: 2,
        }],
    });
    let (text, json) = (text(&cluster), json(&cluster));
    assert!(text.contains("\nscrub: never\n"), "{text}");
    assert!(text.contains("  ! 2 bad replicas"), "{text}");
    assert_eq!(json["scrub"], 7);
    assert_eq!(json["healthy"], false);
}

#[test]
fn versions_and_the_feature_level_are_shown() {
    let mut cluster = several(2);
    cluster.versions.level = FeatureLevel::V2;
    let (shown, json, version) = (text(&cluster), json(&cluster), Build::current().version);
    assert!(shown.contains("feature level 2"), "{shown}");
    assert_eq!(shown.matches(&version).count(), 2, "{shown}");
    assert_eq!(json["feature_level"], 2);
    assert_eq!(json["metaservers"][0]["version"], version);
    assert_eq!(json["servers"][0]["version"], version);
    assert_eq!(json["servers"][1]["version"], Value::Null, "never reached");
}

#[test]
fn an_unfinished_upgrade_is_a_notice_and_not_a_problem() {
    let mut cluster = healthy();
    let expect = |cluster: &ClusterReport, part: &str| {
        let summary = Summary::of(cluster);
        assert!(summary.healthy, "{summary:?}");
        assert!(matches!(&summary.notices[..], [notice] if notice.contains(part)));
    };
    cluster.versions.level = FeatureLevel::V1;
    expect(&cluster, "is not finalized");
    cluster.versions.servers[1].seen.as_mut().unwrap().build = Build::first_release();
    expect(&cluster, "different versions (0.1.0, ");
}

#[test]
fn a_warning_of_the_leader_makes_the_cluster_unhealthy() {
    let mut cluster = healthy();
    cluster.warnings.push("a certificate expires soon".into());
    let shown = text(&cluster);
    let problem = "health: 1 problem\n  ! a certificate expires soon";
    assert!(shown.contains(problem), "{shown}");
    assert_eq!(json(&cluster)["healthy"], false);
}

#[test]
fn problems_include_remedies() {
    let mut cluster = healthy();
    let report = &mut cluster.report;
    mark_down(&mut report.servers[0], 60_000);
    report.servers[0].disks[0].report.failed = Some("an fsync failed".into());
    report.pools[0].2.unwritable = 64;
    report.pools[0].2.degraded = 64;
    cluster.metaservers.push(metaserver(2, false));
    let text = text(&cluster);
    for part in [
        "5 problems",
        "metaserver 2 (127.0.0.1:3) is not responding: start it",
        "metaserver 2 at 127.0.0.1:3, not responding",
        "60.0 s ago",
        "an fsync failed",
        "accept no writes",
        "start or add some",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert_eq!(json(&cluster)["healthy"], false);
    assert_eq!(json(&cluster)["metaservers"][1]["answers"], false);
    let full = |per_mille: u64, more: u64| {
        let mut full = healthy();
        let report = &mut full.report.servers[0].disks[0].report;
        report.free = report.total / 1000 * per_mille + more;
        problems(&full).remove(0)
    };
    assert!(full(60, 0).contains("94% full"));
    let words = full(50, 48 << 20);
    for part in [
        "disk 1 (/d on dev-1) is full",
        " 48M available for files",
        "64M",
        "add disks",
    ] {
        assert!(words.contains(part), "{part} in {words}");
    }
}

#[test]
fn unused_pool_has_no_chunks_at_risk() {
    let mut cluster = healthy();
    let (_, pool, counts) = &mut cluster.report.pools[0];
    pool.in_use = false;
    (counts.copies, counts.unwritable) = ([64, 0, 0, 0, 0, 0, 0, 0, 0], 64);
    let shown = text(&cluster);
    assert!(
        shown.contains("accept no writes")
            && !shown.contains("no replica")
            && !shown.contains("replicas up"),
        "{shown}"
    );
    cluster.report.servers.clear();
    assert_eq!(problems(&cluster).len(), 1, "{:?}", problems(&cluster));
    assert!(problems(&cluster)[0].contains("no dataserver has registered"));
}

#[test]
fn a_rebuild_without_sources_is_stalled() {
    let mut cluster = healthy();
    let counts = &mut cluster.report.pools[0].2;
    (counts.rebuilding, counts.copies[0]) = (4, 4);
    assert!(text(&cluster).contains("rebuild stalled: 4 PGs"));
    cluster.report.pools[0].2.rebuilding = 5;
    assert!(text(&cluster).contains("rebuilding: 5 PGs"));
}

#[test]
fn a_rebuild_shows_what_is_left() {
    let mut cluster = healthy();
    let words = |cluster: &ClusterReport| text(cluster);
    assert!(!words(&cluster).contains("rebuil") && !words(&cluster).contains("replicas up"));
    let counts = &mut cluster.report.pools[0].2;
    (counts.filling, counts.rebuilding, counts.clean) = (16, 16, 48);
    counts.copies = [0; 9];
    (counts.copies[0], counts.copies[1]) = (8, 56);
    let few = "pool 1: about 1 chunk with 0 of 1 replicas up, in 8 PGs";
    let shown = words(&cluster);
    assert!(shown.contains("have chunks with no replica up"), "{shown}");
    assert!(shown.contains(few), "{shown}");
    let begun = "rebuilding: 16 PGs, about 3 chunks to check or copy\n";
    assert!(shown.contains(begun), "nothing is copied yet: {shown}");
    assert!(!shown.contains("at most"), "{shown}");
    cluster.report.servers[0].disks[0].copies_per_second = 1 << 20;
    let copies = |cluster: &mut ClusterReport, none, one| {
        let counts = &mut cluster.report.pools[0].2;
        (counts.copies[0], counts.copies[1]) = (none, one);
    };
    copies(&mut cluster, 0, 64);
    // A quarter of a gibibyte.
    let shown = words(&cluster);
    assert!(
        shown.contains("at 1.0M/s, at most 4 minutes left"),
        "{shown}"
    );
    copies(&mut cluster, 8, 56);
    let counts = &mut cluster.report.pools[0].2;
    (counts.filling, counts.rebuilding) = (0, 0);
    let shown = words(&cluster);
    assert!(
        !shown.contains("rebuilding:") && shown.contains(few),
        "{shown}"
    );
}

#[test]
fn down_disk_is_rebuilt_only_once_out() {
    let mut cluster = several(5);
    let report = &mut cluster.report;
    mark_down(&mut report.servers[4], 6_000);
    report.servers[4].disks[0].out_in_ms = Some(13_400);
    let counts = &mut report.pools[0].2;
    (counts.clean, counts.filling) = (24, 40);
    let shown = text(&cluster);
    let later =
        "down disks will be rebuilt elsewhere in 14 s; 40 PGs write to substitute disks until then";
    assert!(
        shown.contains(later) && !shown.contains("rebuilding:"),
        "{shown}"
    );
    cluster.report.none_goes_out = true;
    let shown = text(&cluster);
    assert!(shown.contains("more than a fifth of the disks"), "{shown}");
    assert!(!shown.contains("elsewhere in"), "{shown}");
    assert_eq!(json(&cluster)["rebuild"]["held_back"], true);
}

#[test]
fn groups_are_clean_or_unclean_and_a_note_explains_the_other_columns() {
    let mut cluster = healthy();
    assert!(!text(&cluster).contains("may count it too"));
    let counts = &mut cluster.report.pools[0].2;
    (counts.clean, counts.filling, counts.crowded) = (40, 24, 24);
    assert!(text(&cluster).contains("may count it too"));
    let pool = &json(&cluster)["pools"][0];
    assert_eq!(
        pool["clean"].as_u64().unwrap() + pool["unclean"].as_u64().unwrap(),
        pool["pg_count"].as_u64().unwrap()
    );
}

#[test]
fn server_unknown_to_a_new_leader_is_not_a_problem() {
    let mut cluster = several(5);
    let report = &mut cluster.report;
    report.leads_for_ms = 400;
    report.pools[0].2.degraded = 30;
    for server in &mut report.servers[1..] {
        (server.heard_ms_ago, server.serves) = (None, Liveness::Unknown);
        server.disks[0].serves = Liveness::Unknown;
        let report = &mut server.disks[0].report;
        (report.total, report.free, report.chunks) = (0, 0, 0);
    }
    assert_eq!(problems(&cluster), Vec::<String>::new());
    let shown = text(&cluster);
    for part in [
        "metaserver 1 became leader 0.4 s ago: no heartbeat yet from 4 of 5 dataservers",
        "health: no problems, 1 notice",
        "unknown",
        "?/1",
        "in disk trash (reporting disks only)",
    ] {
        assert!(shown.contains(part), "{part} in {shown}");
    }
    assert!(
        !shown.contains("down") && !shown.contains("never"),
        "{shown}"
    );
    let json = json(&cluster);
    assert_eq!(json["healthy"], false, "that is not known yet");
    assert_eq!(json["servers"][4]["state"], "unknown");
    assert_eq!(json["servers"][4]["total"], Value::Null);
    assert_eq!(json["servers"][4]["disks"][0]["state"], "unknown");
}

#[test]
fn out_server_is_reported_safe_only_after_the_rebuild() {
    let mut cluster = several(5);
    let gone = &mut cluster.report.servers[3];
    mark_down(gone, 60_000);
    gone.disks[0].state = DiskState::Out;
    assert_eq!(problems(&cluster), Vec::<String>::new());
    let shown = text(&cluster);
    for part in [
        "health: no problems, 1 notice",
        "dataserver 4 (dev-4, 127.0.0.1:1) is out: its data is fully replicated elsewhere",
        "replace it",
    ] {
        assert!(shown.contains(part), "{part} in {shown}");
    }
    let server = &json(&cluster)["servers"][3];
    assert_eq!(
        (&server["state"], &server["disks"][0]["state"]),
        (&"out".into(), &"out".into())
    );
    assert!(
        json(&cluster)["notices"][0]
            .as_str()
            .unwrap()
            .contains("is out")
    );
    // A new leader knows that it is out, even without a heartbeat.
    let gone = &mut cluster.report.servers[3];
    (gone.heard_ms_ago, gone.serves) = (None, Liveness::Unknown);
    assert_eq!(json(&cluster)["servers"][3]["state"], "out");
    let copies = &mut cluster.report.pools[0].2.copies;
    (copies[2], copies[3]) = (30, 34);
    let shown = text(&cluster);
    assert!(
        shown.contains("is being rebuilt elsewhere") && !shown.contains("fully replicated"),
        "{shown}"
    );
    // One disk of a server that is up.
    let server = &mut cluster.report.servers[3];
    (server.heard_ms_ago, server.serves) = (Some(300), Liveness::Up);
    let disk: DiskStatus = DiskStatus {
        serves: Liveness::Up,
        state: DiskState::In,
        ..server.disks[0].clone()
    };
    server.disks.push(disk);
    server.disks[0].report.failed = Some("an fsync failed".into());
    let shown = text(&cluster);
    assert!(
        shown.contains("disk 4 (/d on dev-4) is out (an fsync failed)"),
        "{shown}"
    );
}

#[test]
fn a_cluster_that_lacks_copies_is_not_healthy() {
    let mut cluster = several(5);
    assert_eq!(json(&cluster)["healthy"], true);
    let copies = &mut cluster.report.pools[0].2.copies;
    (copies[2], copies[3]) = (30, 34);
    let found = problems(&cluster);
    assert_eq!(
        found,
        [
            "pool 1 'main': 30 of 64 PGs have chunks with fewer than 3 replicas up: restart the servers that are down, or wait for the rebuild"
        ]
    );
    assert_eq!(json(&cluster)["healthy"], false);
    cluster.report.pools[0].2.degraded = 30;
    let found = problems(&cluster);
    assert!(
        found.len() == 1 && found[0].contains("too few disks"),
        "{found:?}"
    );
}

#[test]
fn time_estimate_is_omitted_when_unknown() {
    let mut cluster = several(5);
    cluster.report.servers[0].disks[0].copies_per_second = 1 << 20;
    let counts = &mut cluster.report.pools[0].2;
    (counts.rebuilding, counts.filling) = (16, 16);
    assert!(text(&cluster).contains("at most"));
    cluster.report.none_goes_out = true;
    assert!(!text(&cluster).contains("at most"), "it is held back");
    cluster.report.none_goes_out = false;
    let copies = &mut cluster.report.pools[0].2.copies;
    (copies[0], copies[3]) = (1, 63);
    assert!(
        !text(&cluster).contains("at most"),
        "of one there is no copy up"
    );
}

#[test]
fn replaced_or_rejoining_disk_needs_no_repair() {
    let mut cluster = several(5);
    let server = &mut cluster.report.servers[3];
    let mut old = server.disks[0].clone();
    (old.state, old.serves) = (DiskState::Out, Liveness::Down);
    server.disks[0].disk = DiskId(9);
    server.disks[0].report.path = "/elsewhere".into();
    server.disks.push(old);
    let notices = |cluster: &ClusterReport| Summary::of(cluster).notices;
    let notices_found = notices(&cluster);
    assert!(
        notices_found.len() == 1 && notices_found[0].contains("repair or replace it"),
        "{notices_found:?}"
    );
    let returning = &mut cluster.report.servers[3].disks[1];
    returning.returns_in_ms = Some(9_000);
    assert_eq!(notices(&cluster), [""; 0]);
    let server = &mut cluster.report.servers[3];
    server.disks[1].returns_in_ms = None;
    server.disks[1].report.path = "/elsewhere".into();
    assert_eq!(notices(&cluster), [""; 0]);
    assert_eq!(
        json(&cluster)["servers"][3]["disks"][1]["state"],
        "replaced"
    );
    assert!(!text(&cluster).contains("1/2"), "it is not counted");
}

#[test]
fn the_disks_of_a_server_that_does_not_answer_are_not_blamed() {
    let mut cluster = several(5);
    // A client reported it, and it did not respond to the leader either.
    mark_down(&mut cluster.report.servers[1], 1_700);
    let found = problems(&cluster);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(
        found[0].contains("dataserver 2 (dev-2, 127.0.0.1:1) is down, last heartbeat 1.7 s ago")
    );
    assert_eq!(json(&cluster)["servers"][1]["state"], "down");
    cluster.report.servers[1].serves = Liveness::Up;
    let found = problems(&cluster);
    assert!(
        found[0].contains("is down although its server is up"),
        "{found:?}"
    );
    cluster.report.servers[1].disks[0].returns_in_ms = Some(9_500);
    assert!(problems(&cluster)[0].contains("in 10 s"));
}

#[test]
fn the_object_has_what_the_screen_has() {
    let mut cluster = several(5);
    let invited = MetaserverStatus {
        votes: false,
        ..metaserver(4, false)
    };
    cluster.metaservers.push(invited);
    let counts = &mut cluster.report.pools[0].2;
    (counts.rebuilding, counts.filling) = (16, 16);
    (counts.copies[2], counts.copies[3]) = (32, 32);
    cluster.report.servers[0].disks[0].copies_per_second = 1 << 20;
    let object = json(&cluster);
    assert_eq!(object["metaservers"][1]["role"], "invited, does not answer");
    assert!(text(&cluster).contains("metaserver 4 at 127.0.0.1:5, invited, not responding"));
    let pool = &object["pools"][0];
    assert_eq!(pool["groups_by_copies"], json!([0, 0, 32, 32]));
    assert_eq!(pool["chunks_by_copies"], json!([0, 0, 6, 6]));
    let rebuild = Summary::of(&cluster).rebuild;
    let expected = Rebuild {
        groups: 16,
        chunks: Some(3),
        bytes_per_second: 1 << 20,
        seconds_left: Some(153),
        waiting_groups: 0,
        begins_in_ms: None,
        held_back: false,
        stalled: None,
    };
    assert_eq!(rebuild, expected);
    assert_eq!(object["rebuild"]["seconds_left"], 153);
}

#[test]
fn pending_deletes_are_counted_once() {
    let shown = text(&healthy());
    assert!(
        shown.contains("3 unreferenced chunks to be deleted"),
        "{shown}"
    );
    assert!(
        shown.contains("pending delete: 2 chunks (grace period 5 minutes)"),
        "{shown}"
    );
}

#[test]
fn an_erasure_pool_is_described_in_fragments() {
    let with = |copies: usize| {
        let mut cluster = healthy();
        let (_, mut pool, mut counts) = cluster.report.pools[0].clone();
        pool.redundancy = Redundancy::Erasure("12+4".parse().unwrap());
        counts.copies = [0; 9];
        counts.copies[copies] = 64;
        cluster.report.pools.push((PoolId(2), pool, counts));
        cluster
    };
    let summary = Summary::of(&with(5));
    assert!(summary.healthy, "{:?}", summary.problems);
    assert_eq!(json(&with(5))["pools"][1]["erasure"], "12+4");
    for (copies, problem, line) in [
        (4, "fewer than 16 fragments", "with 15 of 16 fragments up"),
        (1, "stop no others", "with 12 of 16 fragments up"),
        (0, "cannot be read", "with fewer than 12 of 16 fragments up"),
    ] {
        let problems = Summary::of(&with(copies)).problems;
        assert!(
            problems.len() == 1 && problems[0].contains(problem),
            "{problems:?}"
        );
        assert!(text(&with(copies)).contains(line));
    }
}

#[test]
fn each_more_serious_condition_takes_over_the_verdict() {
    let mut cluster = several(3);
    let mut expect = |verdict, change: fn(&mut ClusterReport)| {
        change(&mut cluster);
        let health = cluster.health();
        assert_eq!(health.verdict, verdict, "{health:?}");
        assert_eq!(health.is_healthy(), verdict <= Verdict::Notice);
    };
    expect(Verdict::Healthy, |_| {});
    expect(Verdict::Notice, |c| c.versions.level = FeatureLevel::V1);
    expect(Verdict::NewLeader, |c| {
        c.report.servers[0].serves = Liveness::Unknown
    });
    expect(Verdict::Problem, |c| mark_down(&mut c.report.servers[1], 1));
    expect(Verdict::SeveralProblems, |c| c.warnings.push("x".into()));
    expect(Verdict::UnderReplicated, |c| {
        c.report.pools[0].2.copies[2] = 1
    });
    expect(Verdict::Rebuilding, |c| c.report.pools[0].2.rebuilding = 1);
    expect(Verdict::AtRisk, |c| c.report.none_goes_out = true);
    expect(Verdict::Full, |c| {
        c.report.servers[2].disks[0].report.free = 0
    });
    expect(Verdict::Unwritable, |c| c.report.pools[0].2.unwritable = 1);
    expect(Verdict::Unreadable, |c| c.report.pools[0].2.copies[0] = 1);
    expect(Verdict::DataLost, |c| {
        c.report.servers[2].disks[0].report.lost = 1
    });
    expect(Verdict::NoDataservers, |c| c.report.servers.clear());
}

#[test]
fn a_pool_should_have_a_replica_for_each_host_up_to_three() {
    for (hosts, replicas, severity, advised) in [
        (1, 1, "ok", None),
        (2, 1, "warning", Some(2)),
        (5, 1, "warning", Some(3)),
        (2, 2, "ok", None),
        (3, 2, "notice", Some(3)),
        (5, 3, "ok", None),
    ] {
        let mut cluster = several(hosts);
        cluster.report.pools[0].1.redundancy = Redundancy::Replicated {
            replicas,
            min_members: 1,
        };
        let shown = text(&cluster);
        assert_eq!(json(&cluster)["severity"], severity, "{shown}");
        let advises = |n: &u32| shown.contains(&format!("'quarry pool set main --replicas {n}'"));
        assert_eq!((1..=5).find(advises), advised, "{shown}");
    }
}

#[test]
fn replicas_may_share_a_host_only_if_hosts_are_too_few() {
    for (hosts, severity) in [(1, "ok"), (3, "warning")] {
        let mut cluster = several(hosts);
        cluster.report.pools[0].2.crowded = 5;
        assert_eq!(json(&cluster)["severity"], severity);
    }
}

#[test]
fn a_full_host_is_critical_if_every_group_needs_it() {
    for (hosts, severity) in [(3, "critical"), (4, "warning")] {
        let mut cluster = several(hosts);
        cluster.report.servers[0].disks[0].report.free = 0;
        assert_eq!(json(&cluster)["severity"], severity);
    }
}

#[test]
fn a_shard_without_a_leader_is_one_critical_problem() {
    let down = |cause: &str| Condition::ShardDown {
        shard: quarry_common::ids::ShardId(1),
        cause: cause.into(),
    };
    let mut cluster = healthy();
    cluster.warnings.push(down("late").message());
    cluster.sections.push(Section {
        conditions: vec![down("no leader")],
        ..Section::default()
    });
    let shown = text(&cluster);
    assert!(shown.contains("health: 1 problem, critical."), "{shown}");
}
