//! Scrubbing finds and repairs damage that no client has read, and `quarry status` does not hide what remains.

use anyhow::{Context, Result, ensure};
use quarry_common::ids::ChunkId;
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::damage::{Damage, Replica, replicas};
use quarry_tests::run::wait_until;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// The output of a command with `--json`, and whether it succeeded.
fn json(dev: &Dev, args: &[&str]) -> Result<(Value, bool)> {
    let output = dev.quarry(args).arg("--json").output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    let value =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{args:?}: {said}"))?;
    Ok((value, output.status.success()))
}

fn status(dev: &Dev) -> Result<String> {
    Ok(String::from_utf8(dev.quarry(["status"]).output()?.stdout)?)
}

/// The status once every disk has reported to the leader.
fn reported_status(dev: &Dev) -> Result<String> {
    wait_until("every disk has reported", || {
        let (status, _) = json(dev, &["scrub", "status"])?;
        let disks = status["disks"].as_array().context("a list of disks")?;
        Ok(disks.iter().all(|disk| disk["bad"].is_u64()))
    })?;
    status(dev)
}

/// Waits until the disks have stored the result of a finished scrub, which they report first. Cancelling the request
/// makes each of them write its progress again, and keeps it from repeating the scrub after a restart.
fn wait_until_stored(dev: &Dev) -> Result<()> {
    let stored = |server: u32| fs::read(disk(dev, server).join("scrub")).ok();
    let before = [1, 2, 3].map(|server| (server, stored(server)));
    dev.ok(["scrub", "stop"])?;
    wait_until("every disk has stored its progress", || {
        let is_new = |(server, old): &(u32, Option<Vec<u8>>)| {
            let now = stored(*server);
            now.is_some() && now != *old
        };
        Ok(before.iter().all(is_new))
    })
}

/// Stores a file of one chunk, and returns that and the contents.
fn put(sandbox: &Sandbox, name: &str, len: usize) -> Result<(ChunkId, Vec<u8>)> {
    let mut data = vec![0; len];
    SmallRng::seed_from_u64(len as u64).fill_bytes(&mut data);
    let (local, remote) = (sandbox.scratch.path().join(name), format!("/{name}"));
    fs::write(&local, &data)?;
    sandbox
        .dev
        .ok(["put", local.to_str().context("utf-8")?, &remote])?;
    Ok((newest_chunk(&sandbox.dev)?, data))
}

/// The chunk that was written last. Each session gets a range of ids above all earlier ones.
fn newest_chunk(dev: &Dev) -> Result<ChunkId> {
    let newest = replicas(&disk(dev, 1))?.into_keys().next_back();
    newest.context("no chunk is stored")
}

fn disk(dev: &Dev, server: u32) -> PathBuf {
    dev.dir().join(format!("dataserver-{server}/disk-1"))
}

fn replica(dev: &Dev, server: u32, chunk: ChunkId) -> Result<Replica> {
    let found = replicas(&disk(dev, server))?.remove(&chunk);
    found.with_context(|| format!("dataserver {server} lacks chunk {chunk}"))
}

fn flip(dev: &Dev, server: u32, chunk: ChunkId, at: impl Fn(&Replica) -> u64) -> Result<()> {
    let replica = replica(dev, server, chunk)?;
    ensure!(Damage::Flip(at(&replica), 3).apply(&replica)?);
    Ok(())
}

#[test]
fn damage_is_found_and_repaired_and_what_is_lost_stays_known() -> Result<()> {
    let mut sandbox = Sandbox::start(3)?;
    let files = [
        ("small", 5_000),
        ("large", 300_000),
        ("patchy", 150_000),
        ("unlisted", 200_000),
    ];
    let files = files
        .map(|(name, len)| put(&sandbox, name, len))
        .into_iter();
    let files = files.collect::<Result<Vec<_>>>()?;
    let [small, large, patchy, unlisted] = [0, 1, 2, 3].map(|at| files[at].0);
    let dev = &mut sandbox.dev;
    ensure!(reported_status(dev)?.contains("not yet verified"));
    ensure!(
        dev.refused(["scrub", "start", "--disk", "99"])?
            .contains("no disk 99")
    );
    ensure!(
        dev.refused(["scrub", "set", "--every", "5s"])?
            .contains("one minute")
    );
    dev.ok(["scrub", "set", "--every", "7 days"])?;

    // Without its index, a disk does not know that it had a chunk. Only the metadata does.
    let forget = |dev: &mut Dev, servers: &[u32], chunk| -> Result<()> {
        dev.kill()?;
        for &server in servers {
            ensure!(Damage::Delete.apply(&replica(dev, server, chunk)?)?);
            fs::remove_dir_all(disk(dev, server).join("index"))?;
        }
        dev.start_again()
    };
    forget(dev, &[3], unlisted)?;
    for server in [1, 2] {
        flip(dev, server, small, |replica| replica.data_at + 9)?;
        flip(dev, server, large, |replica| replica.data_at + 200_000)?;
    }
    // No replica of this one is whole, but each block is intact somewhere.
    for server in [1, 2, 3] {
        let block = u64::from(server - 1) * 65_536;
        flip(dev, server, patchy, |replica| replica.data_at + block)?;
    }
    let (before, _) = json(dev, &["scrub", "status"])?;
    let mut disks = before["disks"].as_array().into_iter().flatten();
    let first = disks.find(|disk| disk["server"] == 1).context("a disk")?;
    let first = format!("disk {}", first["disk"]);
    let (one, ok) = json(dev, &["scrub", "start", "--wait", "--disk", &first])?;
    // Compaction also verifies the records of a segment, and may find the small chunk first.
    let is_counted = matches!(one["found"].as_u64(), Some(2 | 3));
    ensure!(ok && is_counted && one["disks"][1].is_null(), "{one:#}");
    for (chunk, data) in &files {
        replica(dev, 1, *chunk)?.expect(*chunk, data)?;
    }
    let (all, ok) = json(dev, &["scrub", "start", "--wait"])?;
    // That disk's repair may have reported the other damaged replicas already.
    ensure!(
        ok && all["found"].as_u64() >= Some(1) && all["bad"] == 0,
        "{all:#}"
    );
    for (server, (chunk, data)) in
        (1..=3).flat_map(|server| files.iter().map(move |file| (server, file)))
    {
        replica(dev, server, *chunk)?.expect(*chunk, data)?;
    }
    let said = status(dev)?;
    ensure!(
        said.contains("everything verified since") && said.contains("within 7d"),
        "{said}"
    );
    wait_until("all is well", || Ok(status(dev)?.contains("health: ok")))?;

    wait_until_stored(dev)?;
    forget(dev, &[1, 2, 3], unlisted)?;
    ensure!(
        reported_status(dev)?.contains("everything verified since"),
        "the progress is stored"
    );
    let (lost, ok) = json(dev, &["scrub", "start", "--wait"])?;
    ensure!(!ok && lost["found"] == 3 && lost["lost"] == 3, "{lost:#}");
    wait_until_stored(dev)?;
    dev.kill()?;
    dev.start_again()?;
    let said = reported_status(dev)?;
    ensure!(
        said.contains("3 bad replicas") && !said.contains("health: ok"),
        "{said}"
    );
    sandbox.end()
}

#[test]
fn a_missing_replica_is_found_in_every_shard() -> Result<()> {
    let mut sandbox = Sandbox::start(3)?;
    sandbox.dev.ok(["shard", "add"])?;
    let mut files = Vec::new();
    for (shard, len) in [("0", 200_000), ("1", 300_000)] {
        let dir = format!("shard-{shard}");
        fs::create_dir(sandbox.scratch.path().join(&dir))?;
        sandbox
            .dev
            .ok(["mkdir", "--shard", shard, &format!("/{dir}")])?;
        files.push(put(&sandbox, &format!("{dir}/file"), len)?);
    }
    ensure!(files[1].0.shard().0 == 1);
    let dev = &mut sandbox.dev;
    dev.kill()?;
    for (chunk, _) in &files {
        ensure!(Damage::Delete.apply(&replica(dev, 3, *chunk)?)?);
    }
    fs::remove_dir_all(disk(dev, 3).join("index"))?;
    dev.start_again()?;
    let (outcome, ok) = json(dev, &["scrub", "start", "--wait"])?;
    ensure!(ok && outcome["found"] == 2, "{outcome:#}");
    for (chunk, data) in &files {
        replica(dev, 3, *chunk)?.expect(*chunk, data)?;
    }
    sandbox.end()
}

mod long {
    use super::*;

    #[test]
    fn the_only_replica_gets_a_new_footer_from_its_own_data() -> Result<()> {
        let sandbox = Sandbox::start(1)?;
        let (chunk, data) = put(&sandbox, "file", 100_000)?;
        flip(&sandbox.dev, 1, chunk, |replica| replica.bytes.end - 1)?;
        let (outcome, ok) = json(&sandbox.dev, &["scrub", "start", "--wait"])?;
        ensure!(ok && outcome["found"] == 1, "{outcome:#}");
        replica(&sandbox.dev, 1, chunk)?.expect(chunk, &data)?;
        sandbox.end()
    }

    #[test]
    fn scrubbing_runs_by_itself_and_resumes_after_a_crash() -> Result<()> {
        let mut sandbox = Sandbox::start(3)?;
        let files =
            (0..8).map(|number| put(&sandbox, &number.to_string(), 40_000 + number * 10_000));
        let files = files.collect::<Result<Vec<_>>>()?;
        let dev = &mut sandbox.dev;
        for (chunk, _) in &files {
            flip(dev, 1, *chunk, |replica| replica.data_at)?;
        }
        dev.ok(["scrub", "set", "--every", "1m"])?;
        let first_pass = |dev: &Dev| {
            let (status, _) = json(dev, &["scrub", "status"])?;
            anyhow::Ok(status["disks"][0]["first_pass_percent"].as_u64())
        };
        wait_until(
            "the first pass advances",
            || Ok(first_pass(dev)? >= Some(4)),
        )?;
        dev.kill()?;
        dev.start_again()?;
        let resumed = first_pass(dev)?;
        ensure!(resumed >= Some(3), "resumed at {resumed:?} per cent");
        wait_until("everything is verified and repaired", || {
            let (status, _) = json(dev, &["scrub", "status"])?;
            Ok(status["verified_since"].is_string() && status["bad"] == 0)
        })?;
        for (chunk, data) in &files {
            replica(dev, 1, *chunk)?.expect(*chunk, data)?;
        }
        sandbox.end()
    }
}
