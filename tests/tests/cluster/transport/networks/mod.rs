//! Clusters on real networks: with unreliable DNS, long distances, or no IPv6.

mod distance;
mod dns;
mod ipv6;

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::{ok, tool, wait_until};
use rustix::thread::UnshareFlags;
use serde_json::Value;
use std::process::Command;

const METASERVERS: [&str; 3] = ["metaserver-1", "metaserver-2", "metaserver-3"];

/// Moves this thread, and all that it starts, into new mount and network namespaces. These tests change the resolver
/// and sysctls, so they do not rely on the test runner's isolation.
fn isolate() -> Result<()> {
    // SAFETY: only unsharing the file descriptor table is unsafe, and these flags do not.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::NEWNET) }?;
    tool("mount", ["--make-rprivate", "/"])?;
    tool("ip", ["link", "set", "lo", "up"]).map(drop)
}

/// Makes the admin's commands.
struct Admin<'a>(&'a dyn Fn(&[&str]) -> Command);

impl Admin<'_> {
    fn json(&self, args: &[&str]) -> Result<Value> {
        let output = ok((self.0)(args).arg("--json"))?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Waits until all three metaservers vote and have caught up. Returns the leader's name.
    fn wait_for_metaservers(&self) -> Result<String> {
        let mut all = Vec::new();
        wait_until("three metaservers are in step", || {
            // Fails while too few are reachable.
            let status = self.json(&["metaserver", "status"]).unwrap_or_default();
            all = status.as_array().cloned().unwrap_or_default();
            let is_good = |one: &Value| one["role"] == "leads" || one["role"] == "follows";
            Ok(all.len() == 3 && all.iter().all(is_good))
        })?;
        let leader = all.iter().find(|one| one["leads"] == true);
        Ok(format!(
            "metaserver-{}",
            leader.context("no leader")?["server"]
        ))
    }

    /// Stores a file that is too large to be inline, and reads it back.
    fn put_and_get(&self, path: &str) -> Result<()> {
        let bytes = path.repeat(20_000);
        let local = tempfile::NamedTempFile::new()?;
        std::fs::write(&local, &bytes)?;
        ok(&mut (self.0)(&[
            "put",
            local.path().to_str().context("utf-8")?,
            path,
        ]))?;
        let back = ok(&mut (self.0)(&["cat", path]))?.stdout;
        ensure!(back == bytes.as_bytes(), "other bytes came back");
        Ok(())
    }
}

fn put_and_get(cluster: &Processes<'_>, path: &str) -> Result<()> {
    Admin(&|args| cluster.quarry(args)).put_and_get(path)
}
