//! `quarry dev kill`, `pause`, `resume` and `start`: sends the action to the supervisor and waits
//! for it to take effect.

use super::control::{Reply, Request, ask};
use super::directory::DevDir;
use super::lock::{Holder, holder};
use super::log::log_tail;
use super::servers::{Action, ServerInfo, State};
use anyhow::{Context as _, Result, bail};
use quarry_command::context::Context;
use quarry_common::note;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A signal takes effect immediately unless the process hangs in the kernel.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Allows for a dataserver to wait for the metaservers, and for a metaserver to replay its log.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between progress notices during a slow start.
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);

/// Applies an action to a server and waits for it to take effect. `replaced` lists the data
/// directories to initialize as new disks on start.
///
/// # Errors
/// The cluster is not running with `--processes`, the server does not exist or is in the wrong
/// state, the action times out, or the server exits during startup.
pub fn apply(
    context: &Context,
    dev_dir: &DevDir,
    action: Action,
    name: &str,
    replaced: &[PathBuf],
) -> Result<()> {
    let absolute =
        |path: &PathBuf| std::path::absolute(path).with_context(|| path.display().to_string());
    let replaced: Vec<PathBuf> = replaced.iter().map(absolute).collect::<Result<_>>()?;
    for disk in &replaced {
        check_gone(disk)?;
    }
    let begin = Request::Act {
        action,
        server: name.to_owned(),
        replaced,
    };
    let before = find(servers(dev_dir, &Request::Status)?, name);
    let mut info = find(servers(dev_dir, &begin)?, name);
    let within = match action {
        Action::Start => START_TIMEOUT,
        Action::Kill | Action::Pause | Action::Resume => SIGNAL_TIMEOUT,
    };
    let until = Instant::now() + within;
    let mut notice_at = Instant::now() + NOTICE_INTERVAL;
    loop {
        let Some(server) = info else {
            bail!("server {name} is no longer in the cluster");
        };
        if action.is_done(server.state) {
            return if context.json {
                context.print_json(&serde_json::to_value(&server)?)
            } else {
                let process = before.as_ref().and_then(|before| before.pid).or(server.pid);
                context.print(&done(&server, action, process))
            };
        }
        if action == Action::Start && server.state == State::Dead {
            bail!(
                "{name} failed to start ({}){}",
                server.ended.as_deref().unwrap_or("exited"),
                log_excerpt(&server)
            );
        }
        if Instant::now() > until {
            bail!(
                "{name} is still {} after {} s{}",
                server.state,
                within.as_secs(),
                log_excerpt(&server)
            );
        }
        if Instant::now() > notice_at {
            report_slow_start(&server);
            notice_at += NOTICE_INTERVAL;
        }
        std::thread::sleep(Duration::from_millis(10));
        info = find(servers(dev_dir, &Request::Status)?, name);
    }
}

/// Checks that the directory of a lost disk is empty or missing.
fn check_gone(disk: &Path) -> Result<()> {
    let entries = std::fs::read_dir(disk).into_iter().flatten();
    let mut names = entries
        .filter_map(Result::ok)
        .map(|entry| entry.file_name());
    if names.any(|name| name != "lost+found") {
        bail!(
            "cannot replace disk {}: the directory is not empty; start the server without \
             --replace-disk, or empty the directory first",
            disk.display()
        );
    }
    Ok(())
}

fn done(server: &ServerInfo, action: Action, process: Option<u32>) -> String {
    let process = process.map_or(String::new(), |pid| format!(" (process {pid})"));
    match action {
        Action::Start => format!("{} is ready{process}\n", server.name),
        Action::Kill | Action::Pause | Action::Resume => {
            format!("{} is {}{process}\n", server.name, server.state)
        }
    }
}

fn log_excerpt(server: &ServerInfo) -> String {
    let Some(log) = &server.log else {
        return String::new();
    };
    let end = log_tail(log, server.log_from);
    let mut text = format!("; last lines of {}:\n{end}", log.display());
    if end.contains("--replace-disk") {
        let name = &server.name;
        text.push_str(&format!(
            "\n(in a development cluster, run 'quarry dev start {name} --replace-disk DIR')"
        ));
    }
    text
}

/// Reports that a server is slow to start, with its latest log line.
fn report_slow_start(server: &ServerInfo) {
    let Some(log) = &server.log else {
        return;
    };
    let end = log_tail(log, server.log_from);
    let last = end.lines().last().unwrap_or("nothing");
    note!(
        "quarry: dev: {} is still {}; last line of {}: {last}",
        server.name,
        server.state,
        log.display()
    );
}

fn find(servers: Vec<ServerInfo>, name: &str) -> Option<ServerInfo> {
    servers.into_iter().find(|server| server.name == name)
}

/// Sends a request to the supervisor and returns the state of all servers.
fn servers(dev_dir: &DevDir, request: &Request) -> Result<Vec<ServerInfo>> {
    let dir = dev_dir.dir().display();
    let place = dev_dir.dir_flag();
    let start = format!("'quarry dev --processes --detach{place}'");
    let pid = match holder(&dev_dir.lock())? {
        Holder::Nobody => bail!("no cluster is running in {dir}: start one with {start}"),
        Holder::Unknown => bail!("the cluster in {dir} is just starting: try again"),
        Holder::Process { pid, .. } => pid,
    };
    match ask(dev_dir, request)? {
        Some(Reply::Servers(servers)) => Ok(servers),
        Some(Reply::Refused(reason)) => bail!("{reason}"),
        None => bail!(
            "the cluster in {dir} runs in one process ({pid}), so its servers cannot be \
             controlled individually: run 'quarry dev stop{place}', then {start}"
        ),
    }
}
