//! The files of a cluster in a scratch directory, and its real metaservers.

use crate::process::Process;
use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Options};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The disks of each host.
pub const DISKS: u32 = 12;

/// The timeout of every wait. It only ends a run that hangs.
pub const TIMEOUT: Duration = Duration::from_secs(600);

/// A server's port is one of these plus its id. All lie below the ephemeral range, so a restart finds its port free.
const METASERVER_PORTS: u32 = 17_400;
const METRICS_PORTS: u32 = 19_400;
const DATASERVER_PORTS: u32 = 20_000;

/// The options of all subcommands.
#[derive(Clone, clap::Args)]
pub struct Setup {
    /// The binary that runs the real servers
    #[arg(long, global = true, value_name = "BINARY", default_value = "quarry")]
    pub quarry: PathBuf,
    /// Where to create the scratch directory, instead of the system's temporary directory
    #[arg(long, global = true)]
    pub dir: Option<PathBuf>,
    /// Keep the scratch directory, with the servers' logs
    #[arg(long, global = true)]
    pub keep: bool,
}

/// A cluster. Dropping it kills the metaservers and removes the directory.
pub struct Site {
    /// Further flags of `quarry metaserver run`.
    pub flags: Vec<String>,
    quarry: PathBuf,
    metaservers: BTreeMap<u32, Process>,
    dir: PathBuf,
    scratch: Option<TempDir>,
}

/// Each rig has a loopback address of its own, so that several can run at once.
fn address(port: u32) -> SocketAddr {
    let ip = Ipv4Addr::from_bits(0x7f40_0000 | std::process::id());
    (ip, port as u16).into()
}

pub fn metaserver_address(id: u32) -> SocketAddr {
    address(METASERVER_PORTS + id)
}

pub fn dataserver_address(id: u32) -> SocketAddr {
    address(DATASERVER_PORTS + id)
}

impl Site {
    /// Runs `quarry cluster init`, and starts nothing.
    pub fn init(setup: &Setup, metaservers: u32, hosts: u32) -> Result<Site> {
        let parent = setup.dir.clone().unwrap_or_else(std::env::temp_dir);
        let mut dir = TempDir::with_prefix_in("quarry-rig.", parent)?;
        dir.disable_cleanup(setup.keep);
        if setup.keep {
            eprintln!("the cluster is in {}", dir.path().display());
        }
        let mut site = Site::reopen(setup, dir.path());
        site.scratch = Some(dir);
        let mut init = site.quarry();
        init.args(["cluster", "init", "--admin=rig"])
            .arg(site.dir());
        init.args((1..=metaservers).map(|id| format!("--metaserver={}", metaserver_address(id))));
        init.args((1..=hosts).map(|id| format!("--dataserver={}", dataserver_address(id))));
        init.args((1..=DISKS).map(|disk| format!("--disk=disk-{disk}")));
        output_of(&mut init)?;
        Ok(site)
    }

    /// A cluster that an earlier run has kept. Its directory is never removed.
    pub fn reopen(setup: &Setup, dir: &Path) -> Site {
        Site {
            flags: Vec::new(),
            quarry: setup.quarry.clone(),
            metaservers: BTreeMap::new(),
            dir: dir.to_owned(),
            scratch: None,
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A `quarry` command for this cluster, which leaves the user's own configuration alone.
    pub fn quarry(&self) -> Command {
        let mut command = Command::new(&self.quarry);
        command.env("QUARRY_CLUSTER", self.dir().join("client.toml"));
        for variable in ["XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"] {
            command.env(variable, self.dir().join("xdg"));
        }
        command
    }

    /// Runs a `quarry` command, and returns its standard output. Blocks.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        output_of(self.quarry().args(args))
    }

    /// Starts a real server of this role, without waiting for it.
    pub fn spawn(&self, role: &str, id: u32, flags: &[String]) -> Result<Process> {
        let mut command = self.quarry();
        let config = self.dir().join(format!("{role}-{id}/{role}.toml"));
        command
            .args([role, "run", "--config"])
            .arg(config)
            .args(flags);
        Process::spawn(&mut command, &self.log(role, id))
    }

    pub fn log(&self, role: &str, id: u32) -> PathBuf {
        self.dir().join(format!("{role}-{id}.log"))
    }

    pub fn start_metaserver(&mut self, id: u32) -> Result<()> {
        let mut flags = self.flags.clone();
        flags.push(format!("--metrics-listen={}", address(METRICS_PORTS + id)));
        let process = self.spawn("metaserver", id, &flags)?;
        self.metaservers.insert(id, process);
        Ok(())
    }

    pub fn kill_metaserver(&mut self, id: u32) {
        self.metaservers.remove(&id);
    }

    pub fn metaserver(&self, id: u32) -> Result<&Process> {
        let found = self.metaservers.get(&id);
        found.with_context(|| format!("metaserver {id} is not running"))
    }

    /// The ids of the running metaservers.
    pub fn running(&self) -> Vec<u32> {
        self.metaservers.keys().copied().collect()
    }

    pub fn client_file(&self) -> Result<ClientFile> {
        Ok(ClientFile::load(&self.dir().join("client.toml"))?)
    }

    /// Connects as the admin, once there is a leader.
    pub async fn client(&self) -> Result<Client> {
        Ok(Client::connect_on_demand(self.client_file()?, client_options()).await?)
    }

    /// A metaserver's metrics, in the text format of Prometheus. Blocks.
    pub fn metrics(&self, id: u32) -> Result<String> {
        self.metaserver(id)?;
        let mut stream = TcpStream::connect(address(METRICS_PORTS + id))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    }
}

/// Options with which a client outlasts an overloaded machine.
pub fn client_options() -> Options {
    Options {
        meta_deadline: TIMEOUT,
        data_deadline: TIMEOUT,
        ..Options::default()
    }
}

fn output_of(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} failed ({}): {errors}",
        output.status
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Polls until a condition holds, less often the longer that takes.
pub async fn wait_for(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let (began, mut noted) = (Instant::now(), Instant::now());
    while !holds().await? {
        let waited = began.elapsed();
        ensure!(waited < TIMEOUT, "timed out waiting for {what}");
        if noted.elapsed() >= Duration::from_secs(60) {
            eprintln!("still waiting for {what} after {} s", waited.as_secs());
            noted = Instant::now();
        }
        let pause = (waited / 10).clamp(Duration::from_millis(100), Duration::from_secs(1));
        tokio::time::sleep(pause).await;
    }
    Ok(())
}
