//! The supervisor of `quarry dev --processes`. It starts and signals one process per server and
//! reports unexpected exits. The servers always exit with the supervisor, even if it is killed.

use super::control::{self, Call, Reply, Request};
use super::directory::{DevDir, Topology};
use super::log::{log_len, log_tail};
use super::readiness::{is_retired, wait_until_ready};
use super::servers::{Action, Server, ServerInfo, State};
use crate::server::Stopped;
use anyhow::{Context as _, Result, anyhow, bail};
use quarry_client::ClientFile;
use quarry_command::error::{Interrupted, text};
use quarry_common::durable;
use quarry_common::identity::Authority;
use quarry_common::telemetry::LOG_VARIABLE;
use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal,
};
use serde::Serialize;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// A server still running this long after SIGTERM is killed. `quarry dev stop` waits longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Servers exit with a killed supervisor. This allows for a slow machine.
const ORPHAN_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between checks while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// All servers, running or not.
struct Processes<'a> {
    dev_dir: &'a DevDir,
    topology: &'a Topology,
    authority: Authority,
    /// The path of this executable. A restarted server runs the binary that is there at that time.
    program: PathBuf,
    all: Vec<Member>,
    /// Unexpected exits that have not been reported yet.
    deaths: Vec<(Server, String)>,
}

/// A server.
struct Member {
    server: Server,
    address: String,
    log: PathBuf,
    /// The log offset at which its latest process started writing.
    log_from: u64,
    running: Option<Running>,
    /// The exit status of its latest process.
    ended: Option<ExitStatus>,
}

/// A server's process. It is not reaped until this is dropped, so its pid cannot be reused.
struct Running {
    child: Child,
    is_ready: Arc<AtomicBool>,
    /// Whether it was asked to exit.
    is_ending: bool,
}

/// Starts the servers, calls `announce` when the cluster is ready, serves control requests until
/// `stopped`, and then stops the servers. Must be awaited on the main thread, because the servers
/// die with the thread that spawned them.
///
/// # Errors
/// A server exits during startup or stops with an error, the cluster is not ready in time, or
/// `announce` fails.
pub async fn run(
    dev_dir: &DevDir,
    topology: &Topology,
    file: ClientFile,
    announce: impl AsyncFnOnce() -> Result<()>,
    stopped: Stopped,
) -> Result<()> {
    let calls = control::listen(dev_dir)?;
    let mut processes = Processes::new(dev_dir, topology)?;
    let ran = processes.serve(file, announce, calls, stopped).await;
    let ended = processes.stop().await;
    std::fs::remove_file(dev_dir.control()).ok();
    ran.and(ended)
}

/// Waits for the servers of a killed supervisor to exit. Each holds a lock on its log.
///
/// # Errors
/// A server does not exit in time.
pub fn wait_for_orphans(dev_dir: &DevDir, topology: &Topology) -> Result<()> {
    let until = Instant::now() + ORPHAN_EXIT_TIMEOUT;
    for (server, _) in Server::all(topology) {
        let path = server.log(dev_dir);
        let Ok(log) = File::open(&path) else {
            continue;
        };
        while let Err(TryLockError::WouldBlock) = log.try_lock_shared() {
            if Instant::now() > until {
                bail!(
                    "{server} is still running from an earlier start: find its process with 'fuser {}'",
                    path.display()
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

impl<'a> Processes<'a> {
    fn new(dev_dir: &'a DevDir, topology: &'a Topology) -> Result<Processes<'a>> {
        let authority = dev_dir.authority(topology)?;
        write_seed(dev_dir, topology, &authority)?;
        let all = Server::all(topology)
            .into_iter()
            .map(|(server, address)| Member {
                server,
                address,
                log: server.log(dev_dir),
                log_from: 0,
                running: None,
                ended: None,
            });
        Ok(Processes {
            dev_dir,
            topology,
            authority,
            program: std::env::current_exe().context("cannot locate the quarry executable")?,
            all: all.collect(),
            deaths: Vec::new(),
        })
    }

    async fn serve(
        &mut self,
        file: ClientFile,
        announce: impl AsyncFnOnce() -> Result<()>,
        mut calls: mpsc::Receiver<Call>,
        mut stopped: Stopped,
    ) -> Result<()> {
        // Subscribe before spawning, so that no exit is missed.
        let mut children = signal(SignalKind::child())?;
        for at in 0..self.all.len() {
            self.start(at, &[])?;
        }
        let mut taking = pin!(wait_until_ready(file.clone(), self.topology));
        let mut retired = Vec::new();
        let mut takes_writes = false;
        let mut announce = Some(announce);
        loop {
            tokio::select! {
                () = &mut stopped => return match announce {
                    Some(_) => Err(Interrupted.into()),
                    None => Ok(()),
                },
                taken = &mut taking, if !takes_writes => {
                    taken?;
                    takes_writes = true;
                }
                // The servers announce readiness a moment later.
                () = tokio::time::sleep(POLL_INTERVAL), if takes_writes && announce.is_some() => {
                    let mut wanted = self.all.iter().filter(|member| !retired.contains(&member.server));
                    let are_running = wanted.all(|member| member.state() == State::Running);
                    if are_running && let Some(announce) = announce.take() {
                        announce().await?;
                    }
                }
                Some(call) = calls.recv() => {
                    self.reap();
                    let reply = self.reply(&call.request);
                    call.answer(reply);
                }
                _ = children.recv() => self.reap(),
            }
            for (server, death) in std::mem::take(&mut self.deaths) {
                match server {
                    _ if announce.is_none() => tracing::error!("{death}"),
                    Server::Data(id) if is_retired(file.clone(), id).await => {
                        tracing::warn!("running without {server}: it or its last disk was removed");
                        retired.push(server);
                    }
                    _ => bail!("{death}"),
                }
            }
        }
    }

    /// Builds a server's command and rewrites its configuration file.
    fn command(&self, server: Server) -> Result<Command> {
        let (role, file) = write_config(self.dev_dir, self.topology, &self.authority, server)?;
        let mut command = Command::new(&self.program);
        command.args([role, "run", "--config"]).arg(file);
        // Environment variables would override the file.
        for (variable, _) in std::env::vars_os() {
            if variable.as_bytes().starts_with(b"QUARRY_") && variable != LOG_VARIABLE {
                command.env_remove(variable);
            }
        }
        Ok(command)
    }

    /// Spawns a server that is not running. A dataserver initializes `replaced` as new disks.
    fn start(&mut self, at: usize, replaced: &[PathBuf]) -> Result<()> {
        let mut command = self.command(self.all[at].server)?;
        for disk in replaced {
            command.arg("--replace-disk").arg(disk);
        }
        let member = &mut self.all[at];
        let failed = || format!("cannot start {}", member.server);
        let log = OpenOptions::new()
            .append(true)
            .create(true)
            .open(&member.log);
        let log = log.with_context(|| format!("cannot write {}", member.log.display()))?;
        // The server inherits the lock with the file and holds it until it exits: see
        // `wait_for_orphans`.
        log.try_lock().with_context(failed)?;
        member.log_from = log_len(&member.log);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log);
        // Only the supervisor receives Ctrl-C, and it stops the servers in order.
        command.process_group(0);
        let parent = getpid();
        let end_with_parent = move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // The parent may have died before the call above.
            if getppid() == Some(parent) {
                Ok(())
            } else {
                Err(std::io::Error::from(rustix::io::Errno::SRCH))
            }
        };
        // SAFETY: between fork and exec the closure makes two system calls, and neither allocates
        // nor locks.
        unsafe { command.pre_exec(end_with_parent) };
        let mut child = command.spawn().with_context(failed)?;
        let is_ready = Arc::new(AtomicBool::new(false));
        if let Some(output) = child.stdout.take() {
            let is_ready = Arc::clone(&is_ready);
            std::thread::spawn(move || listen_for_ready(output, &is_ready));
        }
        member.ended = None;
        member.running = Some(Running {
            child,
            is_ready,
            is_ending: false,
        });
        Ok(())
    }

    fn reply(&mut self, request: &Request) -> Reply {
        if let Request::Act {
            action,
            server,
            replaced,
        } = request
            && let Err(reason) = self.act(*action, server, replaced)
        {
            return Reply::Refused(reason);
        }
        Reply::Servers(self.all.iter().map(Member::info).collect())
    }

    fn act(&mut self, action: Action, name: &str, replaced: &[PathBuf]) -> Result<(), String> {
        let names: Vec<String> = self
            .all
            .iter()
            .map(|member| member.server.to_string())
            .collect();
        let Some(at) = names.iter().position(|there| there == name) else {
            return Err(format!(
                "unknown server '{name}': expected one of {}",
                names.join(", ")
            ));
        };
        let member = &mut self.all[at];
        if !replaced.is_empty() && matches!(member.server, Server::Meta(_)) {
            return Err(format!(
                "{name} is a metaserver: --replace-disk applies only to dataservers"
            ));
        }
        action.check(name, member.state(), &self.dev_dir.dir_flag())?;
        let done = match action {
            Action::Kill => member.end(Signal::KILL),
            Action::Pause => member.signal(Signal::STOP),
            Action::Resume => member.signal(Signal::CONT),
            Action::Start => self.start(at, replaced),
        };
        done.map_err(|error| text(&error))
    }

    /// Reaps the processes that have exited.
    fn reap(&mut self) {
        let place = self.dev_dir.dir_flag();
        for member in &mut self.all {
            let Some(running) = &mut member.running else {
                continue;
            };
            let Ok(Some(status)) = running.child.try_wait() else {
                continue;
            };
            if !running.is_ending {
                let name = member.server;
                let death = format!(
                    "{name} exited unexpectedly ({status}); restart it with 'quarry dev start \
                     {name}{place}'; last lines of {}:\n{}",
                    member.log.display(),
                    log_tail(&member.log, member.log_from)
                );
                self.deaths.push((name, death));
            }
            member.ended = Some(status);
            member.running = None;
        }
    }

    /// Stops all servers. Dataservers go first, so that the metaservers still record the writes
    /// that they acknowledge while stopping.
    ///
    /// # Errors
    /// A server does not stop, or exits with an error.
    async fn stop(&mut self) -> Result<()> {
        let until = Instant::now() + STOP_TIMEOUT;
        let mut wrong = Vec::new();
        for are_metaservers in [false, true] {
            let is_one = |member: &Member| {
                member.running.is_some()
                    && matches!(member.server, Server::Meta(_)) == are_metaservers
            };
            let stopping: Vec<usize> = (0..self.all.len())
                .filter(|at| is_one(&self.all[*at]))
                .collect();
            for at in &stopping {
                self.all[*at].end(Signal::TERM)?;
                // A paused process handles SIGTERM only once it continues.
                self.all[*at].signal(Signal::CONT)?;
            }
            let mut are_killed = false;
            while self.all.iter().any(is_one) {
                if Instant::now() > until && !are_killed {
                    are_killed = true;
                    for member in self.all.iter_mut().filter(|member| is_one(member)) {
                        member.end(Signal::KILL)?;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                self.reap();
            }
            let members = stopping.iter().map(|at| &self.all[*at]);
            wrong.extend(members.filter_map(Member::exit_error));
        }
        if wrong.is_empty() { Ok(()) } else { Err(anyhow!("{}", wrong.join("\n"))) }
    }
}

impl Drop for Processes<'_> {
    fn drop(&mut self) {
        for running in self.all.iter_mut().filter_map(|all| all.running.as_mut()) {
            // Only after an error of `stop`.
            running.child.kill().ok();
            running.child.wait().ok();
        }
    }
}

impl Member {
    fn state(&self) -> State {
        let Some(running) = &self.running else {
            return State::Dead;
        };
        // Read the actual state, since any process may have sent a signal.
        if is_stopped(running.child.id()) {
            State::Paused
        } else if running.is_ready.load(Ordering::Acquire) {
            State::Running
        } else {
            State::Starting
        }
    }

    fn info(&self) -> ServerInfo {
        ServerInfo {
            name: self.server.to_string(),
            server: self.server.id(),
            address: self.address.clone(),
            pid: self.running.as_ref().map(|running| running.child.id()),
            state: self.state(),
            ended: self.ended.map(|status| status.to_string()),
            log: Some(self.log.clone()),
            log_from: self.log_from,
        }
    }

    fn signal(&mut self, signal: Signal) -> Result<()> {
        if let Some(running) = &self.running {
            kill_process(Pid::from_child(&running.child), signal)
                .with_context(|| format!("cannot send a signal to {}", self.server))?;
        }
        Ok(())
    }

    /// Sends a terminating signal and marks the exit as expected.
    fn end(&mut self, signal: Signal) -> Result<()> {
        if let Some(running) = &mut self.running {
            running.is_ending = true;
        }
        self.signal(signal)
    }

    /// Describes an abnormal exit after SIGTERM, if there was one.
    fn exit_error(&self) -> Option<String> {
        let status = self.ended?;
        // It may not have installed its SIGTERM handler yet.
        if status.success() || status.signal() == Some(Signal::TERM.as_raw()) {
            return None;
        }
        let name = self.server;
        let log = self.log.display();
        Some(if status.signal() == Some(Signal::KILL.as_raw()) {
            format!("{name} did not stop in time and was killed (stored data is safe); see {log}")
        } else {
            format!("{name} stopped with {status}; see {log}")
        })
    }
}

/// Drains a server's standard output. The first line announces readiness.
fn listen_for_ready(output: ChildStdout, is_ready: &AtomicBool) {
    for _line in BufReader::new(output).lines().map_while(Result::ok) {
        is_ready.store(true, Ordering::Release);
    }
}

/// Whether a process is stopped by a signal: state `T` in proc(5), after the name in parentheses.
fn is_stopped(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, rest)| rest);
    state.is_some_and(|state| state.starts_with('T'))
}

fn write(path: &Path, settings: &impl Serialize) -> Result<()> {
    let text = format!(
        "# Generated by 'quarry dev --processes' and overwritten at each start.\n{}",
        toml::to_string(settings)?
    );
    durable::replace(path, text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Writes the seed that the metaservers' configuration files name.
///
/// # Errors
/// The file cannot be written.
pub fn write_seed(dev_dir: &DevDir, topology: &Topology, authority: &Authority) -> Result<()> {
    write(&dev_dir.seed(), &topology.seed(authority))
}

/// Writes a server's configuration file, with the same settings as in single-process mode. Returns the server's
/// subcommand and the file.
///
/// # Errors
/// The identity cannot be read or renewed, or the file cannot be written.
pub fn write_config(
    dev_dir: &DevDir,
    topology: &Topology,
    authority: &Authority,
    server: Server,
) -> Result<(&'static str, PathBuf)> {
    #[derive(Serialize)]
    struct Settings<'a, C> {
        identity: &'a Path,
        #[serde(skip_serializing_if = "Option::is_none")]
        authority: Option<PathBuf>,
        #[serde(skip_serializing_if = "Option::is_none")]
        seed: Option<PathBuf>,
        #[serde(flatten)]
        config: C,
    }
    let (role, dir) = match server {
        Server::Meta(id) => {
            let dir = dev_dir.metaserver_dir(id);
            let (config, _) = dev_dir.metaserver(authority, topology, id)?;
            let settings = Settings {
                identity: &dir.join("identity.pem"),
                authority: Some(dev_dir.authority_path()),
                seed: Some(dev_dir.seed()),
                config,
            };
            write(&dir.join("metaserver.toml"), &settings)?;
            ("metaserver", dir)
        }
        Server::Data(id) => {
            let dir = dev_dir.dataserver_dir(id);
            let (config, _) = dev_dir.dataserver(authority, topology, id)?;
            let settings = Settings {
                identity: &dir.join("identity.pem"),
                authority: None,
                seed: None,
                config,
            };
            write(&dir.join("dataserver.toml"), &settings)?;
            ("dataserver", dir)
        }
    };
    Ok((role, dir.join(format!("{role}.toml"))))
}

#[cfg(test)]
mod tests {
    use super::super::directory::RequestedTopology;
    use super::*;

    #[test]
    fn a_start_waits_for_a_server_of_an_earlier_one() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().to_path_buf());
        dev_dir.make().unwrap();
        let topology = dev_dir
            .load_or_create(RequestedTopology::default())
            .unwrap();
        wait_for_orphans(&dev_dir, &topology).unwrap();
        let log =
            File::create(Server::Data(topology.servers().next().unwrap()).log(&dev_dir)).unwrap();
        log.lock().unwrap();
        // The child has the only handle to the file.
        let mut earlier = Command::new("sleep").arg("60").stderr(log).spawn().unwrap();
        let begun = Instant::now();
        let lives = Duration::from_millis(300);
        std::thread::spawn(move || {
            std::thread::sleep(lives);
            earlier.kill().unwrap();
            earlier.wait().unwrap();
        });
        wait_for_orphans(&dev_dir, &topology).unwrap();
        assert!(begun.elapsed() >= lives, "it did not wait");
    }
}
