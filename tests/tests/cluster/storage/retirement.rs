//! Disks and dataservers are rebooted, drained and removed by the runbooks, and no file suffers.

use anyhow::{Context, Result, ensure};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::{tool, wait_until};
use quarry_tests::runbook::Runbook;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILES: u64 = 24;

/// Five dataservers. The first has two disks.
struct Cluster {
    servers: Processes<'static>,
    _disk: LoopDisk,
    scratch: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Result<Cluster> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
        let addresses = Processes::free_addresses(6)?;
        let mut servers = Processes::init(&disk.path().join("cluster"), &addresses, None)?;
        servers.keep_logs();
        servers.set("QUARRY_OUT_AFTER_SECONDS", "1");
        servers.set("QUARRY_FLAP_WAIT_SECONDS", "1");
        servers.start("metaserver-1")?;
        let mut cluster = Cluster {
            servers,
            _disk: disk,
            scratch,
        };
        cluster.start_first()?;
        let others: Vec<String> = (2..=5).map(|id| format!("dataserver-{id}")).collect();
        cluster.servers.start_several(&others)?;
        // The first balancing would move chunks that are written before it.
        cluster.servers.run_json("balance status --wait")?;
        let local = cluster.local("files");
        fs::create_dir(&local)?;
        for number in 0..FILES {
            let len = [1_000, 100_000][number as usize % 2];
            fs::write(local.join(number.to_string()), vec![number as u8; len])?;
        }
        cluster.servers.ok([
            Path::new("put"),
            Path::new("-r"),
            &local,
            Path::new("/files"),
        ])?;
        cluster.wait_until_clean()?;
        Ok(cluster)
    }

    fn local(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// The directory of the first dataserver's second disk, which is disk 2.
    fn second_disk(&self) -> PathBuf {
        self.servers.folder("dataserver-1").join("disk-2")
    }

    fn start_first(&mut self) -> Result<()> {
        let first = self.servers.folder("dataserver-1").join("disk-1");
        let disks = format!(
            "--disks={},{}",
            first.display(),
            self.second_disk().display()
        );
        self.servers.start_with("dataserver-1", &[disks.as_str()])
    }

    /// The disks for which `quarry disk list` has this value.
    fn disks_with(&self, key: &str, value: impl Into<Value>) -> Result<Vec<u64>> {
        let (list, value) = (self.servers.run_json("disk list")?, value.into());
        let disks = list.as_array().context("a list")?.iter();
        let found = disks.filter(|disk| disk[key] == value);
        Ok(found.filter_map(|disk| disk["disk"].as_u64()).collect())
    }

    /// The other two dataservers of one of a dataserver's placement groups.
    fn partners_of(&self, server: u64) -> Result<[u64; 2]> {
        let disks: Vec<Value> = serde_json::from_value(self.servers.run_json("disk list")?)?;
        let server_of = |member: &Value| -> Option<u64> {
            let disk = disks.iter().find(|disk| disk["disk"] == member["disk"])?;
            disk["server"].as_u64()
        };
        for group in crate::storage::splitting::groups(&self.servers)? {
            let members = group["members"].as_array().context("members")?;
            let mut servers: Vec<u64> = members.iter().filter_map(server_of).collect();
            let count = servers.len();
            servers.retain(|other| *other != server);
            if count == 3 && servers.len() == 2 {
                return Ok([servers[0], servers[1]]);
            }
        }
        anyhow::bail!("dataserver {server} is in no placement group")
    }

    fn wait_until_clean(&self) -> Result<()> {
        wait_until("all groups are clean", || {
            Ok(self.servers.report("status")?["pools"][0]["unclean"] == 0)
        })
    }

    fn runbook(&self, name: &str, server: &str) -> Result<Runbook> {
        let book = Runbook::open(name)?.cluster(&self.servers.client_file());
        Ok(book.set("SERVER", server))
    }

    fn log(&self, server: &str) -> Result<String> {
        Ok(fs::read_to_string(self.servers.folder(server).join("log"))?)
    }
}

fn what_if_names_the_files_and_changes_nothing(cluster: &Cluster) -> Result<()> {
    let one = cluster.servers.run_json("what-if --server 2")?;
    ensure!(
        one["unavailable_files"] == 0 && one["rebuild"]["fits"] == true,
        "{one}"
    );
    let mut on_it = 0;
    for number in 0..FILES {
        let path = format!("/files/{number}");
        let is_listed = one["files"]
            .as_array()
            .context("files")?
            .iter()
            .any(|file| file["path"] == path);
        let located = cluster
            .servers
            .run_json(&format!("locate {path}"))?
            .to_string();
        ensure!(
            is_listed == located.contains("\"dataserver-2\""),
            "{located} and {one}"
        );
        on_it += u64::from(is_listed);
    }
    ensure!(on_it > 0 && one["degraded_files"] == on_it, "{one}");
    let all = cluster
        .servers
        .run_json("what-if --server 1,2,3 --server 4 --server data-5")?;
    ensure!(
        all["unavailable_files"] == FILES && all["rebuild"]["fits"] == false,
        "{all}"
    );
    ensure!(cluster.disks_with("state", "up")?.len() == 6);
    cluster
        .servers
        .refuses("what-if --rack nowhere", "there is no rack 'nowhere'")?;
    cluster
        .servers
        .refuses("disk drain 99", "there is no disk 99")
}

fn a_planned_reboot_starts_no_rebuild(cluster: &mut Cluster) -> Result<()> {
    let book = cluster.runbook("retiring-a-server", "2")?;
    book.run_section("Before")?;
    // Not every three dataservers share a placement group.
    let [second, third] = cluster.partners_of(2)?;
    cluster
        .servers
        .run_json(&format!("dataserver maintenance {second} --for 10m"))?;
    cluster.servers.refuses(
        &format!("dataserver maintenance {third} --for 10m"),
        "no replica that is up",
    )?;
    cluster
        .servers
        .run_json(&format!("dataserver maintenance {second} --end"))?;
    cluster.servers.stop("dataserver-2")?;
    // Twice the time after which its disk would be out.
    std::thread::sleep(Duration::from_secs(2));
    let status = cluster.servers.report("status")?;
    ensure!(status["servers"][1]["state"] == "down", "{status}");
    ensure!(
        status["rebuild"]["groups"] == 0 && status["copied_bytes"] == 0,
        "{status}"
    );
    cluster.servers.start("dataserver-2")?;
    book.run_section("After")?;
    cluster.wait_until_clean()
}

fn a_failed_disk_is_removed_and_stays_away(cluster: &mut Cluster) -> Result<()> {
    let book = cluster.runbook("failed-disk", "1")?.set("DISK", "2");
    let (segments, aside) = (
        cluster.second_disk().join("segments"),
        cluster.second_disk().with_extension("aside"),
    );
    // The window keeps the disks in, so only the removal can start the rebuild.
    cluster
        .servers
        .run_json("dataserver maintenance 1 --for 10m")?;
    cluster.servers.stop("dataserver-1")?;
    fs::rename(&segments, &aside)?;
    cluster.start_first()?;
    wait_until("a heartbeat has reported the failed disk", || {
        Ok(cluster.disks_with("state", "failed")? == [2])
    })?;
    ensure!(
        book.run_section("Find the disk")?
            .contains("degraded     /files/")
    );
    book.run_section("Remove it")?;
    ensure!(cluster.disks_with("server", 1)? == [1]);
    ensure!(cluster.servers.run_json("disk remove 2")?["state"] == "removed");
    cluster.servers.refuses("disk undrain 2", "was removed")?;

    book.run_section("Put in a new disk")?;
    cluster.servers.stop("dataserver-1")?;
    fs::rename(&aside, &segments)?;
    cluster.start_first()?;
    ensure!(
        cluster
            .log("dataserver-1")?
            .contains("is disk 2, which was removed")
    );
    ensure!(cluster.disks_with("server", 1)? == [1]);
    cluster.wait_until_clean()?;
    book.run_section("Verify").map(drop)
}

fn a_dataserver_is_retired_with_full_redundancy(cluster: &mut Cluster) -> Result<()> {
    let book = cluster.runbook("retiring-a-server", "5")?;
    ensure!(cluster.servers.run_json("dataserver drain 5")?["groups_left"] != 0);
    cluster.servers.run_json("dataserver drain 4")?;
    cluster
        .servers
        .refuses("dataserver drain 3", "only 2 hosts would remain")?;
    cluster.servers.run_json("dataserver undrain 4")?;
    wait_until("the dataserver is drained", || {
        let status = cluster.servers.report("status")?;
        let pool = &status["pools"][0];
        ensure!(pool["groups_by_copies"][3] == pool["pg_count"], "{status}");
        Ok(status["drains"][0]["state"] == "drained")
    })?;
    book.run_section("Drain it")?;
    ensure!(cluster.disks_with("server", 5)? == cluster.disks_with("chunks", 0)?);
    book.run_section("Remove it")?;
    ensure!(
        cluster.servers.report("status")?["servers"]
            .as_array()
            .map(Vec::len)
            == Some(4)
    );
    cluster.servers.kill("dataserver-5")?;
    let started = cluster.servers.start("dataserver-5");
    let said = format!(
        "{:#}",
        started.err().context("a removed dataserver started")?
    );
    let last = said.lines().rfind(|line| line.starts_with("quarry: "));
    ensure!(
        last.is_some_and(|line| line.contains("dataserver 5 was removed")),
        "{said}"
    );
    cluster.wait_until_clean()?;
    book.run_section("Verify").map(drop)
}

#[test]
fn hardware_leaves_by_the_runbooks_and_no_file_suffers() -> Result<()> {
    let mut cluster = Cluster::start()?;
    what_if_names_the_files_and_changes_nothing(&cluster)?;
    a_planned_reboot_starts_no_rebuild(&mut cluster)?;
    a_failed_disk_is_removed_and_stays_away(&mut cluster)?;
    a_dataserver_is_retired_with_full_redundancy(&mut cluster)?;
    let (files, copy) = (cluster.local("files"), cluster.local("copy"));
    cluster.servers.ok([
        Path::new("get"),
        Path::new("-r"),
        Path::new("/files"),
        &copy,
    ])?;
    tool("diff", [Path::new("-r"), &files, &copy]).map(drop)
}

mod long {
    use anyhow::{Result, ensure};
    use quarry_tests::cluster::Sandbox;

    #[test]
    fn a_development_cluster_restarts_without_what_was_removed() -> Result<()> {
        let mut sandbox = Sandbox::start(5)?;
        let dev = &mut sandbox.dev;
        let list: serde_json::Value =
            serde_json::from_slice(&dev.ok(["disk", "list", "--json"])?.stdout)?;
        dev.ok(["disk", "remove", &list[0]["disk"].to_string(), "--wait"])?;
        dev.ok(["dataserver", "remove", "5", "--wait"])?;
        for mode in [&[][..], &["--processes"][..]] {
            dev.stop()?;
            dev.start_again_with(mode)?;
            let list: serde_json::Value =
                serde_json::from_slice(&dev.ok(["disk", "list", "--json"])?.stdout)?;
            ensure!(list.as_array().map(Vec::len) == Some(3), "{list}");
            dev.ok(["put", "/etc/passwd", &format!("/file-{}", mode.len())])?;
        }
        sandbox.end()
    }
}
