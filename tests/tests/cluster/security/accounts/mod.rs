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
use quarry_tests::processes::Processes;
use quarry_tests::run::{json, stdout};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

/// A cluster, and the client files of its users.
struct Site {
    cluster: Processes<'static>,
    runtime: tokio::runtime::Runtime,
}

impl Site {
    fn start(metaservers: usize, dataservers: usize) -> Result<Site> {
        let mut cluster = Processes::temporary(metaservers, dataservers, &[])?;
        cluster.keep_logs();
        cluster.set("QUARRY_OUT_AFTER_SECONDS", "5");
        cluster.start_metaservers()?;
        cluster.start_dataservers()?;
        Ok(Site {
            cluster,
            runtime: tokio::runtime::Runtime::new()?,
        })
    }

    /// The client file with this label; `admin` is the first admin's.
    fn file(&self, label: &str) -> PathBuf {
        match label {
            "admin" => self.cluster.client_file(),
            _ => self.cluster.scratch().join(format!("{label}.toml")),
        }
    }

    /// A command line, split at spaces, that uses a client file.
    fn command(&self, label: &str, line: &str) -> Command {
        let mut command = self.cluster.quarry(line.split(' '));
        command.env("QUARRY_CLUSTER", self.file(label));
        command.current_dir(self.cluster.scratch());
        command
    }

    fn run(&self, label: &str, line: &str) -> Result<String> {
        stdout(&mut self.command(label, line))
    }

    fn json(&self, label: &str, line: &str) -> Result<Value> {
        json(self.command(label, line).arg("--json"))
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
