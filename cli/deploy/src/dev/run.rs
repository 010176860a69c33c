//! Starts a development cluster, in the foreground or detached, and announces that it is ready.

use super::control::{Request, ask};
use super::dashboard::{self, Port};
use super::directory::{DevDir, RequestedTopology, Topology};
use super::gateways::Gateway;
use super::lock::{Holder, Lock, holder};
use super::log::{log_len, log_tail};
use super::readiness::{READY_TIMEOUT, add_shards, is_retired, wait_until_ready};
use super::{hdfs, processes, s3};
use crate::server::bootstrap_marker::BootstrapMarker;
use crate::server::{self, Stopped};
use anyhow::{Context as _, Result, anyhow, bail};
use quarry_admin::text::format::counted;
use quarry_client::ClientFile;
use quarry_command::context::Context;
use quarry_command::context::runtime::readiness::announce;
use quarry_command::context::runtime::run_client;
use quarry_command::error::Interrupted;
use quarry_common::identity::renewal::Renewer;
use quarry_common::net::Endpoint;
use quarry_common::note;
use quarry_common::task;
use quarry_dashboard::Dashboard;
use quarry_dataserver::Dataserver;
use quarry_metaserver::Metaserver;
use quarry_monitor::Exporter;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The servers of a cluster.
struct Servers {
    metaservers: Vec<Metaserver>,
    dataservers: Vec<Dataserver>,
}

/// How a cluster runs.
#[derive(Clone, Copy, Debug)]
pub struct RunMode {
    /// Whether each server runs in a process of its own.
    pub processes: bool,
    /// Whether the current process was started by `--detach`.
    pub detached: bool,
    /// The address of the HDFS gateway, if there is one.
    pub hdfs: Option<SocketAddr>,
    /// The address of the S3 gateway, if there is one.
    pub s3: Option<SocketAddr>,
    /// The port of the dashboard.
    pub dashboard: Port,
    /// The address of the metrics endpoint, if there is one.
    pub metrics: Option<SocketAddr>,
}

/// Runs the cluster until SIGTERM or Ctrl-C.
///
/// # Errors
/// Another process is running it, or it cannot start.
pub fn foreground(
    context: &Context,
    dev_dir: &DevDir,
    wanted: RequestedTopology,
    mode: RunMode,
) -> Result<()> {
    if mode.detached {
        // Detach from the caller's terminal.
        rustix::process::setsid().context("cannot detach from the terminal")?;
    }
    dev_dir.make()?;
    let Some(mut lock) = Lock::take(&dev_dir.lock())? else {
        return Err(in_use(dev_dir)?);
    };
    let topology = dev_dir.load_or_create(wanted)?;
    processes::wait_for_orphans(dev_dir, &topology)?;
    Gateway::Hdfs.record_address(dev_dir, None)?;
    Gateway::S3.record_address(dev_dir, None)?;
    dashboard::record_port(dev_dir, Port::Off)?;
    // Held until everything has ended.
    let lock = &mut lock;
    server::run(async move |stopped: Stopped| {
        let _exporter = mode.metrics.map(Exporter::start).transpose()?;
        let authority = dev_dir.authority(&topology)?;
        let file = dev_dir.renewed_client_file(&authority, &topology)?;
        let health = mode.metrics.map(|_| {
            let all = file.metaservers.iter();
            let all = all.map(|one| (one.id, one.address.clone())).collect();
            let authority = dev_dir.authority(&topology)?;
            anyhow::Ok(quarry_dashboard::HealthMetrics::start(authority, all)?)
        });
        let _health = health.transpose()?;
        // Nobody may run a command for a year, so the admin's files are renewed from here.
        for path in [dev_dir.client_file()]
            .into_iter()
            .chain(ClientFile::default_path())
        {
            let endpoint = Endpoint::client(Arc::new(file.identity()?))?;
            let stored = [ClientFile::identity_file(&path)];
            task::spawn(Renewer::new(endpoint, stored, dev_dir.authority(&topology)?).run());
        }
        // The gateways stop first, while the servers can still answer their last calls.
        let (started, mut gateways) = tokio::sync::mpsc::unbounded_channel::<Stopped>();
        let (serving, running_dashboard) = tokio::sync::oneshot::channel::<Option<Dashboard>>();
        let stopped: Stopped = Box::pin(async move {
            stopped.await;
            drop(running_dashboard);
            while let Ok(stop_gateway) = gateways.try_recv() {
                stop_gateway.await;
            }
        });
        let ready = async || {
            let mut mode = mode;
            if let Some(count) = wanted.shards {
                Box::pin(add_shards(file.clone(), count)).await?;
            }
            if let Some(listen) = mode.hdfs {
                let (address, stop) = Box::pin(hdfs::start(file.clone(), listen)).await?;
                started.send(stop).ok();
                mode.hdfs = Some(address);
                Gateway::Hdfs.record_address(dev_dir, mode.hdfs)?;
            }
            if let Some(listen) = mode.s3 {
                let (address, stop) = Box::pin(s3::start(file.clone(), listen)).await?;
                started.send(stop).ok();
                mode.s3 = Some(address);
                Gateway::S3.record_address(dev_dir, mode.s3)?;
            }
            let (running, port) = dashboard::start(
                mode.dashboard,
                dev_dir.authority(&topology)?,
                &file,
                dev_dir.dir(),
            )?;
            serving.send(running).ok();
            mode.dashboard = port;
            dashboard::record_port(dev_dir, port)?;
            let place = publish(dev_dir, &file)?;
            lock.set_ready()?;
            let pid = std::process::id();
            announce(&ready_text(context, dev_dir, &topology, &place, pid, mode));
            anyhow::Ok(())
        };
        let ran = if mode.processes {
            let ran = processes::run(dev_dir, &topology, file.clone(), ready, stopped);
            Box::pin(ran).await
        } else {
            let ran = run_in_process(dev_dir, &topology, file.clone(), ready, stopped);
            Box::pin(ran).await
        };
        ran?;
        if !mode.detached && !context.json {
            context.print("stopped\n").ok();
        }
        Ok(())
    })
}

/// Runs all servers in this process until `stopped`.
async fn run_in_process(
    dev_dir: &DevDir,
    topology: &Topology,
    file: ClientFile,
    announce: impl AsyncFnOnce() -> Result<()>,
    mut stopped: Stopped,
) -> Result<()> {
    let servers = tokio::select! {
        started = Box::pin(start(dev_dir, topology, file)) => started?,
        () = &mut stopped => return Err(Interrupted.into()),
    };
    announce().await?;
    stopped.await;
    stop(servers).await
}

async fn start(dev_dir: &DevDir, topology: &Topology, file: ClientFile) -> Result<Servers> {
    let authority = dev_dir.authority(topology)?;
    let seed = topology.seed(&authority);
    let mut metaservers = Vec::new();
    for (server, _) in topology.metaservers() {
        let (config, identity) = dev_dir.metaserver(&authority, topology, server)?;
        let authority = dev_dir.authority(topology)?;
        let marker = BootstrapMarker::new(server, &dev_dir.seed(), &seed, &config.dir);
        marker.check()?;
        let started = Metaserver::start(config, identity, authority, Some(seed.clone())).await;
        metaservers.push(started.map_err(|error| with_ports(dev_dir, error))?);
        marker.write();
    }
    let mut settings = Vec::new();
    for server in topology.servers() {
        settings.push((server, dev_dir.dataserver(&authority, topology, server)?));
    }
    let mut starting = tokio::task::JoinSet::new();
    for (server, (config, identity)) in settings {
        starting
            .spawn(async move { (server, Box::pin(Dataserver::start(config, identity)).await) });
    }
    let mut dataservers = Vec::new();
    for (server, started) in starting.join_all().await {
        match started {
            Ok(dataserver) => dataservers.push(dataserver),
            Err(error) if is_retired(file.clone(), server).await => {
                tracing::warn!("running without dataserver {server}: {error}");
            }
            Err(error) => return Err(with_ports(dev_dir, error)),
        }
    }
    wait_until_ready(file, topology).await?;
    Ok(Servers {
        metaservers,
        dataservers,
    })
}

fn with_ports(dev_dir: &DevDir, error: quarry_common::Error) -> anyhow::Error {
    let hint = format!(
        "(ports are configured in {})",
        dev_dir.dir().join("dev.toml").display()
    );
    anyhow!("{error} {hint}")
}

/// Stops dataservers first, so that the metaservers still record the writes that they acknowledge
/// while stopping.
async fn stop(servers: Servers) -> Result<()> {
    for dataserver in servers.dataservers {
        dataserver.stop().await?;
    }
    for metaserver in servers.metaservers {
        metaserver.stop().await?;
    }
    Ok(())
}

/// Installs the client file as the user's default unless there is one already.
fn publish(dev_dir: &DevDir, file: &ClientFile) -> Result<ClientFileLocation> {
    let usual = ClientFile::default_path()?;
    match ClientFile::load(&usual) {
        Ok(there) if there.cluster == file.cluster => {
            // Same cluster: replace the old certificate with the renewed one.
            if there.user == file.user && there.identity != file.identity {
                file.save(&usual)?;
            }
            Ok(ClientFileLocation::Default(usual))
        }
        Err(_) if !usual.exists() => {
            file.save(&usual)?;
            Ok(ClientFileLocation::Default(usual))
        }
        // Leave another cluster's file, or an unreadable one, untouched.
        Ok(_) | Err(_) => Ok(ClientFileLocation::Explicit(dev_dir.client_file(), usual)),
    }
}

/// Where commands find the cluster's client file.
enum ClientFileLocation {
    /// In the XDG config directory, with no flag needed.
    Default(PathBuf),
    /// Only at the first path. The second, in the XDG config directory, belongs to another cluster.
    Explicit(PathBuf, PathBuf),
}

/// Returns the announcement that the cluster is ready, as JSON or as text.
fn ready_text(
    context: &Context,
    dev_dir: &DevDir,
    topology: &Topology,
    found: &ClientFileLocation,
    pid: u32,
    mode: RunMode,
) -> String {
    if context.json {
        format!(
            "{:#}\n",
            announcement_json(dev_dir, topology, found, pid, mode)
        )
    } else {
        announcement(dev_dir, topology, found, pid, mode)
    }
}

fn announcement_json(
    dev_dir: &DevDir,
    topology: &Topology,
    found: &ClientFileLocation,
    pid: u32,
    mode: RunMode,
) -> Value {
    json!({
        "ready": true,
        "pid": pid,
        "metaservers": topology.metaserver_ports.len(),
        "dataservers": topology.dataservers,
        "disks_each": topology.disks,
        "processes": mode.processes,
        "dir": dev_dir.dir(),
        "client_file": dev_dir.client_file(),
        "found_without_name": matches!(found, ClientFileLocation::Default(_)),
        "log": mode.detached.then(|| dev_dir.log()),
        "hdfs": mode.hdfs.map(|address| format!("hdfs://{address}")),
        "s3": mode.s3.map(|address| format!("http://{address}")),
        "dashboard": mode.dashboard.url(),
    })
}

fn announcement(
    dev_dir: &DevDir,
    topology: &Topology,
    found: &ClientFileLocation,
    pid: u32,
    mode: RunMode,
) -> String {
    let disks = match topology.disks {
        1 => String::new(),
        disks => format!(" with {disks} disks each"),
    };
    let mut text = format!(
        "the cluster is ready: {}, {}{disks}, process {pid}\n  state        {}\n",
        counted(
            topology.metaserver_ports.len() as u64,
            "metaserver",
            "metaservers"
        ),
        counted(topology.dataservers.into(), "dataserver", "dataservers"),
        dev_dir.dir().display()
    );
    if topology.metaserver_ports.len().is_multiple_of(2) {
        let fewer = topology.metaserver_ports.len() - 1;
        text.push_str(&format!(
            "  note         an even number of metaservers tolerates no more failures than {fewer}\n"
        ));
    }
    let command = match found {
        ClientFileLocation::Default(path) => {
            text.push_str(&format!(
                "  client file  {} (also {})\n",
                dev_dir.client_file().display(),
                path.display()
            ));
            "quarry".to_owned()
        }
        ClientFileLocation::Explicit(path, other) => {
            text.push_str(&format!(
                "  client file  {}\n  \
                 note         {} is for another cluster and was not changed.\n               \
                 To use this cluster: export QUARRY_CLUSTER={}\n",
                path.display(),
                other.display(),
                path.display()
            ));
            format!("quarry --cluster {}", path.display())
        }
    };
    text.push_str(&format!(
        "  try          echo hello | {command} put - /hello.txt && {command} cat /hello.txt\n"
    ));
    text.extend(
        mode.dashboard
            .url()
            .map(|url| format!("  dashboard    {url}\n")),
    );
    text.extend(mode.hdfs.map(hdfs::announcement));
    text.extend(
        mode.s3
            .map(|address| s3::announcement(address, &command, &topology.admin)),
    );
    let place = dev_dir.dir_flag();
    if mode.processes {
        text.push_str(&format!(
            "  test faults  quarry dev kill data-1{place} (also pause, resume, start; see quarry dev status{place})\n  \
             server logs  {}/NAME.log\n",
            dev_dir.dir().display()
        ));
    }
    let stop = format!("quarry dev stop{place}");
    text.push_str(&if mode.detached {
        format!(
            "  log          {}\n  stop         {stop}\n",
            dev_dir.log().display()
        )
    } else {
        format!("  stop         Ctrl-C, or {stop}\n")
    });
    text
}

fn in_use(dev_dir: &DevDir) -> Result<anyhow::Error> {
    let who = match holder(&dev_dir.lock())? {
        Holder::Process { pid, .. } => format!("process {pid}"),
        Holder::Unknown | Holder::Nobody => "another process".to_owned(),
    };
    let dir = dev_dir.dir().display();
    Ok(anyhow!(
        "{who} is already running the cluster in {dir}: stop it with 'quarry dev stop --dir \
         {dir}', or use another --dir"
    ))
}

/// Starts the cluster in the background and waits until it is ready. Succeeds if a matching cluster
/// is already running.
///
/// # Errors
/// The cluster cannot start. The message quotes the end of its log.
pub fn detach(
    context: &Context,
    dev_dir: &DevDir,
    wanted: RequestedTopology,
    asked: RunMode,
) -> Result<()> {
    dev_dir.make()?;
    let mut child = None;
    let log_from = log_len(&dev_dir.log());
    let until = Instant::now() + READY_TIMEOUT + Duration::from_secs(10);
    loop {
        match holder(&dev_dir.lock())? {
            Holder::Process { pid, ready: true } => {
                let topology = dev_dir
                    .topology()?
                    .with_context(|| format!("{}: dev.toml is missing", dev_dir.dir().display()))?;
                dev_dir.check(&topology, wanted)?;
                let mode = RunMode {
                    processes: ask(dev_dir, &Request::Status)?.is_some(),
                    detached: true,
                    hdfs: Gateway::Hdfs.recorded_address(dev_dir),
                    s3: Gateway::S3.recorded_address(dev_dir),
                    dashboard: dashboard::recorded_port(dev_dir),
                    metrics: asked.metrics,
                };
                dashboard::check_running(dev_dir, asked.dashboard, mode.dashboard)?;
                if asked.metrics.is_some() && child.is_none() {
                    note!(
                        "quarry: the cluster is already running, so --metrics-listen has no effect"
                    );
                }
                Gateway::Hdfs.check_running(dev_dir, asked.hdfs, mode.hdfs)?;
                Gateway::S3.check_running(dev_dir, asked.s3, mode.s3)?;
                if asked.processes && !mode.processes {
                    bail!(
                        "the cluster in {} is already running in one process ({pid}): stop it \
                         first with 'quarry dev stop{}'",
                        dev_dir.dir().display(),
                        dev_dir.dir_flag()
                    );
                }
                let file = ClientFile::load(&dev_dir.client_file())?;
                if let Some(count) = wanted.shards.filter(|_| child.is_none()) {
                    run_client(Box::pin(add_shards(file.clone(), count)))?;
                }
                let place = publish(dev_dir, &file)?;
                return context.print(&ready_text(context, dev_dir, &topology, &place, pid, mode));
            }
            Holder::Nobody if child.is_none() => {
                if let Some(topology) = dev_dir.topology()? {
                    dev_dir.check(&topology, wanted)?;
                }
                child = Some(spawn(dev_dir, wanted, asked)?);
            }
            Holder::Nobody | Holder::Unknown | Holder::Process { .. } => {}
        }
        if let Some(child) = &mut child
            && let Some(ended) = child.try_wait()?
        {
            bail!(
                "the cluster did not start ({ended}); last lines of its log:\n{}",
                log_tail(&dev_dir.log(), log_from)
            );
        }
        if Instant::now() > until {
            bail!(
                "the cluster is not ready after {} s; last lines of its log:\n{}",
                READY_TIMEOUT.as_secs(),
                log_tail(&dev_dir.log(), log_from)
            );
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn spawn(dev_dir: &DevDir, wanted: RequestedTopology, mode: RunMode) -> Result<Child> {
    let path = dev_dir.log();
    let log = std::fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(&path);
    let log = log.with_context(|| format!("cannot write {}", path.display()))?;
    let mut command =
        Command::new(std::env::current_exe().context("cannot locate the quarry executable")?);
    command
        .args(["dev", "--detached", "--dir"])
        .arg(dev_dir.dir());
    if let Some(count) = wanted.metaservers {
        command.arg("--metaservers").arg(count.to_string());
    }
    if let Some(count) = wanted.dataservers {
        command.arg("--dataservers").arg(count.to_string());
    }
    if let Some(count) = wanted.disks {
        command.arg("--disks").arg(count.to_string());
    }
    if let Some(count) = wanted.shards {
        command.arg("--shards").arg(count.to_string());
    }
    if mode.processes {
        command.arg("--processes");
    }
    if let Some(address) = mode.hdfs {
        command.arg("--hdfs").arg(address.port().to_string());
    }
    if let Some(address) = mode.s3 {
        command.arg("--s3").arg(address.port().to_string());
    }
    command.args(mode.dashboard.flags());
    if let Some(address) = mode.metrics {
        command.arg("--metrics-listen").arg(address.to_string());
    }
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    if let Some(Ok(log)) = std::env::var_os("QUARRY_AUDIT_LOG").map(std::path::absolute) {
        command.env("QUARRY_AUDIT_LOG", log);
    }
    // Do not keep the caller's working directory busy: it may need to be unmounted.
    command.current_dir("/");
    command.spawn().context("cannot start the cluster process")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology() -> Topology {
        Topology {
            cluster: "0".repeat(32),
            dataservers: 1,
            disks: 1,
            metaserver_ports: vec![1],
            dataserver_ports: vec![2],
            admin: "anna".into(),
        }
    }

    #[test]
    fn the_announcement_says_ready_and_how_to_go_on() {
        let dev_dir = DevDir::new("/d".into());
        let found = ClientFileLocation::Explicit("/d/client.toml".into(), "/c".into());
        let mode = RunMode {
            processes: true,
            detached: true,
            hdfs: Some(([127, 0, 0, 1], 8020).into()),
            s3: Some(([127, 0, 0, 1], 9000).into()),
            dashboard: Port::Given(7480),
            metrics: None,
        };
        let object = announcement_json(&dev_dir, &topology(), &found, 7, mode);
        assert_eq!(object["pid"], 7);
        assert_eq!(object["client_file"], "/d/client.toml");
        assert_eq!(object["found_without_name"], false);
        let text = announcement(&dev_dir, &topology(), &found, 7, mode);
        for part in [
            "dev kill data-1 --dir /d",
            "/d/NAME.log",
            "ready",
            "/d/client.toml",
            "put - /hello.txt",
            "dev stop --dir /d",
            "/d/log",
            "process 7",
            "http://127.0.0.1:7480/",
            "fs.defaultFS=hdfs://127.0.0.1:8020",
            "--endpoint-url http://127.0.0.1:9000",
            "export $(quarry --cluster /d/client.toml user key add anna)",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
