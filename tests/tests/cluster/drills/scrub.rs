//! A thousand random damages to chunk files and segments under load. No wrong byte is read, and scrubbing repairs all.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, OpenOptions, PublishOptions};
use quarry_common::ids::ChunkId;
use quarry_tests::damage::{Damage, Replica, chunk_of, replicas};
use quarry_tests::drill::{Drill, Fault, GAP_MAX, Setup, run};
use quarry_tests::load::Plan;
use quarry_tests::run::wait_until;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, RngExt, SeedableRng};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

const ROUNDS: usize = 4;
const DAMAGES_PER_ROUND: usize = 250;

/// How many files are stored to be damaged. Half of them are records of segments.
const VICTIMS: usize = 300;

/// A file of one chunk.
struct Victim {
    path: String,
    chunk: ChunkId,
    data: Vec<u8>,
}

/// How often each kind of damage took effect.
type Counts = BTreeMap<String, usize>;

async fn store(client: Client, seed: u64) -> Result<Vec<Victim>> {
    client.mkdir(b"/victims", 0o755).await?;
    let (mut victims, mut random) = (Vec::new(), SmallRng::seed_from_u64(seed));
    while victims.len() < VICTIMS {
        let lens = [300..20_000, 66_000..250_000];
        let mut data = vec![0; random.random_range(lens[victims.len() % 2].clone())];
        random.fill_bytes(&mut data);
        let path = format!("/victims/{}", victims.len());
        client
            .publish(path.as_bytes(), &data[..], PublishOptions::default())
            .await?;
        let chunk = chunk_of(&client, &path)
            .await?
            .context("a victim has one chunk")?;
        victims.push(Victim { path, chunk, data });
    }
    Ok(victims)
}

/// Reads every `step`th victim, and compares it.
fn read(drill: &Drill, victims: &Arc<Vec<Victim>>, step: usize) -> Result<()> {
    let (client, victims) = (drill.load.client(), Arc::clone(victims));
    drill.load.on_host(async move {
        for victim in victims.iter().step_by(step) {
            let mut file = client
                .open(victim.path.as_bytes(), OpenOptions::reading())
                .await?;
            let read = file.read_at(0, victim.data.len()).await;
            let read = read.with_context(|| victim.path.clone())?;
            ensure!(
                read[..] == victim.data[..],
                "wrong bytes in {}",
                victim.path
            );
        }
        Ok(())
    })?
}

/// A server's replicas, without the foreign records that a swapped segment has brought to a disk.
fn replicas_of(drill: &Drill, server: &str) -> Result<BTreeMap<ChunkId, Replica>> {
    let client = drill.load.client();
    let map = drill
        .load
        .on_host(async move { client.refresh_map().await })??;
    let status = drill.status()?;
    let mut servers = status.servers.iter();
    let own = servers.find(|one| format!("dataserver-{}", one.server) == server);
    let mut all = BTreeMap::new();
    for disk in &own.context("no such dataserver")?.disks {
        for (chunk, replica) in replicas(disk.report.path.as_ref())? {
            let (_, row) = map.locate(status.pools[0].0, chunk)?;
            if row
                .members
                .iter()
                .flatten()
                .any(|member| member.disk == disk.disk)
            {
                all.insert(chunk, replica);
            }
        }
    }
    Ok(all)
}

/// An offset in a replica. Headers and footers are small, so they are aimed at.
fn offset(random: &mut SmallRng, replica: &Replica) -> u64 {
    let (start, end) = (replica.bytes.start, replica.bytes.end);
    match random.random_range(0..6) {
        0 => start + random.random_range(0..40),
        1 if !replica.is_record() => end - 4096 + random.random_range(0..40),
        2 => end - 1 - random.random_range(0..16),
        3 => random.random_range(start..end),
        _ => random.random_range(replica.data_at..end),
    }
}

/// Damages replicas on two disks, each replica at most once. Returns how many chunks were hit on both.
fn damage(
    drill: &mut Drill,
    victims: &[Victim],
    servers: [&str; 2],
    round: usize,
    counts: &mut Counts,
) -> Result<usize> {
    let stored = [
        replicas_of(drill, servers[0])?,
        replicas_of(drill, servers[1])?,
    ];
    let mut targets: Vec<(ChunkId, &Replica)> = Vec::new();
    for disk in &stored {
        for victim in victims {
            targets.push((
                victim.chunk,
                disk.get(&victim.chunk).context("a replica is missing")?,
            ));
        }
    }
    let random = &mut drill.random;
    targets.shuffle(random);
    let (mut done, mut hit, mut twice) = (0, BTreeSet::new(), 0);
    let mut count = |damage: &Damage, replica: &Replica| {
        let place = if replica.is_record() { "segment" } else { "chunk file" };
        *counts
            .entry(format!("{place}: {}", damage.kind()))
            .or_default() += 1;
    };
    while done < DAMAGES_PER_ROUND - 1 {
        let (chunk, replica) = targets.pop().context("too few victims")?;
        let at = offset(random, replica);
        let damage = match random.random_range(0..if replica.is_record() { 2 } else { 5 }) {
            0 => Damage::Flip(at, random.random_range(0..8)),
            1 => Damage::Zero(at..replica.bytes.end.min(at + random.random_range(1..20_000))),
            2 => Damage::Truncate(at),
            3 => Damage::Delete,
            _ => {
                let other = targets.iter().position(|(_, other)| !other.is_record());
                Damage::Swap(
                    targets
                        .swap_remove(other.context("too few files")?)
                        .1
                        .path
                        .clone(),
                )
            }
        };
        // Zeros over zeros are no damage.
        if damage.apply(replica)? {
            count(&damage, replica);
            done += 1;
            twice += usize::from(!hit.insert(chunk));
        }
    }
    // Damage to a whole segment comes last. It also hits what the load has written, and the segment in use.
    let record = |disk: &BTreeMap<ChunkId, Replica>, random: &mut SmallRng| {
        let records = victims.iter().filter_map(|victim| disk.get(&victim.chunk));
        let records: Vec<&Replica> = records.filter(|replica| replica.is_record()).collect();
        records
            .choose(random)
            .map(|replica| (*replica).clone())
            .context("no record")
    };
    let (mut replica, other) = (record(&stored[0], random)?, record(&stored[1], random)?);
    let damage = match round % 4 {
        0 => Damage::Truncate(replica.data_at),
        1 => Damage::Delete,
        2 => Damage::Swap(other.path),
        _ => {
            replica.bytes = 1..8192;
            Damage::Zero(0..8192)
        }
    };
    ensure!(damage.apply(&replica)?, "{damage:?} had no effect");
    count(&damage, &replica);
    Ok(twice)
}

/// Runs a scrub to its end, does `meanwhile` once it is under way, and returns how many bad replicas it found.
fn scrub(drill: &mut Drill, meanwhile: impl FnOnce(&mut Drill) -> Result<()>) -> Result<u64> {
    let requests = |drill: &Drill| -> Result<Vec<_>> {
        let client = drill.load.client();
        let status = drill
            .load
            .on_host(async move { client.scrub_status().await })??;
        Ok(status
            .disks
            .iter()
            .map(|disk| disk.run().map(|run| run.request))
            .collect())
    };
    let before = requests(drill)?;
    let mut command = drill.cluster.quarry(["scrub", "start", "--wait", "--json"]);
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let begun = wait_until("all disks scrub", || {
        let now = requests(drill)?;
        Ok(now
            .iter()
            .zip(&before)
            .all(|(now, before)| now.is_some() && now != before))
    });
    if let Err(error) = begun.and_then(|()| meanwhile(drill)) {
        child.kill()?;
        child.wait()?;
        return Err(error);
    }
    let output = child.wait_with_output()?;
    let outcome: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(output.status.success(), "the scrub failed: {outcome:#}");
    let (chunks, found) = (&outcome["chunks"], &outcome["found"]);
    let seconds = outcome["seconds"].as_f64().context("seconds")?;
    drill.say(&format!(
        "scrubbed {chunks} replicas in {seconds:.1} s: {found} bad"
    ));
    found.as_u64().context("found")
}

/// Kills the leader and a damaged dataserver in the middle of a scrub.
fn kill_servers(drill: &mut Drill, dataserver: &str) -> Result<()> {
    let client = drill.load.client();
    let status = drill
        .load
        .on_host(async move { client.scrub_status().await })??;
    let disks = status.disks.iter();
    let mut own = disks.filter(|disk| format!("dataserver-{}", disk.server) == dataserver);
    ensure!(
        own.any(|disk| disk.is_pending()),
        "the scrub was over before the kill"
    );
    let (leader, _) = drill.leader()?;
    let fault = Fault::Killed(vec![dataserver.to_owned(), leader.clone()]);
    drill.strike_and(&fault, |drill| {
        drill.wait_for_another_leader(&leader).map(|()| GAP_MAX)
    })
}

#[test]
fn a_thousand_damages_are_never_read_and_all_repaired() -> Result<()> {
    let setup = Setup {
        name: "a_thousand_damages_are_never_read_and_all_repaired",
        metaservers: 3,
        dataservers: 3,
        plan: Plan {
            readers: 2,
            files: 1,
            writers: 1,
            names: 1,
            trees: 0,
            pace: Duration::from_millis(250),
            ..Plan::MIXED
        },
        settings: &[],
    };
    run(setup, |drill| {
        let storing = store(drill.load.client(), drill.random.random());
        let victims = Arc::new(drill.load.on_host(storing)??);
        drill.say(&format!("stored {VICTIMS} files to be damaged"));
        let (mut counts, mut twice) = (Counts::new(), 0);
        let mut servers = drill.dataservers();
        for round in 0..if drill.is_long { 4 * ROUNDS } else { ROUNDS } {
            drill.load.begin_period();
            servers.shuffle(&mut drill.random);
            twice += damage(
                drill,
                &victims,
                [&servers[0], &servers[1]],
                round,
                &mut counts,
            )?;
            drill.say(&format!("damaged {} and {}", servers[0], servers[1]));
            // A read repairs what it finds, so most victims are left to the scrub.
            read(drill, &victims, 5)?;
            let found = scrub(drill, |drill| {
                if round == 1 {
                    kill_servers(drill, &servers[0])?;
                }
                read(drill, &victims, 1)
            })?;
            ensure!(found > 0, "the scrub found nothing");
            drill.wait_until_clean()?;
            for server in &servers {
                let stored = replicas_of(drill, server)?;
                for Victim { chunk, data, path } in victims.iter() {
                    let replica = stored
                        .get(chunk)
                        .with_context(|| format!("{server} lacks {path}"))?;
                    replica.expect(*chunk, data)?;
                }
            }
            drill.end_period(GAP_MAX)?;
        }
        let total: usize = counts.values().sum();
        drill.say(&format!(
            "{total} damages, {twice} chunks hit on two of three disks: {counts:?}"
        ));
        ensure!(
            total >= 1_000 && twice > 0 && counts.len() == 10,
            "too few damages"
        );
        ensure!(scrub(drill, |_| Ok(()))? == 0, "bad replicas remained");
        drill.cluster.ok(["fsck", "--deep"]).map(drop)
    })
}
