//! Users, groups, gateways and revocation.

mod access_keys;
mod gateway;
mod groups;
mod import;
mod machines;
mod revocation;
mod roles;

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_tests::processes::{Net, Processes};
use quarry_tests::run::ok;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

/// A cluster of processes with its admin, and a directory for client files.
struct Site {
    cluster: Processes<'static>,
    runtime: tokio::runtime::Runtime,
    scratch: tempfile::TempDir,
}

impl Site {
    fn start(metaservers: usize, dataservers: usize) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(metaservers + dataservers)?;
        let (meta, data) = addresses.split_at(metaservers);
        let dir = scratch.path().join("cluster");
        let mut cluster = Processes::init_several(&dir, meta, data, Net::Here, &[])?;
        cluster.keep_logs();
        cluster.set("QUARRY_OUT_AFTER_SECONDS", "5");
        for (role, count) in [("metaserver", metaservers), ("dataserver", dataservers)] {
            let names: Vec<String> = (1..=count).map(|id| format!("{role}-{id}")).collect();
            cluster.start_several(&names)?;
        }
        Ok(Site {
            cluster,
            runtime: tokio::runtime::Runtime::new()?,
            scratch,
        })
    }

    /// The client file with this label; `admin` is the first admin's.
    fn file(&self, label: &str) -> PathBuf {
        match label {
            "admin" => self.cluster.client_file(),
            _ => self.scratch.path().join(format!("{label}.toml")),
        }
    }

    /// A command line, split at spaces, that uses a client file.
    fn command(&self, label: &str, line: &str) -> Command {
        let mut command = self.cluster.quarry(line.split(' '));
        command.env("QUARRY_CLUSTER", self.file(label));
        command.current_dir(self.scratch.path());
        command
    }

    fn run(&self, label: &str, line: &str) -> Result<String> {
        Ok(String::from_utf8(
            ok(&mut self.command(label, line))?.stdout,
        )?)
    }

    fn json(&self, label: &str, line: &str) -> Result<Value> {
        let printed = self.run(label, &format!("{line} --json"))?;
        Ok(serde_json::from_str(&printed)?)
    }

    /// Checks that a command fails with an error that contains `part`.
    fn refuses(&self, label: &str, line: &str, part: &str) -> Result<()> {
        let output = self.command(label, line).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        let is_refused = output.status.code() == Some(1) && said.contains(part);
        ensure!(is_refused, "{line}: expected '{part}': {output:?}");
        Ok(())
    }

    /// Adds a user whose client file has the name as its label.
    fn add(&self, name: &str, flags: &str) -> Result<()> {
        let line = format!("user add {name} --out {name}.toml {flags}");
        self.run("admin", line.trim_end()).map(drop)
    }

    fn connect(&self, label: &str) -> Result<Client> {
        let file = ClientFile::load(&self.file(label))?;
        Ok(self.runtime.block_on(Client::connect(file))?)
    }
}
