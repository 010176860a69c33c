//! Certificates renew themselves, are reported before they expire, and can be issued offline.

mod clients;
mod renewal;
mod revival;

use anyhow::{Context, Result, ensure};
use quarry_client::ClientFile;
use quarry_common::identity::{Credential, Identity};
use quarry_tests::clocks::FalseClock;
use quarry_tests::mounts::Mount;
use quarry_tests::processes::Processes;
use quarry_tests::run::{ok, wait_until};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The contents of test files: too long to be stored inline.
static DATA: [u8; 100_000] = [7; 100_000];

/// A cluster with two dataservers, whose servers and clients share one false clock.
struct Cluster {
    processes: Processes<'static>,
    servers: Vec<String>,
    clock: FalseClock,
    day: u32,
    scratch: tempfile::TempDir,
}

impl Cluster {
    /// Starts the servers and stores [`DATA`] as `/data`.
    fn start(metaservers: usize) -> Result<Cluster> {
        let scratch = tempfile::tempdir()?;
        let clock = FalseClock::new(&scratch.path().join("clock"))?;
        let dir = scratch.path().join("cluster");
        let mut processes = Processes::on_free_ports(&dir, metaservers, 2, &["--admin", "root"])?;
        for (variable, value) in clock.variables() {
            processes.set(variable, value.leak());
        }
        let named = |role, count| (1..=count).map(move |id| format!("{role}-{id}"));
        let servers: Vec<String> = named("metaserver", metaservers)
            .chain(named("dataserver", 2))
            .collect();
        processes.start_several(&servers)?;
        let cluster = Cluster {
            processes,
            servers,
            clock,
            day: 0,
            scratch,
        };
        fs::write(cluster.at("data"), DATA)?;
        cluster.run("put data /data")?;
        Ok(cluster)
    }

    fn at(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn set_day(&mut self, day: u32) -> Result<()> {
        self.day = day;
        self.clock.set((day * DAY).as_secs() as i64)
    }

    fn now(&self) -> SystemTime {
        SystemTime::now() + self.day * DAY
    }

    /// A command of the admin, in the scratch directory and on the false clock.
    fn quarry(&self, line: &str) -> Command {
        let mut command = self.processes.quarry(line.split(' '));
        command
            .envs(self.clock.variables())
            .current_dir(self.scratch.path());
        command
    }

    fn run(&self, line: &str) -> Result<Vec<u8>> {
        Ok(ok(&mut self.quarry(line))?.stdout)
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_slice(
            &self.run(&format!("--json {line}"))?,
        )?)
    }

    /// Mounts the cluster with the client file `NAME.toml`, by default a copy of the admin's.
    fn mount(&self, name: &str) -> Result<Mount> {
        let file = self.at(&format!("{name}.toml"));
        if !file.exists() {
            fs::copy(self.processes.client_file(), file)?;
        }
        let command = self.quarry(&format!("--cluster {name}.toml mount"));
        Mount::new(command, &self.at(name))
    }

    /// The certificates in the servers' identity files.
    fn stored(&self) -> Result<Vec<Credential>> {
        let folders = self
            .servers
            .iter()
            .map(|server| self.processes.folder(server));
        folders.map(|folder| of_server(&folder)).collect()
    }

    /// Waits until no server's certificate is due, nor that of the given client files.
    fn wait_for_renewals(&self, clients: &[&str]) -> Result<()> {
        wait_until(&format!("all have renewed on day {}", self.day), || {
            let mut all = self.stored()?;
            for name in clients {
                all.push(of_client(&self.at(name))?);
            }
            Ok(all.iter().all(|one| self.now() < one.renew_at()))
        })
    }

    /// The lines of `quarry status` that mention a certificate.
    fn warnings(&self) -> Result<Vec<String>> {
        let status = self.json("status")?;
        let problems = status["problems"]
            .as_array()
            .context("a list of problems")?;
        let problems = problems.iter().filter_map(Value::as_str);
        let warnings = problems.filter(|problem| problem.contains("certificate"));
        Ok(warnings.map(str::to_owned).collect())
    }
}

fn of_server(folder: &Path) -> Result<Credential> {
    Ok(Identity::load(&folder.join("identity.pem"))?
        .credential()
        .clone())
}

fn of_client(file: &Path) -> Result<Credential> {
    Ok(ClientFile::load(file)?.identity()?.credential().clone())
}

/// Runs a command that must fail with an error that contains all `parts`. Returns its standard output.
fn fails(mut command: Command, parts: &[&str]) -> Result<Vec<u8>> {
    let output = command.output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(1), "{command:?}: {error}");
    ensure!(parts.iter().all(|part| error.contains(part)), "{error}");
    Ok(output.stdout)
}
