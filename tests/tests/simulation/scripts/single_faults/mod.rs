//! Progress and the verdict while one fault lasts. The seed selects the row of the [table].

mod metadata_only;
mod table;

use super::{MINUTE, SECOND, check_contents, put, random_bytes, script, shape};
use crate::cluster::Machine;
use crate::world::{World, block_on, eventually, within};
use anyhow::{Result, ensure};
use metadata_only::MetadataOnly;
use quarry_admin::health::{Condition, Verdict};
use quarry_admin::status::ClusterReport;
use quarry_client::transport::quic::Quic;
use quarry_client::{Client, Options, Place, VolumeAccess};
use quarry_common::Code;
use quarry_common::wire::health::disks;
use quarry_common::wire::meta::Liveness;
use quarry_simulator::{Crash, now, run_in_child};
use rustix::io::Errno;
use std::sync::Arc;
use table::{Disk, Fault, Link, Part};
use tokio::time::sleep;

/// The test whose process simulates one row.
const SIMULATION: &str = "scripts::single_faults::work_continues_and_the_verdict_names_the_fault";

/// The number of hosts, the index of the kind, and the fault.
fn rows() -> Vec<(usize, usize, Fault)> {
    let mut all = Vec::new();
    for hosts in [3, 5] {
        for (kind, faults) in table::kinds(hosts).into_iter().enumerate() {
            all.extend(faults.into_iter().map(|fault| (hosts, kind, fault)));
        }
    }
    all
}

async fn messages(world: &World) -> Result<Vec<String>> {
    let health = ClusterReport::polled(world.cluster.admin()).await?.health();
    Ok(health.conditions.iter().map(Condition::message).collect())
}

/// Writes a file and reads it, each within ten seconds. Without a client it connects first, as a command does.
async fn write_and_read(world: Arc<World>, client: Option<Client>, len: usize) -> Result<()> {
    let (bytes, is_new) = (random_bytes(len), client.is_none());
    let writing = async {
        let client = match client {
            Some(client) => client,
            None => {
                Client::connect_on_demand(world.cluster.client_file("admin"), Options::default())
                    .await?
            }
        };
        put(&client, "/file", &bytes).await.map(|()| client)
    };
    let client = within(10 * SECOND, &format!("a write of {len} bytes"), writing).await?;
    within(
        10 * SECOND,
        "a read",
        check_contents(&client, "/file", &bytes),
    )
    .await?;
    for extent in client.locate(b"/file").await? {
        if let Place::Chunk { pool, chunk, .. } = extent.at
            && extent.len > 65_536
        {
            let file = format!(
                "chunks/{:02x}/{:04x}-{:016x}",
                chunk.0 as u8, pool.0, chunk.0
            );
            let servers = world.cluster.dataservers().into_iter();
            let copies = servers
                .filter(|server| server.dir().join(&file).exists())
                .count();
            ensure!(copies >= 2, "an acknowledged chunk has {copies} copies");
        }
    }
    if is_new {
        client.close().await?;
    }
    Ok(())
}

async fn check_verdict(world: &World, fault: Fault) -> Result<()> {
    let (said, mut names) = (messages(world).await?.join("\n"), fault.names());
    tracing::info!("{said}");
    for (server, disk) in disks(&world.cluster.admin().status().await?) {
        let is_faulty = names.contains(&server.host);
        // A pipeline can go around any one link, so that costs no replica.
        let is_bypassed = matches!(fault, Fault::Link(_, Part::Dataserver(_) | Part::Client, _));
        ensure!(
            disk.serves == Liveness::Up || (is_faulty && !is_bypassed),
            "the disk of {} is down: {said:?}",
            server.host
        );
        names.extend(is_faulty.then(|| format!("disk {} ", disk.disk)));
    }
    // A client cannot tell one slow link from its own, and only the leader has traffic with the dataservers.
    let may_be_unnamed = matches!(
        fault,
        Fault::Link(_, Part::Client, Link::Lossy | Link::Slow)
            | Fault::Link(_, Part::Dataservers, _)
    );
    ensure!(
        may_be_unnamed || names.iter().any(|name| said.contains(name)),
        "the verdict does not name it: {said:?}"
    );
    Ok(())
}

async fn endure(hosts: usize, fault: Fault, is_idle: bool) -> Result<()> {
    let world = World::start(shape(3, hosts as u32)).await;
    let cluster = &world.cluster;
    let (machine, client) = cluster.add_client("client", Options::default()).await;
    let work = |client, len| machine.spawn(write_and_read(Arc::clone(&world), client, len));
    for len in [20_000, 100_000].repeat(3) {
        work(Some(client.clone()), len).await??;
    }
    world.pause(1_000..6_000).await;
    tracing::info!("{fault:?}");
    fault.set(cluster, machine.host, true);
    let end = now() + 55 * SECOND;
    // The slow link would need more than ten seconds for the longer file.
    let longest = match fault {
        Fault::Link(_, Part::Dataserver(_) | Part::Host(_), Link::Slow) => 1_500_000,
        _ => 200_000,
    };
    while now() < end {
        if !is_idle {
            let len = world.pick(&[20_000, 20_000, 100_000, longest]).unwrap();
            work(world.chance(70).then(|| client.clone()), len).await??;
        }
        sleep(2 * SECOND).await;
    }
    check_verdict(&world, fault).await?;
    fault.set(cluster, machine.host, false);
    // A disk stays out of service after an IO error until its server restarts.
    if let Fault::Disk(Part::Dataserver(n), Disk::Refusing(Errno::IO)) = fault {
        let server = cluster.dataservers()[n - 1];
        server.host.crash(Crash::Kill);
        cluster.boot(server);
    }
    eventually(5 * MINUTE, || async {
        let said = messages(&world).await?;
        ensure!(said.is_empty(), "after the fault: {said:?}");
        cluster.check_health().await
    })
    .await;
    work(Some(client), 100_000).await?
}

fn run_rows(seeds: impl Iterator<Item = usize>) {
    let (rows, mut failed) = (rows(), 0);
    for seed in seeds {
        let run = run_in_child(SIMULATION, seed as u64, "off");
        if !run.passed {
            let lines = run
                .output
                .lines()
                .skip_while(|line| !line.contains("FAILED"));
            println!(
                "seed {seed}, {:?}: {}",
                rows[seed % rows.len()],
                lines.take(2).collect::<String>()
            );
            failed += 1;
        }
    }
    assert_eq!(failed, 0);
}

/// One row of every third kind, alternately on three hosts and on five.
#[test]
fn work_continues_and_the_verdict_names_the_fault() {
    quarry_simulator::run(|seed| {
        let (seed, rows) = (seed as usize, rows());
        let (hosts, _, fault) = rows[seed % rows.len()];
        // In every second pass over the table, the probes alone must find the faults among the servers.
        let is_idle = seed / rows.len() % 2 == 1
            && !matches!(
                fault,
                Fault::Link(_, Part::Client, _) | Fault::Disk(Part::Metaserver(_), _)
            );
        block_on(async { endure(hosts, fault, is_idle).await.unwrap() });
    });
    let rows = rows();
    let first_of = |kind: usize| {
        rows.iter()
            .position(|row| (row.0, row.1) == ([5, 3][kind % 2], kind))
    };
    run_rows((0..).step_by(3).map_while(first_of));
}

#[test]
fn a_client_that_reaches_only_followers_is_served_and_named() {
    script(shape(3, 3), async |world| {
        let leader = world.cluster.admin().status().await?.leader;
        let (machine, file) = (Machine::new("client"), world.cluster.client_file("admin"));
        machine.host.cut(
            world.cluster.metaservers()[leader.0 as usize - 1].host,
            10 * MINUTE,
        );
        let working = machine.spawn(async move {
            let client = within(10 * SECOND, "a connection", Client::connect(file)).await?;
            for _ in 0..10 {
                within(10 * SECOND, "a write", put(&client, "/file", b"text")).await?;
                sleep(SECOND).await;
            }
            anyhow::Ok(())
        });
        working.await??;
        let said = messages(world).await?.join("\n");
        let expected = format!("reach the leader, metaserver {leader}, only through other servers");
        ensure!(said.contains(&expected), "{said}");
        Ok(())
    });
}

#[test]
fn writes_that_fail_are_critical_and_one_client_evicts_nothing() {
    script(shape(3, 3), async |world| {
        let file = world.cluster.client_file("admin");
        Machine::new("client").spawn(async move {
            let transport = Arc::new(MetadataOnly(Quic::new(&file)?));
            let client = Client::connect_over(transport, file, Options::default()).await?;
            put(&client, "/file", &random_bytes(100_000)).await
        });
        let epoch = async || anyhow::Ok(world.cluster.admin().status().await?.epoch);
        sleep(SECOND).await;
        let before = epoch().await?;
        sleep(40 * SECOND).await;
        let health = ClusterReport::polled(world.cluster.admin()).await?.health();
        assert_eq!(
            (health.verdict, epoch().await?),
            (Verdict::WritesFail, before)
        );
        Ok(())
    });
}

#[test]
fn a_volume_waits_for_a_dead_writer_but_not_for_a_live_one() {
    script(shape(1, 1), async |world| {
        let (machine, client) = world.cluster.add_client("client", Options::default()).await;
        put(world.cluster.admin(), "/disk", &[0; 4_096]).await?;
        std::mem::forget(
            machine
                .spawn(async move { client.open_volume(b"/disk", VolumeAccess::Write).await })
                .await??,
        );
        let open = || {
            world
                .cluster
                .admin()
                .open_volume(b"/disk", VolumeAccess::Write)
        };
        assert_eq!(
            within(SECOND, "a refusal", open())
                .await
                .err()
                .unwrap()
                .code,
            Code::Locked
        );
        let metaserver = world.cluster.metaservers()[0];
        for host in [machine.host, metaserver.host] {
            host.crash(Crash::PowerCut);
        }
        world.cluster.boot(metaserver);
        Ok(open().await?.close().await?)
    });
}

mod long {
    use super::{rows, run_rows};

    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn every_row_passes_under_load() {
        run_rows(0..rows().len());
    }

    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn every_row_passes_on_an_idle_cluster() {
        run_rows(rows().len()..2 * rows().len());
    }
}
