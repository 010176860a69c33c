//! Small chunks that fan out to all members, and batches of writes and reads.

use super::*;
use std::collections::BTreeSet;
use tokio::task::JoinSet;

const FILES: usize = 100;

/// The time that a disk takes for a batch.
const BATCH_TIME: Duration = Duration::from_millis(20);

fn path(number: usize) -> Vec<u8> {
    format!("/file-{number}").into_bytes()
}

/// Contents that differ from file to file.
fn contents(number: usize, len: usize) -> Vec<u8> {
    let mut bytes = content(len);
    bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
    bytes
}

/// A client that has written enough to have pinged every disk.
async fn warm_client(fake: &Fake) -> Client {
    let client = fake.client().await;
    for _ in 0..40 {
        publish(&client, b"/warm", &content(1_000)).await.unwrap();
    }
    let mut state = fake.state();
    state.write_batches.clear();
    state.pipeline_writes = 0;
    state.faults.batches_late = BATCH_TIME;
    client
}

async fn publish_all(client: &Client, len: usize) {
    let mut tasks = JoinSet::new();
    for number in 0..FILES {
        let client = client.clone();
        tasks.spawn(async move {
            publish(&client, &path(number), &contents(number, len))
                .await
                .unwrap()
        });
    }
    tasks.join_all().await;
}

async fn read_all(client: &Client, len: usize) {
    let mut tasks = JoinSet::new();
    for number in 0..FILES {
        let client = client.clone();
        tasks.spawn(async move {
            assert!(read(&client, &path(number)).await.unwrap() == contents(number, len))
        });
    }
    tasks.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_small_files_share_their_messages() {
    let fake = Fake::new(3);
    let client = warm_client(&fake).await;
    publish_all(&client, 1_000).await;
    read_all(&client, 1_000).await;
    let state = fake.state();
    assert_eq!(state.pipeline_writes, 0);
    assert_eq!(state.write_batches.iter().sum::<usize>(), 3 * FILES);
    assert!(
        state.write_batches.len() <= 3 * 3,
        "{:?}",
        state.write_batches
    );
    assert_eq!(state.read_batches.iter().sum::<usize>(), FILES);
    assert!(
        state.read_batches.len() <= 3 * 3,
        "{:?}",
        state.read_batches
    );
}

#[tokio::test(start_paused = true)]
async fn a_lone_write_or_read_takes_the_time_of_one_batch() {
    let fake = Fake::new(3);
    let client = warm_client(&fake).await;
    let begun = tokio::time::Instant::now();
    publish(&client, b"/file", &content(1_000)).await.unwrap();
    assert_eq!(begun.elapsed(), BATCH_TIME);
    assert!(read(&client, b"/file").await.unwrap() == content(1_000));
    assert_eq!(begun.elapsed(), 2 * BATCH_TIME);
    assert_eq!(fake.state().write_batches, [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_the_client_cannot_reach_is_written_through_the_pipeline() {
    let fake = Fake::new(3);
    let client = warm_client(&fake).await;
    fake.state().faults.cut_off = [ServerId(2)].into();
    publish_all(&client, 1_000).await;
    assert_eq!(fake.state().pipeline_writes, FILES);
    assert!(
        !fake.state().write_batches.is_empty(),
        "fan-out was tried first"
    );
    read_all(&client, 1_000).await;
}

#[tokio::test(start_paused = true)]
async fn a_chunk_that_one_member_refuses_is_written_again_under_a_new_id() {
    let fake = Fake::new(6);
    let client = warm_client(&fake).await;
    let before: BTreeSet<_> = fake
        .state()
        .chunks
        .keys()
        .map(|(_, chunk)| *chunk)
        .collect();
    fake.state().faults.full = [DiskId(4)].into();
    // The fake cluster asserts that no disk gets an id twice.
    publish_all(&client, 1_000).await;
    read_all(&client, 1_000).await;
    let state = fake.state();
    let ids: BTreeSet<_> = state.chunks.keys().map(|(_, chunk)| *chunk).collect();
    let replicas = |id| {
        state
            .chunks
            .keys()
            .filter(|(_, chunk)| *chunk == id)
            .count()
    };
    let complete = ids.difference(&before).filter(|id| replicas(**id) == 3);
    assert_eq!(complete.count(), FILES);
    assert!(
        ids.len() > before.len() + FILES,
        "no write hit the full disk"
    );
    assert!(state.meta.suspects.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_rolled_back_gets_the_old_requests_and_is_not_blamed() {
    for writes_first in [true, false] {
        let fake = Fake::new(3);
        let client = warm_client(&fake).await;
        publish_all(&client, 1_000).await;
        fake.state().faults.first_release = [ServerId(3)].into();
        if !writes_first {
            read_all(&client, 1_000).await;
        }
        publish_all(&client, 2_000).await;
        read_all(&client, 2_000).await;
        assert_eq!(fake.state().pipeline_writes, FILES);
        assert!(fake.state().meta.suspects.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn old_or_distant_servers_get_no_batches() {
    let (old, distant) = (Fake::new(3), Fake::new(3));
    old.state().faults.first_release = (1..=3).map(ServerId).collect();
    distant.state().faults.round_trip = Duration::from_millis(80);
    for fake in [old, distant] {
        let client = warm_client(&fake).await;
        publish_all(&client, 1_000).await;
        read_all(&client, 1_000).await;
        let state = fake.state();
        assert!(state.write_batches.is_empty() && state.read_batches.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_long_chunks_crosses_the_link_once() {
    let fake = Fake::new(3);
    let client = warm_client(&fake).await;
    publish_all(&client, 64 << 10).await;
    assert_eq!(fake.state().pipeline_writes, FILES - 8);
    read_all(&client, 64 << 10).await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_and_missing_replicas_in_a_batch_are_passed_over_and_reported() {
    let fake = Fake::new(3);
    let client = warm_client(&fake).await;
    publish_all(&client, 1_000).await;
    fake.state().faults.corrupt = [DiskId(1)].into();
    fake.state()
        .chunks
        .retain(|(disk, _), _| *disk != DiskId(2));
    read_all(&client, 1_000).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let state = fake.state();
    let reported: BTreeSet<DiskId> = state.reported.iter().map(|(disk, _)| *disk).collect();
    assert_eq!(reported, [DiskId(1), DiskId(2)].into());
    assert!(!state.read_batches.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_does_not_stop_the_requests_behind_it() {
    let fake = Fake::new(3);
    let client = warm_client(&fake).await;
    let bytes = content(1_000);
    let cancelled = tokio::time::timeout(BATCH_TIME / 2, publish(&client, b"/cancelled", &bytes));
    assert!(cancelled.await.is_err());
    assert_eq!(fake.state().write_batches, [1, 1, 1], "it is in flight");
    publish_all(&client, 1_000).await;
    read_all(&client, 1_000).await;
}
