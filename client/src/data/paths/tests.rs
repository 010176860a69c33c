use super::read_queue::{ReadQueue, ReadUnit, Ticket};
use super::write_queue::WriteQueue;
use super::{IoKind, Paths};
use futures::FutureExt;
use futures::future::join_all;
use quarry_common::ids::{ChunkId, DiskId, ServerId};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

const DISK: DiskId = DiskId(1);
const SERVER: ServerId = ServerId(1);

#[test]
fn a_disk_that_fails_again_is_avoided_longer_and_one_success_clears_it() {
    let mut paths = Paths::default();
    let start = Instant::now();
    let later = start + Duration::from_millis(500);
    for kind in [IoKind::Read, IoKind::Write] {
        paths.handle_failure(DISK, kind, start);
        assert!(paths.cost(DISK, SERVER, start).is_failing);
        assert!(!paths.cost(DISK, SERVER, later).is_failing);
        paths.handle_failure(DISK, kind, start);
        assert!(paths.cost(DISK, SERVER, later).is_failing);
        paths.handle_success(DISK, kind);
        assert!(!paths.cost(DISK, SERVER, start).is_failing);
    }
}

#[test]
fn a_readable_disk_may_still_be_full_and_fail_writes() {
    let mut paths = Paths::default();
    let now = Instant::now();
    paths.handle_full(DISK, now);
    paths.handle_failure(DISK, IoKind::Write, now);
    for (kind, remains) in [(IoKind::Read, true), (IoKind::Write, false)] {
        paths.handle_success(DISK, kind);
        let cost = paths.cost(DISK, SERVER, now);
        assert_eq!([cost.is_full, cost.is_failing], [remains; 2]);
    }
}

fn unit(number: u32, disks: u32) -> ReadUnit {
    ReadUnit {
        chunk: ChunkId(1),
        offset: number << 20,
        len: 1 << 20,
        replicas: (0..disks).map(|id| (DiskId(id), false)).collect(),
    }
}

/// Reads 60 units from disks that take so many milliseconds for each, and returns the disk of each unit.
async fn read(millis: [u64; 3]) -> Vec<usize> {
    let (load, disks) = (&ReadQueue::default(), &millis.map(Mutex::new));
    join_all((0..60).map(|number| async move {
        let (disk, share) = load
            .wait_for_disk(Ticket::next(), unit(number, 3))
            .await
            .unwrap();
        let serving = async {
            let disk = disks[disk.0 as usize].lock().await;
            sleep(Duration::from_millis(*disk)).await;
        };
        tokio::select! {
            () = serving => share.finish(),
            faster = share.overtaken() => return faster.0 as usize,
        }
        disk.0 as usize
    }))
    .await
}

#[tokio::test(start_paused = true)]
async fn replicas_share_a_read_by_their_speed_and_a_very_slow_one_is_left_out() {
    for (millis, expected) in [
        ([100; 3], [20; 3]),
        ([100, 200, 200], [30, 15, 15]),
        ([1_000, 100, 100], [0, 30, 30]),
    ] {
        let disks = read(millis).await;
        for (disk, expected) in expected.into_iter().enumerate() {
            let count = disks.iter().filter(|used| **used == disk).count();
            assert!(
                count.abs_diff(expected) <= expected / 7,
                "{millis:?}: {disks:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_hard_disk_reads_whole_runs() {
    let disks = read([7; 3]).await;
    assert!(
        disks.chunks(4).skip(1).all(|run| run == [run[0]; 4]),
        "{disks:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn cancelled_and_stuck_units_block_no_others() {
    let load = ReadQueue::default();
    let share = || load.wait_for_disk(Ticket::next(), unit(0, 1));
    let stuck = share().await.unwrap();
    assert!(share().now_or_never().is_none());
    assert!(share().await.is_none());
    drop(stuck);
    assert!(share().now_or_never().flatten().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_spread_chunk_moves_only_if_later_ones_overtake_it_and_a_member_finishes_none() {
    for (others, moves) in [(None, false), (Some([1, 2]), false), (Some([2, 3]), true)] {
        let load = WriteQueue::default();
        let slow = load.begin(&[DiskId(1), DiskId(2)]);
        for members in others.iter().cycle().take(4) {
            let members = members.map(DiskId);
            let other = load.begin(&members);
            sleep(Duration::from_millis(500)).await;
            other.finish_spread_chunk(4 << 20);
        }
        assert_eq!(
            timeout(Duration::from_secs(60), slow.overtaken(|| Some(4 << 20)))
                .await
                .is_ok(),
            moves
        );
    }
}
