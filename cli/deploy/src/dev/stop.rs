//! `quarry dev stop` and `quarry dev status`, which find the cluster through its lock file.

use super::control::{Reply, Request, ask};
use super::directory::DevDir;
use super::lock::{Holder, holder, stop_holder};
use super::servers::{self, Server, ServerInfo, State};
use anyhow::{Result, bail};
use quarry_admin::no_leader::{NoLeader, require_quorum};
use quarry_admin::status;
use quarry_client::{Client, ClientFile, Options};
use quarry_command::context::Context;
use quarry_command::error::Reported;
use quarry_common::wire::meta::MetaserverStatus;
use serde_json::json;
use std::time::Duration;

/// How long a cluster may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Stops the cluster and waits for it to exit. Succeeds if it is not running.
///
/// # Errors
/// The process cannot be signalled or does not exit.
pub fn stop(context: &Context, dev_dir: &DevDir) -> Result<()> {
    let stopped = match holder(&dev_dir.lock())? {
        Holder::Nobody => None,
        Holder::Unknown => bail!(
            "the cluster in {} is just starting: try again",
            dev_dir.dir().display()
        ),
        Holder::Process { pid, .. } => {
            stop_holder(&dev_dir.lock(), pid, STOP_TIMEOUT)?;
            Some(pid)
        }
    };
    if context.json {
        let object = json!({ "stopped": stopped.is_some(), "pid": stopped, "dir": dev_dir.dir() });
        return context.print_json(&object);
    }
    context.print(&match stopped {
        Some(pid) => format!("stopped (process {pid})\n"),
        None => format!("no cluster is running in {}\n", dev_dir.dir().display()),
    })
}

/// Prints whether the cluster is running, its servers and its health.
///
/// # Errors
/// [`Reported`] if it is not running or cannot elect a leader.
pub fn status(context: &Context, dev_dir: &DevDir) -> Result<()> {
    let dir = dev_dir.dir().display();
    let (pid, ready) = match holder(&dev_dir.lock())? {
        Holder::Process { pid, ready } => (Some(pid), ready),
        Holder::Unknown => (None, false),
        Holder::Nobody => {
            let made = dev_dir.topology()?.is_some();
            if context.json {
                context
                    .print_json(&json!({ "running": false, "dir": dev_dir.dir(), "made": made }))?;
            } else if made {
                context.print(&format!(
                    "not running; start the cluster with 'quarry dev --dir {dir} --detach'\n"
                ))?;
            } else {
                context.print(&format!("there is no cluster in {dir} yet; create one with 'quarry dev --dir {dir} --detach'\n"))?;
            }
            return Err(Reported.into());
        }
    };
    let (servers, processes) = servers_of(dev_dir, pid, ready)?;
    if context.json {
        let cluster = ready.then(|| cluster_report(context, dev_dir)).transpose();
        let (cluster, leads) = match cluster {
            Ok(info) => (info.as_ref().map(status::json).transpose()?, true),
            Err(error) => match error.downcast_ref::<NoLeader>() {
                Some(no_leader) => (Some(status::no_leader_json(no_leader)), false),
                None => return Err(error),
            },
        };
        context.print_json(&json!({
            "running": true, "ready": ready, "pid": pid, "dir": dev_dir.dir(), "client_file": dev_dir.client_file(),
            "processes": processes, "servers": servers, "cluster": cluster,
            "dashboard": super::dashboard::recorded_port(dev_dir).url(),
        }))?;
        return if leads { Ok(()) } else { Err(Reported.into()) };
    }
    let pid = pid.map_or("a process".to_owned(), |pid| format!("process {pid}"));
    let does = if ready { "is running" } else { "is starting" };
    let table = servers::text(&servers);
    context.print(&format!("{pid} {does} the cluster in {dir}\n\n{table}"))?;
    if !ready {
        return Ok(());
    }
    context.print("\n")?;
    let info = cluster_report(context, dev_dir).map_err(|error| context.report_no_leader(error))?;
    context.print(&status::text(&info))?;
    context.print(&membership_changes(&servers, &info.metaservers))
}

/// Fetches the cluster's status from the leader.
fn cluster_report(context: &Context, dev_dir: &DevDir) -> Result<status::ClusterReport> {
    let file = ClientFile::load(&dev_dir.client_file())?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let ask = async |client: &Client| Ok(status::ClusterReport::of(client).await?);
    let found = (dev_dir.client_file(), file.clone());
    let asked = context.with_client_of(found, Options::default(), ask);
    runtime.block_on(require_quorum(&file, asked))
}

/// Describes the metaservers that were removed from or added to the cluster since its creation.
fn membership_changes(servers: &[ServerInfo], members: &[MetaserverStatus]) -> String {
    let metaservers = servers
        .iter()
        .filter(|server| server.name.starts_with("meta-"));
    let metaservers: Vec<&ServerInfo> = metaservers.collect();
    let mut text = String::new();
    for gone in &metaservers {
        if !members.iter().any(|member| member.id == gone.server) {
            text.push_str(&format!(
                "{} was removed from the cluster and takes no part in it, even if it is running\n",
                gone.name
            ));
        }
    }
    for member in members {
        if !metaservers.iter().any(|server| server.server == member.id) {
            text.push_str(&format!(
                "metaserver {} at {} was added to the cluster and is not managed by 'quarry dev'\n",
                member.id, member.address
            ));
        }
    }
    text
}

/// Returns all servers, and whether each has its own process.
fn servers_of(dev_dir: &DevDir, pid: Option<u32>, ready: bool) -> Result<(Vec<ServerInfo>, bool)> {
    match ask(dev_dir, &Request::Status)? {
        Some(Reply::Servers(servers)) => return Ok((servers, true)),
        Some(Reply::Refused(reason)) => bail!("{reason}"),
        None => {}
    }
    // The cluster may not have been created yet.
    let all = dev_dir
        .topology()?
        .iter()
        .flat_map(Server::all)
        .collect::<Vec<_>>();
    let info = all.into_iter().map(|(server, address)| ServerInfo {
        name: server.to_string(),
        server: server.id(),
        address,
        pid,
        state: if ready { State::Running } else { State::Starting },
        ended: None,
        log: None,
        log_from: 0,
    });
    Ok((info.collect(), false))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ServerId;

    #[test]
    fn membership_changes_are_reported() {
        let runs = |id| ServerInfo {
            name: format!("meta-{id}"),
            server: ServerId(id),
            address: format!("127.0.0.1:{id}"),
            pid: Some(7),
            state: State::Running,
            ended: None,
            log: None,
            log_from: 0,
        };
        let member = |id| MetaserverStatus {
            id: ServerId(id),
            address: format!("127.0.0.1:{id}"),
            votes: true,
            leads: false,
            standing: None,
        };
        let servers = [1, 2, 3].map(runs);
        assert_eq!(membership_changes(&servers, &[1, 2, 3].map(member)), "");
        let text = membership_changes(&servers, &[2, 3, 6].map(member));
        assert!(text.starts_with("meta-1 was removed"), "{text}");
        assert!(
            text.contains("\nmetaserver 6 at 127.0.0.1:6 was added"),
            "{text}"
        );
    }
}
