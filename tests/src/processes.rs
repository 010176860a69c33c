//! A cluster as `quarry cluster init` creates it: one process, directory and configuration file for each server.

use crate::cluster::start_and_wait;
use crate::hosts::Hosts;
use crate::logs;
use crate::network::Cable;
use crate::run::{json, ok, quarry, refused, stdout, wait_until};
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The host of the clients of [`Net::Hosts`].
pub const CLIENTS: &str = "clients";

/// The number of lines of a server's log that are shown after a failure.
const LOG_SHOWN: usize = 40;

/// The ports of servers. They are below the ephemeral range, so no client or probe takes one while its server is down.
const FIRST_PORT: u32 = 20_000;
const PORT_COUNT: u32 = 10_000;

/// Where servers and clients run.
#[derive(Clone, Debug)]
pub enum Net<'a> {
    /// All on this host.
    Here,
    /// The servers at one end, the clients at the other.
    Cable(&'a Cable),
    /// Each server on the host of its name, the clients on the host [`CLIENTS`].
    Hosts(Arc<Hosts>),
}

impl Net<'_> {
    fn on_server(&self, server: &str, program: &Path) -> Command {
        match self {
            Net::Here => Command::new(program),
            Net::Cable(cable) => cable.on_servers(program),
            Net::Hosts(hosts) => hosts.on(server, program),
        }
    }

    fn on_clients(&self) -> Command {
        match self {
            Net::Here => Command::new(quarry()),
            Net::Cable(cable) => cable.on_clients(&quarry()),
            Net::Hosts(hosts) => hosts.on(CLIENTS, &quarry()),
        }
    }
}

/// The running servers. They are killed when it is dropped.
#[derive(Debug)]
pub struct Processes<'a> {
    dir: PathBuf,
    net: Net<'a>,
    program: PathBuf,
    running: BTreeMap<String, Child>,
    settings: Vec<(&'static str, &'static str)>,
    keeps_logs: bool,
    prints_logs: bool,
    /// The addresses that [`Processes::init_several`] was given.
    metaservers: Vec<String>,
    dataservers: Vec<String>,
    scratch: Option<tempfile::TempDir>,
}

impl<'a> Processes<'a> {
    /// Creates the certificates and configurations in the new directory `dir`: a metaserver at `addresses[0]` and
    /// dataservers at the others. No server is started.
    pub fn init(dir: &Path, addresses: &[String], cable: Option<&'a Cable>) -> Result<Self> {
        Processes::init_with(dir, addresses, cable, &[])
    }

    /// Initializes a cluster with further arguments of `quarry cluster init`.
    pub fn init_with(
        dir: &Path,
        addresses: &[String],
        cable: Option<&'a Cable>,
        more: &[&str],
    ) -> Result<Self> {
        let (metaserver, dataservers) = addresses.split_at(1.min(addresses.len()));
        let net = cable.map_or(Net::Here, Net::Cable);
        Processes::init_several(dir, metaserver, dataservers, net, more)
    }

    /// Initializes a cluster with these metaservers and dataservers.
    pub fn init_several(
        dir: &Path,
        metaservers: &[String],
        dataservers: &[String],
        net: Net<'a>,
        more: &[&str],
    ) -> Result<Self> {
        let mut cluster = Processes::open(dir, net);
        cluster.create(metaservers, dataservers, more)?;
        cluster.metaservers = metaservers.to_vec();
        cluster.dataservers = dataservers.to_vec();
        Ok(cluster)
    }

    /// Initializes a cluster with this many servers, on free ports of this host.
    pub fn on_free_ports(
        dir: &Path,
        metaservers: usize,
        dataservers: usize,
        more: &[&str],
    ) -> Result<Self> {
        let addresses = Processes::free_addresses(metaservers + dataservers)?;
        let (meta, data) = addresses.split_at(metaservers);
        Processes::init_several(dir, meta, data, Net::Here, more)
    }

    /// Initializes a cluster in a temporary directory, which is deleted with it.
    pub fn temporary(metaservers: usize, dataservers: usize, more: &[&str]) -> Result<Self> {
        let scratch = tempfile::tempdir()?;
        let dir = scratch.path().join("cluster");
        let mut cluster = Processes::on_free_ports(&dir, metaservers, dataservers, more)?;
        cluster.scratch = Some(scratch);
        Ok(cluster)
    }

    /// The directory of a [temporary](Processes::temporary) cluster, which also takes the test's own files.
    pub fn scratch(&self) -> &Path {
        let scratch = self.scratch.as_ref();
        scratch.expect("only a temporary cluster has one").path()
    }

    /// The metaservers' initial addresses. Empty after [`Processes::open`].
    pub fn metaserver_addresses(&self) -> &[String] {
        &self.metaservers
    }

    /// The dataservers' initial addresses. Empty after [`Processes::open`].
    pub fn dataserver_addresses(&self) -> &[String] {
        &self.dataservers
    }

    /// The cluster in `dir`, which exists already or is created by [`Processes::create`]. No server is started.
    pub fn open(dir: &Path, net: Net<'a>) -> Self {
        Processes {
            dir: dir.to_owned(),
            net,
            program: quarry(),
            running: BTreeMap::new(),
            settings: Vec::new(),
            keeps_logs: false,
            prints_logs: false,
            metaservers: Vec::new(),
            dataservers: Vec::new(),
            scratch: None,
        }
    }

    /// Runs `quarry cluster init` with these servers and further arguments.
    pub fn create(
        &self,
        metaservers: &[String],
        dataservers: &[String],
        more: &[&str],
    ) -> Result<()> {
        let mut init = Command::new(&self.program);
        init.args(["cluster", "init"]).arg(&self.dir).args(more);
        for address in metaservers {
            init.args(["--metaserver", address]);
        }
        for address in dataservers {
            init.args(["--dataserver", address]);
        }
        ok(&mut init).map(drop)
    }

    /// Selects the binary that creates the cluster and runs the servers that are started from now on.
    pub fn set_program(&mut self, program: PathBuf) {
        self.program = program;
    }

    /// Unused addresses on this host, which differ from those of earlier calls.
    pub fn free_addresses(count: usize) -> Result<Vec<String>> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // Processes that share a network namespace start at different ports.
        let start = (std::process::id() % PORT_COUNT) * 101;
        let candidates = (0..PORT_COUNT).map(|_| {
            let offset = (start + NEXT.fetch_add(1, Ordering::Relaxed)) % PORT_COUNT;
            format!("127.0.0.1:{}", FIRST_PORT + offset)
        });
        let free = candidates.filter(|address| {
            UdpSocket::bind(address.as_str()).is_ok() && TcpListener::bind(address.as_str()).is_ok()
        });
        let found: Vec<String> = free.take(count).collect();
        ensure!(found.len() == count, "too few ports are free");
        Ok(found)
    }

    /// Sets an environment variable for the servers and commands that are started from now on.
    pub fn set(&mut self, variable: &'static str, value: &'static str) {
        self.settings.push((variable, value));
    }

    /// Writes the log of each server that is started from now on to the file `log` in its directory.
    pub fn keep_logs(&mut self) {
        self.keeps_logs = true;
    }

    /// Prints the end of each running server's log when the cluster is dropped. The test runner shows it after a failure.
    pub fn print_logs_when_dropped(&mut self) {
        self.prints_logs = true;
    }

    /// The path of a file in the cluster's directory, for a command line.
    pub fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// The directory of a server, such as `metaserver-1` or `dataserver-2`.
    pub fn folder(&self, server: &str) -> PathBuf {
        self.dir.join(server)
    }

    /// The command that runs a server, each in a failure domain of its own.
    pub fn command(&self, server: &str) -> Command {
        let mut command = self.net.on_server(server, &self.program);
        let role = server.split('-').next().unwrap_or(server);
        let config = self.folder(server).join(format!("{role}.toml"));
        command.args([role, "run", "--config"]).arg(config);
        command
            .env("QUARRY_LOG", "error")
            .envs(self.settings.iter().copied());
        if role == "dataserver" {
            command.args(["--host", server]);
        }
        command
    }

    /// The last lines of a server's log, if it is kept.
    pub fn end_of_log(&self, server: &str) -> String {
        // A server that never started has no log.
        let log = fs::read_to_string(self.folder(server).join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let end = lines.len().saturating_sub(LOG_SHOWN);
        format!("== {server}\n{}", lines[end..].join("\n"))
    }

    fn command_with_log(&self, server: &str) -> Result<Command> {
        let mut command = self.command(server);
        let kept = logs::new_path(server);
        if self.keeps_logs {
            let log = self.folder(server).join("log");
            if let Some(kept) = kept.filter(|_| !log.exists()) {
                std::os::unix::fs::symlink(kept, &log)?;
            }
            logs::redirect(&mut command, &log)?;
        } else if let Some(kept) = kept {
            logs::redirect(&mut command, &kept)?;
        }
        Ok(command)
    }

    /// Starts a server and waits until it is ready.
    pub fn start(&mut self, server: &str) -> Result<()> {
        self.start_several(&[server])
    }

    /// Starts a server with further arguments and waits until it is ready.
    pub fn start_with(&mut self, server: &str, args: &[&str]) -> Result<()> {
        ensure!(!self.running.contains_key(server), "{server} runs already");
        let mut command = self.command_with_log(server)?;
        let process = start_and_wait(command.args(args));
        let process = process.with_context(|| self.end_of_log(server))?;
        self.running.insert(server.to_owned(), process);
        Ok(())
    }

    /// Starts several at once and waits until all are ready.
    pub fn start_several<S: AsRef<str>>(&mut self, servers: &[S]) -> Result<()> {
        let mut starting = Vec::new();
        for server in servers.iter().map(AsRef::as_ref) {
            ensure!(!self.running.contains_key(server), "{server} runs already");
            let mut command = self.command_with_log(server)?;
            let start = std::thread::spawn(move || start_and_wait(&mut command));
            starting.push((server, start));
        }
        // Register every started process before returning an error, so that none is leaked.
        let mut failed = Ok(());
        for (server, start) in starting {
            match start.join().expect("it returns errors") {
                Ok(process) => {
                    self.running.insert(server.to_owned(), process);
                }
                Err(error) => failed = Err(error.context(self.end_of_log(server))),
            }
        }
        failed
    }

    /// Starts the initial metaservers at once and waits until all are ready.
    pub fn start_metaservers(&mut self) -> Result<()> {
        self.start_role("metaserver", self.metaservers.len())
    }

    /// Starts the initial dataservers at once and waits until all are ready.
    pub fn start_dataservers(&mut self) -> Result<()> {
        self.start_role("dataserver", self.dataservers.len())
    }

    fn start_role(&mut self, role: &str, count: usize) -> Result<()> {
        let names: Vec<String> = (1..=count).map(|id| format!("{role}-{id}")).collect();
        self.start_several(&names)
    }

    /// Starts the metaserver and then this many dataservers.
    pub fn start_all(&mut self, dataservers: u32) -> Result<()> {
        self.start("metaserver-1")?;
        (1..=dataservers).try_for_each(|number| self.start(&format!("dataserver-{number}")))
    }

    /// Waits until every metaserver votes. A new one is ready earlier, and cannot vote until it has caught up.
    pub fn wait_until_all_vote(&self) -> Result<()> {
        wait_until("all metaservers vote", || {
            let listed = self.quarry(["metaserver", "status", "--json"]).output()?;
            // The command fails while too few metaservers respond.
            let all: Vec<Value> = serde_json::from_slice(&listed.stdout).unwrap_or_default();
            let votes = |one: &Value| one["role"] == "leads" || one["role"] == "follows";
            Ok(listed.status.success() && !all.is_empty() && all.iter().all(votes))
        })
    }

    /// Kills one server.
    pub fn kill(&mut self, server: &str) -> Result<()> {
        self.kill_all(&[server])
    }

    /// Kills several servers at once, so that none observes the failure of another.
    pub fn kill_all<S: AsRef<str>>(&mut self, servers: &[S]) -> Result<()> {
        for server in servers {
            self.signal(server.as_ref(), Signal::KILL)?;
        }
        for server in servers {
            let process = self.running.remove(server.as_ref());
            process.context("it does not run")?.wait()?;
        }
        Ok(())
    }

    /// Stops a server with SIGTERM, and waits until it has exited.
    pub fn stop(&mut self, server: &str) -> Result<()> {
        let mut process = self.running.remove(server).context("it does not run")?;
        rustix::process::kill_process(Pid::from_child(&process), Signal::TERM)?;
        let status = process.wait()?;
        ensure!(status.success(), "{server} stopped with {status}");
        Ok(())
    }

    /// Sends a running server a signal.
    pub fn signal(&self, server: &str, signal: Signal) -> Result<()> {
        let process = self.running.get(server).context("it does not run")?;
        Ok(rustix::process::kill_process(
            Pid::from_child(process),
            signal,
        )?)
    }

    /// The process of a running server.
    pub fn pid(&self, server: &str) -> Result<u32> {
        let process = self.running.get(server).context("it does not run")?;
        Ok(process.id())
    }

    /// The names of the running servers.
    pub fn running(&self) -> Vec<String> {
        self.running.keys().cloned().collect()
    }

    /// The admin's client file.
    pub fn client_file(&self) -> PathBuf {
        self.dir.join("client.toml")
    }

    /// A `quarry` command of the admin, on the host of the clients.
    pub fn quarry<A: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Command {
        let mut command = self.net.on_clients();
        command
            .args(args)
            .envs(self.settings.iter().copied())
            .env("QUARRY_CLUSTER", self.client_file())
            .env("XDG_CONFIG_HOME", self.dir.join("xdg"));
        command
    }

    /// Runs a `quarry` command of the admin to its end; fails with its output unless it succeeds.
    pub fn ok<A: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Result<Output> {
        ok(&mut self.quarry(args))
    }

    /// Runs a command with `--json`, and parses its output.
    pub fn json(&self, args: &[&str]) -> Result<Value> {
        json(self.quarry(args).arg("--json"))
    }

    /// Runs a command line, split at spaces, that must succeed. Returns its standard output.
    pub fn run(&self, line: &str) -> Result<String> {
        stdout(&mut self.quarry(line.split_whitespace()))
    }

    /// Runs a command line with `--json`, and parses its output.
    pub fn run_json(&self, line: &str) -> Result<Value> {
        self.json(&Vec::from_iter(line.split_whitespace()))
    }

    /// The parsed output of a command line with `--json`, whatever its exit code.
    pub fn report(&self, line: &str) -> Result<Value> {
        let output = self
            .quarry(line.split_whitespace())
            .arg("--json")
            .output()?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("{line}: {output:?}"))
    }

    /// Runs a command line that must fail with `expected` in its standard error.
    pub fn refuses(&self, line: &str, expected: &str) -> Result<()> {
        refused(&mut self.quarry(line.split_whitespace()), expected)
    }
}

impl Drop for Processes<'_> {
    fn drop(&mut self) {
        if self.prints_logs {
            for server in self.running.keys() {
                eprintln!("{}", self.end_of_log(server));
            }
        }
        for process in self.running.values_mut() {
            // It may have exited already.
            process.kill().ok();
            process.wait().ok();
        }
    }
}
