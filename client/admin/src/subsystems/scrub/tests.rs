//! Tests of the summary and of waiting.

use super::summary::{line, problems};
use super::wait::{STALL_TIMEOUT, Waiter};
use quarry_common::ids::{DiskId, ServerId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::scrub::{
    DEFAULT_INTERVAL_SECONDS, DiskScrub, SLICES, ScrubReport, ScrubRun, ScrubStatus,
};
use std::time::{Duration, Instant};

/// A cluster whose disks have these many slices of a requested scrub left.
fn cluster(slices_left: &[u16]) -> ScrubStatus {
    let disk = |(id, slices_left): (u32, &u16)| DiskScrub {
        disk: DiskId(id),
        server: ServerId(id),
        serves: Liveness::Up,
        request: Some(Version(1)),
        report: Some(ScrubReport {
            disk: DiskId(id),
            verified_since: (*slices_left == 0).then_some(Nanos(0)),
            slices_verified: SLICES - slices_left,
            run: Some(ScrubRun {
                request: Version(1),
                started_at: Nanos(0),
                updated_at: Nanos(1),
                slices_left: *slices_left,
                chunks: 1,
                bytes: 1,
                found: 0,
            }),
            ..ScrubReport::default()
        }),
        is_reporting: true,
    };
    ScrubStatus {
        now: Nanos(2),
        is_enabled: true,
        interval_seconds: DEFAULT_INTERVAL_SECONDS,
        disks: (1..).zip(slices_left).map(disk).collect(),
    }
}

fn report(status: &mut ScrubStatus, at: usize) -> &mut ScrubReport {
    status.disks[at].report.as_mut().unwrap()
}

#[test]
fn everything_counts_as_verified_only_if_every_disk_says_so() {
    let mut status = cluster(&[0, 0]);
    assert!(line(&status).starts_with("everything verified since"));
    assert!(line(&cluster(&[0, 128])).contains("except for disk 2 (first pass 50% done)"));
    status.disks[1].report = None;
    assert!(line(&status).starts_with("no report from disk 2"));
    assert_eq!(status.verified_since(), None);
}

#[test]
fn a_scrub_is_stalled_once_no_disk_can_continue() {
    let mut status = cluster(&[0, 9, 9]);
    status.disks[1].serves = Liveness::Down;
    assert!(!line(&status).contains("stalled"));
    report(&mut status, 2).error = Some("shard 1 has no leader".into());
    assert!(line(&status).contains("stalled at 96% (disk 2: it is down)"));
}

#[test]
fn bad_replicas_and_overdue_disks_are_problems() {
    let mut status = cluster(&[0, 0, 0]);
    report(&mut status, 0).found = 5;
    assert!(problems(&status).is_empty(), "they were repaired");
    (report(&mut status, 0).bad, report(&mut status, 2).bad) = (1, 2);
    report(&mut status, 1).is_overdue = true;
    let problems = problems(&status);
    assert!(problems[0].starts_with("3 bad replicas on disks 1, 3"));
    assert!(problems[1].contains("disk 2 was not verified within 14d"));
}

#[test]
fn waiting_outlasts_a_slow_step_and_a_restart_but_not_a_dead_disk() {
    let (mut status, begun) = (cluster(&[0, 9]), Instant::now());
    let mut waiter = Waiter::new(&status, None, begun);
    let later = begun + 10 * STALL_TIMEOUT;
    assert!(!waiter.is_over(&status, begun) && !waiter.is_over(&status, later));
    (status.disks[1].serves, status.disks[1].is_reporting) = (Liveness::Down, false);
    assert!(!waiter.is_over(&status, later + STALL_TIMEOUT / 2));
    assert!(waiter.is_over(&status, later + STALL_TIMEOUT));
    assert!(Waiter::new(&status, None, later).is_over(&status, later));
    let problems = waiter.outcome(status, Duration::ZERO).problems();
    assert!(problems[0].starts_with("disk 2 not verified: down"));
}

#[test]
fn waiting_includes_the_repairs_and_fails_for_what_is_lost_or_cancelled() {
    let (mut status, now) = (cluster(&[0, 9]), Instant::now());
    let mut waiter = Waiter::new(&status, Some(DiskId(1)), now);
    let outcome = |waiter: &Waiter, status: &ScrubStatus| {
        waiter.outcome(status.clone(), Duration::ZERO).problems()
    };
    assert!(waiter.is_over(&status, now) && outcome(&waiter, &status).is_empty());
    report(&mut status, 0).bad = 2;
    assert!(!waiter.is_over(&status, now));
    report(&mut status, 0).lost = 2;
    assert!(waiter.is_over(&status, now));
    assert!(outcome(&waiter, &status)[0].contains("cannot be repaired"));
    status.disks[0].request = None;
    assert!(outcome(&waiter, &status)[0].contains("cancelled"));
}
