//! The runbooks work with the package's paths, users and services.

use anyhow::{Result, ensure};
use quarry_tests::packaged::Machine;
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, ok, wait_until};
use quarry_tests::runbook::Runbook;

/// Machines with a metaserver and a dataserver each, and one file.
struct Site {
    machines: Vec<Machine>,
    cluster: Processes<'static>,
}

fn contents() -> String {
    "kept".repeat(50_000)
}

/// The value of the setting `metaservers`.
fn listed(addresses: &[String]) -> String {
    let all: Vec<(u32, &String)> = (1..).zip(addresses).collect();
    serde_json::json!(all).to_string()
}

impl Site {
    fn start(count: usize) -> Result<Site> {
        let mut cluster = Processes::temporary(count, count, &["--disk", "/srv/quarry/disk-1"])?;
        let state = cluster.path("xdg");
        cluster.set("XDG_STATE_HOME", state.leak());
        let mut machines = Vec::new();
        for id in 1..=count {
            let machine = Machine::install(cluster.scratch().join(format!("node{id}")), 900)?;
            machine.deploy("metaserver", &cluster.folder(&format!("metaserver-{id}")))?;
            machines.push(machine);
        }
        for (machine, id) in machines.iter().zip(1..) {
            machine.deploy("dataserver", &cluster.folder(&format!("dataserver-{id}")))?;
        }
        cluster.wait_until_all_vote()?;
        feed(&mut cluster.quarry(["put", "-", "/file"]), &contents())?;
        Ok(Site { machines, cluster })
    }

    fn book(&self, name: &str) -> Result<Runbook> {
        Ok(Runbook::open(name)?.cluster(&self.cluster.client_file()))
    }

    fn check(&self) -> Result<()> {
        self.cluster.wait_until_all_vote()?;
        ensure!(self.cluster.ok(["cat", "/file"])?.stdout == contents().as_bytes());
        Ok(())
    }
}

#[test]
fn all_servers_are_renumbered() -> Result<()> {
    let (site, new) = (Site::start(3)?, Processes::free_addresses(4)?);
    for machine in &site.machines {
        ok(&mut machine.shell("systemctl stop quarry-metaserver"))?;
    }
    let mut book = site
        .book("renumbering")?
        .set("METASERVERS", listed(&new[..3]));
    let addresses = site.cluster.metaserver_addresses();
    for ((machine, old), new) in site.machines.iter().zip(addresses).zip(&new) {
        book = book.set("ADDRESS", new).set("OLD", old).set("NEW", new);
        book.run_on(machine, &["Metaservers", "Clients"])?;
    }
    let book = book.set("ADDRESS", &new[3]);
    book.run_on(&site.machines[2], &["Dataservers"])?;
    site.check()?;
    wait_until("the new addresses are recorded", || {
        let shown = book.run_section("Verify")?;
        Ok(new[..3].iter().all(|address| shown.contains(address)))
    })
}

#[test]
fn a_machine_returns_with_a_new_system_and_its_data_disks() -> Result<()> {
    let mut site = Site::start(3)?;
    site.machines.truncate(2);
    let book = site
        .book("lost-system-disk")?
        .set(
            "METASERVERS",
            listed(&site.cluster.metaserver_addresses()[..2]),
        )
        .set("LISTEN", &site.cluster.metaserver_addresses()[2])
        .set("ADDRESS", &site.cluster.dataserver_addresses()[2]);
    book.run_on(
        &site.machines[0],
        &["Prevent the rebuild", "Issue a certificate"],
    )?;
    let repaired = Machine::install(site.cluster.scratch().join("node3"), 950)?;
    book.run_on(
        &repaired,
        &["Start the dataserver", "Replace the metaserver"],
    )?;
    site.check()?;
    let shown = book.run_section("Verify")?;
    ensure!(
        shown.contains(&site.cluster.metaserver_addresses()[2]),
        "{shown}"
    );
    let disks = site.cluster.ok(["disk", "list", "--json"])?.stdout;
    let disks: Vec<serde_json::Value> = serde_json::from_slice(&disks)?;
    ensure!(disks.len() == 3, "the disk has a new id: {shown}");
    for machine in &site.machines {
        ok(&mut machine.shell("systemctl stop quarry-dataserver"))?;
    }
    site.check()
}

#[test]
fn the_service_runs_a_restored_survivor() -> Result<()> {
    let site = Site::start(2)?;
    ok(&mut site.machines[1].shell("systemctl stop quarry-metaserver"))?;
    let sections = [
        "Stop the metaservers",
        "Choose the survivor",
        "Restore",
        "Start it",
        "Check",
        "Confirm",
    ];
    site.book("lost-quorum")?
        .run_on(&site.machines[0], &sections)?;
    site.check()
}

#[test]
fn the_service_runs_a_restored_checkpoint() -> Result<()> {
    let site = Site::start(1)?;
    let checkpoints = site.cluster.scratch().join("checkpoints");
    ok(site
        .cluster
        .quarry(["metaserver", "checkpoint"])
        .arg(&checkpoints))?;
    let book = Runbook::open("lost-metadata")?
        .set("CHECKPOINTS", &checkpoints)
        .set("ADDRESS", &site.cluster.metaserver_addresses()[0]);
    book.run_on(&site.machines[0], &["Stop the metaservers"])?;
    std::fs::remove_dir_all(
        site.cluster
            .scratch()
            .join("node1/var/lib/quarry/metaserver"),
    )?;
    book.run_on(
        &site.machines[0],
        &["Restore", "Start it", "Check", "Confirm"],
    )?;
    site.check()
}
