//! The faults that take more than killing a server.

use super::site::Site;
use anyhow::{Context, Result, ensure};
use quarry_tests::clocks::FalseClock;
use quarry_tests::cluster::start_and_wait;
use quarry_tests::damage::{Damage, replicas};
use quarry_tests::run::{feed, ok, wait_until};
use quarry_tests::syncs::SlowSyncs;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::Command;

pub fn stop_shard(site: &mut Site) -> Result<()> {
    site.cluster.run("shard add --on 3")?;
    site.cluster.kill("metaserver-3")
}

/// Drops long datagrams to one dataserver, so that its heartbeats work and its writes do not.
pub fn drop_long_datagrams(site: &mut Site) -> Result<()> {
    let port = site.cluster.dataserver_addresses()[2]
        .parse::<std::net::SocketAddr>()?
        .port();
    ok(Command::new("nft").arg(format!(
        "add table inet site; add chain inet site input {{ type filter hook input priority 0; }}; \
         add rule inet site input udp dport {port} udp length > 1000 drop"
    )))?;
    feed(
        &mut site.cluster.quarry(["put", "-", "/during"]),
        &"x".repeat(300_000),
    )
    .map(drop)
}

/// Shrinks a tmpfs, and fills it except for `left` bytes.
fn fill(disk: &Path, left: u64) -> Result<()> {
    let found = rustix::fs::statvfs(disk)?;
    let size = (found.f_blocks - found.f_bfree) * found.f_frsize + (100 << 20);
    ok(Command::new("mount")
        .arg(format!("-oremount,size={size}"))
        .arg(disk))?;
    let mut filler = fs::File::create(disk.join("filler"))?;
    match filler.write_all(&vec![0; (101 << 20) - usize::try_from(left)?]) {
        Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
        written => Ok(written?),
    }
}

/// The other two hosts stay empty, but every chunk needs all three.
pub fn fill_one_host(site: &mut Site) -> Result<()> {
    fill(&site.disk("dataserver-1"), 5 << 20)
}

pub fn fill_metaserver(site: &mut Site) -> Result<()> {
    fill(&site.disk(&site.metaservers()?[0]), 0)?;
    (0..20).try_for_each(|number| site.cluster.run(&format!("mkdir /{number:0200}")).map(drop))
}

pub fn damage_metaserver(site: &mut Site) -> Result<()> {
    let disk = site.disk("metaserver-3");
    site.cluster.kill("metaserver-3")?;
    fs::write(disk.join("log/CURRENT"), "damaged")?;
    site.cluster.start("metaserver-3")?;
    wait_until("it is rebuilt", || Ok(disk.join("damaged/1").exists()))
}

pub fn lose_metaservers(site: &mut Site, count: usize) -> Result<()> {
    for server in &site.metaservers()?[..count] {
        site.cluster.kill(server)?;
        ok(Command::new("umount").arg(site.disk(server)))?;
    }
    Ok(())
}

/// Restarts a server with `flags`, and then delays each of its syncs.
pub fn slow_down(site: &mut Site, server: &str, millis: u64, flags: &[&str]) -> Result<()> {
    site.cluster.kill(server)?;
    let syncs = SlowSyncs::preload(&mut site.cluster, site.scratch.path())?;
    site.cluster.start_with(server, flags)?;
    site.cluster.set("LD_PRELOAD", "");
    site.wait_until_clean()?;
    syncs.set(millis)?;
    site.cluster.run("mkdir /a /b /c /d /e").map(drop)
}

pub fn stop_fragments(site: &mut Site, hosts: u32) -> Result<()> {
    site.cluster.run("pool create cold --erasure 2+2")?;
    site.cluster.run("mkdir /cold")?;
    feed(
        &mut site.cluster.quarry(["put", "-", "/cold/file"]),
        &"x".repeat(8 << 20),
    )?;
    site.cluster
        .run("policy set /cold redundancy=2+2 after=0")?;
    wait_until("the pool is in use", || {
        Ok(site.cluster.report("status")?["pools"][1]["in_use"] == true)
    })?;
    site.wait_until_clean()?;
    site.kill_dataservers(hosts)
}

/// Flips a bit in that many replicas of `/file`, and has a scrub find them.
pub fn corrupt(site: &mut Site, count: u32) -> Result<()> {
    for id in 1..=count {
        let stored = replicas(&site.disk(&format!("dataserver-{id}")))?;
        let replica = stored.values().next_back().context("no replica")?;
        Damage::Flip(replica.data_at + 9, 1).apply(replica)?;
    }
    let outcome = site.cluster.report("scrub start --wait")?;
    ensure!(outcome["found"].as_u64() > Some(0), "{outcome}");
    Ok(())
}

pub fn expire_certificate(site: &mut Site) -> Result<()> {
    site.kill_dataservers(1)?;
    let clock = FalseClock::new(&site.scratch.path().join("clock"))?;
    clock.set(400 * 86_400)?;
    let output = site
        .cluster
        .command("dataserver-1")
        .envs(clock.variables())
        .output()?;
    ensure!(
        String::from_utf8_lossy(&output.stderr).contains("expired"),
        "{output:?}"
    );
    Ok(())
}

/// Unsynced writes survive this. The tests in `recovery::power_cut` drop them.
pub fn restart_everything(site: &mut Site) -> Result<()> {
    let all = site.cluster.running();
    site.cluster.kill_all(&all)?;
    site.cluster.start_several(&all)
}

/// Signals a client that holds a lock, and waits until it has lost the lock.
pub fn lose_client(site: &mut Site, signal: Signal) -> Result<()> {
    let hold = ["lock", "/lock", "--", "sh", "-c", "echo ready; sleep 600"];
    let mut client = start_and_wait(&mut site.cluster.quarry(hold))?;
    kill_process(Pid::from_child(&client), signal)?;
    let taken = site.cluster.run("lock /lock -- true");
    client.kill()?;
    client.wait()?;
    taken.map(drop)
}

/// Makes the site the standby of a cluster that then stops.
pub fn lose_primary(site: &mut Site) -> Result<()> {
    let primary = quarry_tests::cluster::Sandbox::start(1)?;
    let from = primary.dev.client_file();
    site.cluster.run(&format!(
        "mirror run /home /copy --max-lag 1s --from {}",
        from.display()
    ))?;
    primary.end()
}
