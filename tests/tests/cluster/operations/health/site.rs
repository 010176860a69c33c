//! A healthy cluster with metrics and dashboards, whose servers each have a file system of their own.

use anyhow::{Context, Result};
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, ok, wait_until};
use serde_json::Value;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// A tmpfs, so that the verdict depends on neither the speed nor the free space of this machine's disk.
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    pub fn mount(point: PathBuf) -> Result<Tmpfs> {
        fs::create_dir_all(&point)?;
        let flags = ["-t", "tmpfs", "-o", "size=4g,mode=700", "none"];
        ok(Command::new("mount").args(flags).arg(&point))?;
        Ok(Tmpfs(point))
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // A test may have unmounted it.
        ok(Command::new("umount").arg("-l").arg(&self.0)).ok();
    }
}

pub struct Site {
    pub cluster: Processes<'static>,
    /// The ports of the metrics.
    pub ports: Vec<u16>,
    disks: Vec<Tmpfs>,
    pub scratch: tempfile::TempDir,
}

impl Site {
    /// Starts three metaservers and the dataservers, and stores `/file`.
    pub fn start(dataservers: u16) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let dir = scratch.path().join("cluster");
        let cluster = Processes::on_free_ports(&dir, 3, dataservers.into(), &[])?;
        let mut site = Site {
            cluster,
            ports: Vec::new(),
            disks: Vec::new(),
            scratch,
        };
        site.cluster.set("QUARRY_DASHBOARD_LISTEN", "127.0.0.1:0");
        site.cluster.set("QUARRY_FLAP_WAIT_SECONDS", "0");
        site.cluster.set("QUARRY_SESSION_LEASE_SECONDS", "20");
        let mut servers = Vec::new();
        for (role, count, base) in [("metaserver", 3, 9410), ("dataserver", dataservers, 9420)] {
            for id in 1..=count {
                let (server, port) = (format!("{role}-{id}"), base + id);
                let path = site.cluster.folder(&server).join(format!("{role}.toml"));
                let config = fs::read_to_string(&path)?;
                fs::write(&path, format!("metrics_listen = {port}\n{config}"))?;
                site.disks.push(Tmpfs::mount(site.disk(&server))?);
                site.ports.push(port);
                servers.push(server);
            }
        }
        site.cluster.start_several(&servers)?;
        site.cluster.wait_until_all_vote()?;
        site.wait_until_clean()?;
        feed(
            &mut site.cluster.quarry(["put", "-", "/file"]),
            &"x".repeat(300_000),
        )?;
        Ok(site)
    }

    pub fn wait_until_clean(&self) -> Result<()> {
        let mut status = Value::Null;
        wait_until("the cluster is healthy and clean", || {
            std::thread::sleep(Duration::from_millis(200));
            status = self.cluster.report("status")?;
            let mut pools = status["pools"].as_array().into_iter().flatten();
            Ok(status["severity"] == "ok" && pools.all(|pool| pool["unclean"] == 0))
        })
        .with_context(|| {
            format!(
                "{} {} {}",
                status["problems"], status["notices"], status["pools"]
            )
        })
    }

    /// Where a server's file system is mounted.
    pub fn disk(&self, server: &str) -> PathBuf {
        let name = if server.starts_with("meta") { "state" } else { "disk-1" };
        self.cluster.folder(server).join(name)
    }

    /// The names of the metaservers, with the leader first.
    pub fn metaservers(&self) -> Result<[String; 3]> {
        let leader = self.cluster.report("status")?["leader"]
            .as_u64()
            .context("no leader")?;
        Ok([2, 3, 4].map(|step| format!("metaserver-{}", (leader + step) % 3 + 1)))
    }

    /// Kills this part of [`Site::metaservers`].
    pub fn kill_metaservers(&mut self, range: Range<usize>) -> Result<()> {
        let all = self.metaservers()?;
        self.cluster.kill_all(&all[range])
    }

    pub fn kill_dataservers(&mut self, count: u32) -> Result<()> {
        (1..=count).try_for_each(|id| self.cluster.kill(&format!("dataserver-{id}")))
    }
}
