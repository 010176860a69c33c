//! Metaservers have slow disks, change their addresses, join and leave, and are restored.

mod addresses;
mod cancelling;
mod runbooks;
mod settings;
mod slow_disks;

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::{Net, Processes};
use serde_json::Value;
use std::fs;
use std::path::Path;

const THREE: [&str; 3] = ["metaserver-1", "metaserver-2", "metaserver-3"];

/// A cluster with one dataserver.
struct Site {
    cluster: Processes<'static>,
    addresses: Vec<String>,
    scratch: tempfile::TempDir,
}

impl Site {
    /// Creates the files, and starts nothing.
    fn new(metaservers: usize) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let (addresses, data) = (
            Processes::free_addresses(metaservers)?,
            Processes::free_addresses(1)?,
        );
        let dir = scratch.path().join("cluster");
        let mut cluster = Processes::init_several(&dir, &addresses, &data, Net::Here, &[])?;
        cluster.keep_logs();
        cluster.set(
            "XDG_STATE_HOME",
            dir.join("xdg").display().to_string().leak(),
        );
        Ok(Site {
            cluster,
            addresses,
            scratch,
        })
    }

    fn start_metaservers(&mut self) -> Result<()> {
        self.cluster.start_several(&THREE[..self.addresses.len()])?;
        self.cluster.wait_until_all_vote()
    }

    /// The path of a file in the cluster's directory.
    fn path(&self, name: &str) -> String {
        self.cluster.folder(name).display().to_string()
    }

    /// Runs a command line that must succeed, and returns its output.
    fn ok(&self, line: &str) -> Result<String> {
        Ok(String::from_utf8(self.cluster.ok(line.split(' '))?.stdout)?)
    }

    fn refused(&self, line: &str, expected: &str) -> Result<()> {
        let output = self.cluster.quarry(line.split(' ')).output()?;
        let said = format!("{output:?}");
        ensure!(
            !output.status.success() && said.contains(expected),
            "{line}: {said}"
        );
        Ok(())
    }

    /// The output of a command line with `--json`, whatever its exit code.
    fn json(&self, line: &str) -> Result<Value> {
        let output = self
            .cluster
            .quarry(line.split(' '))
            .arg("--json")
            .output()?;
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    /// The leader's entry in `quarry metaserver status`.
    fn leader(&self) -> Result<Value> {
        let all = self.json("metaserver status")?;
        let leader = all
            .as_array()
            .into_iter()
            .flatten()
            .find(|one| one["leads"] == true);
        leader.cloned().with_context(|| format!("no leader: {all}"))
    }
}

impl Drop for Site {
    /// The test runner shows this after a failure.
    fn drop(&mut self) {
        for server in self.cluster.running() {
            eprintln!("{}", self.cluster.end_of_log(&server));
        }
    }
}

fn replace_in(file: impl AsRef<Path>, old: &str, new: &str) -> Result<()> {
    let text = fs::read_to_string(&file)?;
    ensure!(
        text.contains(old),
        "no {old} in {}",
        file.as_ref().display()
    );
    Ok(fs::write(file, text.replace(old, new))?)
}
