//! `quarry dev`: runs a whole cluster on this machine, in one process or in one process per server.

use crate::context::Context;
use crate::error::UsageError;
use anyhow::{Context as _, Result};
use clap::Subcommand;
use quarry_common::limits::SHARDS_MAX;
use quarry_deploy::dev::{self, DevDir, default_dir};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// Run a local cluster for development and testing
///
/// Starts metaservers and dataservers that keep their state in DIR, and prints a
/// message when the cluster is ready, usually within seconds. A later run reuses
/// the same state. Stop the cluster with Ctrl-C or 'quarry dev stop'.
///
/// By default all servers share one process. With --processes each server gets its
/// own, so you can simulate failures:
///
///   quarry dev --metaservers 3 --dataservers 5 --processes --detach
///   quarry dev status          # list meta-1..meta-3, data-1..data-5 and health
///   quarry dev kill meta-2     # simulate a crash
///   quarry metaserver status   # show the current leader
///   quarry dev start meta-2
///   quarry dev pause data-3    # simulate a hung machine
///   quarry dev resume data-3
///
/// A disk is marked out after 20 seconds down, instead of the usual ten minutes. As
/// in any cluster, deleted data stays on disk for five more minutes so that readers
/// can finish.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, verbatim_doc_comment)]
pub struct Dev {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    start: Start,
}

#[derive(Debug, clap::Args)]
pub struct Start {
    #[command(flatten)]
    place: DirArg,
    /// Number of metaservers in a new cluster [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    metaservers: Option<u32>,
    /// Number of dataservers in a new cluster [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    dataservers: Option<u32>,
    /// Number of disks per dataserver in a new cluster [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    disks: Option<u32>,
    /// Number of metadata shards; a later run can add more [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
    shards: Option<u32>,
    /// Run each server in its own process, logging to DIR/NAME.log
    ///
    /// The servers always exit with this command, even if it is killed. A
    /// server that exits unexpectedly is reported but not restarted.
    #[arg(long, verbatim_doc_comment)]
    processes: bool,
    /// Also run an HDFS gateway on this port of 127.0.0.1, such as 8020 (0: any free port)
    ///
    /// Every program on this machine can use it, without a token. Names that are
    /// not ordinary users of the cluster act as the user 'hadoop', which is
    /// created on first use and becomes the owner of /.
    #[arg(long, value_name = "PORT", verbatim_doc_comment)]
    hdfs: Option<u16>,
    /// Also run an S3 gateway on this port of 127.0.0.1, such as 9000 (0: any free port)
    ///
    /// The buckets are the directories in /. Clients need an access key from
    /// 'quarry user key add USER'.
    #[arg(long, value_name = "PORT", verbatim_doc_comment)]
    s3: Option<u16>,
    /// Serve the web dashboard on this port of 127.0.0.1 [default: 7480, or any port if that is taken]
    ///
    /// It is read-only and needs no login, so every user of this machine can see
    /// the names and sizes of all files.
    #[arg(long, value_name = "PORT", verbatim_doc_comment)]
    dashboard: Option<u16>,
    /// Do not serve the web dashboard
    #[arg(long, conflicts_with = "dashboard")]
    no_dashboard: bool,
    /// Serve /metrics, /healthz and /readyz of all servers over HTTP, such as on 127.0.0.1:9410
    #[arg(long, value_name = "IP:PORT", value_parser = quarry_monitor::http::parse_listen, conflicts_with = "processes")]
    metrics_listen: Option<SocketAddr>,
    /// Run in the background, logging to DIR/log, and return when the cluster is ready
    #[arg(long)]
    detach: bool,
    /// Internal: marks the process that --detach starts
    #[arg(long, hide = true, conflicts_with = "detach")]
    detached: bool,
}

#[derive(Debug, clap::Args)]
pub struct DirArg {
    /// State directory of the cluster [default: quarry/dev in the XDG data directory]
    #[arg(long, value_name = "DIR", value_parser = crate::parse::local::parser())]
    dir: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct ServerArgs {
    /// Server name from 'quarry dev status', such as meta-2 or data-3
    #[arg(value_name = "NAME")]
    server: String,
    #[command(flatten)]
    place: DirArg,
}

#[derive(Debug, clap::Args)]
struct Restart {
    #[command(flatten)]
    named: ServerArgs,
    /// Initialize this empty data directory as a new disk, replacing one that is permanently lost
    ///
    /// Applies only to dataservers. The server's other disks are not
    /// affected.
    #[arg(long, value_name = "DISK", verbatim_doc_comment)]
    replace_disk: Vec<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Stop the cluster and wait for it to exit
    Stop(DirArg),
    /// Show the cluster's servers and health
    ///
    /// Each server is running, starting (its process exists but is not ready yet),
    /// paused or dead. Exits with code 1 if the cluster is not running or cannot elect
    /// a leader.
    #[command(verbatim_doc_comment)]
    Status(DirArg),
    /// Kill a server to simulate a crash (needs --processes)
    ///
    /// Sends SIGKILL, as if the server had crashed or lost power, and waits for it to
    /// exit. Acknowledged writes remain on its disks. Restart it with
    /// 'quarry dev start NAME'.
    #[command(verbatim_doc_comment)]
    Kill(ServerArgs),
    /// Pause a server to simulate a hang (needs --processes)
    ///
    /// Sends SIGSTOP, so the server stops responding, as if its machine had hung or
    /// lost its network. After 'quarry dev resume NAME' it continues, unaware of the
    /// pause.
    #[command(verbatim_doc_comment)]
    Pause(ServerArgs),
    /// Resume a paused server
    Resume(ServerArgs),
    /// Restart a dead server and wait until it is ready
    Start(Restart),
}

impl Dev {
    /// Runs the command.
    ///
    /// # Errors
    /// The cluster is already running, cannot start, or fails.
    pub fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Some(Action::Stop(place)) => dev::stop(context, &place.dev_dir()?),
            Some(Action::Status(place)) => dev::status(context, &place.dev_dir()?),
            Some(Action::Kill(named)) => named.act(context, dev::Action::Kill, &[]),
            Some(Action::Pause(named)) => named.act(context, dev::Action::Pause, &[]),
            Some(Action::Resume(named)) => named.act(context, dev::Action::Resume, &[]),
            Some(Action::Start(start)) => {
                let replaced = &start.replace_disk;
                start.named.act(context, dev::Action::Start, replaced)
            }
            None => {
                let dev_dir = self.start.place.dev_dir()?;
                let wanted = dev::RequestedTopology {
                    metaservers: self.start.metaservers,
                    dataservers: self.start.dataservers,
                    disks: self.start.disks,
                    shards: self.start.shards,
                };
                let on_loopback = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                let mode = dev::RunMode {
                    processes: self.start.processes,
                    detached: self.start.detached,
                    hdfs: self.start.hdfs.map(on_loopback),
                    s3: self.start.s3.map(on_loopback),
                    dashboard: match (self.start.no_dashboard, self.start.dashboard) {
                        (true, _) => dev::Port::Off,
                        (false, None) => dev::Port::Default,
                        (false, Some(port)) => dev::Port::Given(port),
                    },
                    metrics: self.start.metrics_listen,
                };
                if self.start.detach {
                    dev::detach(context, &dev_dir, wanted, mode)
                } else {
                    dev::foreground(context, &dev_dir, wanted, mode)
                }
            }
        }
    }
}

impl ServerArgs {
    fn act(&self, context: &Context, action: dev::Action, replaced: &[PathBuf]) -> Result<()> {
        dev::apply(
            context,
            &self.place.dev_dir()?,
            action,
            &self.server,
            replaced,
        )
    }
}

impl DirArg {
    fn dev_dir(&self) -> Result<DevDir> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => default_dir()?,
        };
        let dir = std::path::absolute(&dir).with_context(|| format!("{}", dir.display()))?;
        if dir.to_str().is_none() {
            return Err(UsageError::new(format!(
                "invalid directory {}: the path must be valid UTF-8",
                dir.display()
            ))
            .into());
        }
        Ok(DevDir::new(dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::servers::{dataserver, metaserver};
    use quarry_deploy::dev::{RequestedTopology, Server};

    #[test]
    fn a_process_of_its_own_has_the_settings_of_a_server_in_the_same_process() {
        let folder = tempfile::tempdir().unwrap();
        let dev_dir = DevDir::new(folder.path().to_path_buf());
        let wanted = RequestedTopology {
            metaservers: Some(3),
            dataservers: Some(2),
            disks: Some(2),
            shards: None,
        };
        dev_dir.make().unwrap();
        let topology = dev_dir.load_or_create(wanted).unwrap();
        let authority = dev_dir.authority(&topology).unwrap();
        dev::write_seed(&dev_dir, &topology, &authority).unwrap();
        for (id, _) in topology.metaservers() {
            dev::write_config(&dev_dir, &topology, &authority, Server::Meta(id)).unwrap();
            let file = dev_dir.metaserver_dir(id).join("metaserver.toml");
            let settings = metaserver::Run::from_file(file).settings().unwrap();
            let (config, _) = dev_dir.metaserver(&authority, &topology, id).unwrap();
            assert_eq!(settings.server, config);
            let files = settings.files().unwrap();
            assert_eq!(files.seed, Some(topology.seed(&authority)));
            assert_eq!(files.authority.cluster(), authority.cluster());
        }
        for (id, _) in topology.dataserver_addresses() {
            dev::write_config(&dev_dir, &topology, &authority, Server::Data(id)).unwrap();
            let file = dev_dir.dataserver_dir(id).join("dataserver.toml");
            let settings = dataserver::Run::from_file(file).settings().unwrap();
            let (config, identity) = dev_dir.dataserver(&authority, &topology, id).unwrap();
            assert_eq!(settings.server, config);
            let read = quarry_deploy::server::load_identity(&settings.identity).unwrap();
            assert_eq!(read.name(), identity.name());
        }
    }
}
