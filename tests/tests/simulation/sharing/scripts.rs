//! Faults whose timing the seeds rarely hit, under the workload's oracles.

use super::Workload;
use super::coherence::Item;
use super::member::Member;
use crate::cluster::Shape;
use crate::world::scripted;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::RenameMode;
use quarry_simulator::Crash;
use std::time::{Duration, Instant};
use tokio::time::sleep;

fn shape(metaservers: u32) -> Shape {
    Shape {
        metaservers,
        dataservers: 1,
        ..Shape::default()
    }
}

#[test]
fn a_new_leader_waits_for_the_cache_leases_of_the_last() {
    scripted(shape(3), async |world| {
        let Workload(shared) = Box::pin(Workload::prepare(&world)).await;
        let (members, item) = (shared.members(), Item::Owner(0));
        for server in world.cluster.metaservers().repeat(2) {
            world.pause(4_000..5_000).await;
            members[0].start(|member| member.read(item));
            shared.join().await;
            members[0].cut_off(Duration::from_secs(1), true);
            server.host.crash(Crash::Kill);
            world.cluster.boot(server);
            members[1].start(|member| member.change(item));
            shared.join().await;
        }
    });
}

#[test]
fn a_paused_leader_keeps_an_open_file_that_was_not_reported_yet() {
    scripted(shape(1), async |world| {
        let Workload(shared) = Box::pin(Workload::prepare(&world)).await;
        let (lease, leader) = (shared.lease(), world.cluster.metaservers()[0]);
        sleep(2 * lease).await;
        shared.any_member().start(|member| async move {
            let unlinked = member.open_and_unlink(0).await?;
            leader.host.pause(2 * lease);
            member.cut_off(2 * lease + Duration::from_secs(1), true);
            sleep(3 * lease).await;
            member.read_unlinked(unlinked).await
        });
        shared.join().await;
    });
}

#[test]
fn a_session_is_not_renewed_while_its_end_is_being_committed() {
    scripted(
        Shape {
            session_lease_seconds: 3,
            ..shape(3)
        },
        async |world| {
            let Workload(shared) = Box::pin(Workload::prepare(&world)).await;
            let sync_time = Duration::from_millis(300);
            for server in world.cluster.metaservers() {
                server.host.set_sync_time(sync_time..=sync_time);
            }
            for _ in 0..5 {
                for member in shared.members() {
                    member.start(|member| member.change(Item::Owner(0)));
                }
                shared.join().await;
                for member in shared.members() {
                    member
                        .machine
                        .host
                        .pause(shared.lease() + world.millis(0..1_000));
                }
                sleep(shared.lease()).await;
                for _ in 0..30 {
                    shared.live_sessions(ShardId::FIRST).await;
                    sleep(sync_time / 6).await;
                }
            }
        },
    );
}

#[test]
fn a_rename_that_overtakes_another_of_its_client_caches_nothing_stale() {
    scripted(shape(1), async |world| {
        let Workload(shared) = Box::pin(Workload::prepare(&world)).await;
        let (members, [left, right]) = (shared.members(), shared.dirs);
        let silent = members[1].clone();
        world.pause(1_000..1_001).await;
        silent.start(|member| async move { member.client.lookup(left, b"file").await.map(drop) });
        shared.join().await;
        members[0].start(|member| async move {
            let (client, mode) = (&member.client, RenameMode::Replace);
            let moved = client.lookup(left, b"file").await?.inode;
            client.lookup(right, b"file").await?;
            // The first reply waits for the silent client's lease.
            silent.cut_off(Duration::from_secs(3), true);
            let second = async {
                sleep(Duration::from_millis(100)).await;
                client
                    .rename_in((right, b"file"), (right, b"last"), mode)
                    .await
            };
            tokio::try_join!(
                client.rename_in((left, b"file"), (right, b"file"), mode),
                second
            )?;
            let cached = client
                .metadata_cache_of(right)
                .name(right, b"last", Instant::now());
            assert!(
                cached.is_none_or(|found| found == Some(moved)),
                "{cached:?} is not {moved}"
            );
            Ok(())
        });
        shared.join().await;
    });
}

/// Renames `left/file` to `right/next` while a silent client caches only that the new name is free. Another client then
/// creates the old name again, which touches nothing that the silent one has cached.
fn check_change_after_unanswered_rename(shards: u32) {
    scripted(Shape { shards, ..shape(1) }, async |world| {
        let Workload(shared) = Box::pin(Workload::prepare(&world)).await;
        let (members, [left, right]) = (shared.members(), shared.dirs);
        let (author, silent) = (members[0].clone(), members[1].clone());
        let cached = move |member: &Member| {
            let cache = member.client.metadata_cache_of(right);
            cache.name(right, b"next", Instant::now())
        };
        sleep(Duration::from_secs(1)).await;
        for member in [&author, &silent] {
            member.start(|member| async move {
                member.client.lookup(right, b"next").await.unwrap_err();
                assert_eq!(cached(&member), Some(None));
                Ok(())
            });
        }
        shared.join().await;
        silent.cut_off(Duration::from_secs(3), true);
        author.start(|member| async move {
            let renamed =
                member
                    .client
                    .rename_in((left, b"file"), (right, b"next"), RenameMode::Replace);
            let meanwhile = async {
                sleep(Duration::from_millis(100)).await;
                assert_eq!(cached(&member), None, "the author's cache");
            };
            tokio::join!(renamed, meanwhile).0
        });
        sleep(Duration::from_millis(100)).await;
        members[2].start(|member| async move {
            member
                .client
                .create_in(left, b"file", 0o644, true)
                .await
                .unwrap();
            silent.start(|member| async move {
                assert_eq!(cached(&member), None, "the silent client's cache");
                Ok(())
            });
            Ok(())
        });
        shared.join().await;
    });
}

#[test]
fn no_cache_predates_a_rename_that_a_returned_change_builds_on() {
    check_change_after_unanswered_rename(1);
}

#[test]
fn no_cache_predates_a_rename_that_another_shard_has_applied() {
    check_change_after_unanswered_rename(2);
}
