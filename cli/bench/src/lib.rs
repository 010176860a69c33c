//! `quarry bench`: measures the cluster and compares the results with this machine's hardware limits.
//!
//! This crate is internal to Quarry, and its API may change in any release.

mod cpu;
mod drive;
mod events;
mod fill;
mod limits;
mod link;
mod meta;
mod rename;
mod report;
mod scan;
mod small;
mod stream;

use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use cpu::Processes;
use drive::Meter;
use events::EventCounters;
use limits::Limits;
use quarry_admin::future::LocalFuture;
use quarry_admin::text::format::counted;
use quarry_client::Client;
use quarry_command::context::{Context, interruptible};
use quarry_common::note;
use quarry_common::task;
use quarry_common::wire::meta::Status;
use report::Report;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Benchmark the cluster and compare it with this machine's hardware limits
///
/// The benchmarks write, read, small, meta and rename run in their own directory, /bench-..., and remove it at the end.
/// CPU time and context switches cover this process and all servers that run on this machine.
#[derive(Debug, clap::Args)]
pub struct Bench {
    #[command(subcommand)]
    action: Action,
    /// Directory for measuring the local disk [default: next to one of the cluster's disks on this machine]
    #[arg(long, global = true, value_name = "DIR", value_parser = quarry_command::parse::local::parser())]
    scratch: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Action {
    #[command(flatten)]
    Cluster(Workload),
    /// Measure a bare TLS stream between two machines, the limit of an encrypted read
    ///
    /// Run 'quarry bench link --listen HOST' on one machine and 'quarry bench link HOST' on the other. Both need a
    /// client file of the same user. The cluster is not contacted.
    Link(link::Link),
}

#[derive(Debug, Subcommand)]
enum Workload {
    /// Write large files, syncing every replica
    Write(stream::Stream),
    /// Read large files
    ///
    /// Reads over QUIC twice: a first time, then from the servers' page cache. If a dataserver runs on this machine,
    /// also measures same-host reads, which bypass the network. Then reads as a client on another machine does by
    /// default: over TCP where its port answers.
    Read(stream::Stream),
    /// Write and read small files
    Small(small::Small),
    /// Create, stat, rename and remove empty files
    Meta(meta::Meta),
    /// Rename files one at a time, within a metadata shard and across two and three
    Rename(rename::Rename),
    /// Read existing files and discard their data
    Scan(scan::Scan),
    /// Create many files and keep them, then access a random sample
    ///
    /// Shows how the cluster behaves as it grows. Remove the files with 'quarry rm -r DIR'.
    Fill(fill::Fill),
}

/// The environment that a benchmark runs in.
struct Bed<'a> {
    /// The cluster.
    pub client: &'a Client,
    /// The temporary directory. It does not exist for `scan` and `fill`.
    pub dir: Vec<u8>,
    /// Runs and measures the operations.
    pub meter: Meter,
    /// The directory in which the local disk is measured.
    pub scratch: PathBuf,
    /// The number of replicas of each chunk.
    pub replicas: usize,
}

impl Bench {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster and local disk errors.
    pub fn run(self, context: &Context) -> LocalFuture<'_, Result<()>> {
        Box::pin(self.run_and_print(context))
    }

    async fn run_and_print(self, context: &Context) -> Result<()> {
        let workload = match &self.action {
            Action::Cluster(workload) => workload,
            Action::Link(link) => return link.run(context).await,
        };
        let client = context.connect().await?;
        let dir = format!("/bench-{:08x}", rand::random::<u32>()).into_bytes();
        let measured = interruptible(Box::pin(self.measure(workload, &client, dir.clone()))).await;
        // The directory is also removed after an error or Ctrl-C. A second Ctrl-C interrupts the removal.
        let removed = interruptible(async {
            match client.lstat(&dir).await {
                Ok(_) => Ok(client.remove_tree(&dir).await.map(drop)?),
                Err(_) => Ok(()),
            }
        })
        .await;
        let closed = client.close().await;
        let report = measured?;
        removed.with_context(|| {
            format!(
                "cannot remove the benchmark directory {}",
                quarry_command::parse::path::escaped(&dir)
            )
        })?;
        closed?;
        report.print(context)
    }

    async fn measure(&self, workload: &Workload, client: &Client, dir: Vec<u8>) -> Result<Report> {
        let status = client.status().await?;
        let Some((_, pool, _)) = status.pools.first() else {
            bail!("the cluster has no pool: check 'quarry status'");
        };
        let scratch = self.scratch.clone().unwrap_or_else(|| local_disk(&status));
        if !matches!(workload, Workload::Scan(_) | Workload::Fill(_)) {
            client.mkdir(&dir, 0o700).await?;
        }
        let bed = Bed {
            client,
            dir,
            meter: Meter::new(Processes::find(&status), &disks_here(&status)),
            scratch,
            replicas: pool.redundancy.members(),
        };
        let mut report = match workload {
            Workload::Write(stream) => stream.write(&bed).await?,
            Workload::Read(stream) => stream.read(&bed).await?,
            Workload::Small(small) => small.run(&bed).await?,
            Workload::Meta(meta) => meta.run(&bed).await?,
            Workload::Rename(rename) => rename.run(&bed).await?,
            Workload::Scan(scan) => scan.run(&bed).await?,
            Workload::Fill(fill) => fill.run(&bed).await?,
        };
        report.notes.push(EventCounters::note());
        Ok(report)
    }
}

/// The concurrency of a benchmark of many small operations.
#[derive(Clone, Copy, Debug)]
struct Callers {
    /// The number of clients, each with its own connections and session.
    pub clients: u32,
    /// Concurrent operations per client.
    pub each: u32,
}

impl Callers {
    /// The total number of concurrent operations.
    pub fn count(self) -> u32 {
        self.clients * self.each
    }

    /// `128 clients`, `2 clients with 64 operations each`.
    pub fn text(self) -> String {
        let clients = counted(self.clients.into(), "client", "clients");
        match self.each {
            1 => clients,
            each => format!("{clients} with {each} operations each"),
        }
    }
}

/// The clients of a benchmark. Each has its own socket, connections and session.
#[derive(Clone)]
struct Clients(Arc<Vec<Client>>);

impl Clients {
    /// The client of a caller.
    pub fn of(&self, caller: u32) -> &Client {
        &self.0[caller as usize % self.0.len()]
    }

    /// Ends all sessions.
    ///
    /// # Errors
    /// None today.
    pub async fn close(self) -> Result<()> {
        for client in self.0.iter() {
            client.close().await?;
        }
        Ok(())
    }
}

impl Bed<'_> {
    /// Connects `count` clients.
    ///
    /// # Errors
    /// A client cannot connect.
    pub async fn clients(&self, count: u32) -> Result<Clients> {
        /// The limit on concurrent handshakes, since a server queues only a limited number.
        const CONNECTING_MAX: usize = 16;
        let mut clients = Vec::new();
        let mut connecting = JoinSet::new();
        for _ in 0..count {
            if connecting.len() == CONNECTING_MAX
                && let Some(connected) = connecting.join_next().await
            {
                clients.push(connected??);
            }
            connecting.spawn(Client::connect(self.client.file().clone()));
        }
        while let Some(connected) = connecting.join_next().await {
            clients.push(connected??);
        }
        Ok(Clients(Arc::new(clients)))
    }

    /// Measures this machine's hardware limits, with a file of `len` bytes.
    ///
    /// # Errors
    /// The local disk cannot be written.
    pub async fn limits(&self, len: u64) -> Result<Limits> {
        let scratch = self.scratch.clone();
        note!("measuring this machine in {}", scratch.display());
        task::spawn_blocking(move || Limits::measure(&scratch, len)).await?
    }
}

/// The data directories of the dataservers on this machine.
fn disks_here(status: &Status) -> Vec<PathBuf> {
    let servers = status.servers.iter();
    servers
        .filter(|server| cpu::local_port(&server.address).is_some())
        .flat_map(|server| &server.disks)
        .map(|disk| PathBuf::from(&disk.report.path))
        .collect()
}

/// The writable parent of one of the cluster's disks on this machine, or else the temporary directory.
fn local_disk(status: &Status) -> PathBuf {
    let disks = status.servers.iter().flat_map(|server| &server.disks);
    let parents =
        disks.filter_map(|disk| Some(PathBuf::from(&disk.report.path).parent()?.to_path_buf()));
    let writable = |dir: &PathBuf| {
        rustix::fs::access(
            dir,
            rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK,
        )
        .is_ok()
    };
    parents
        .into_iter()
        .find(writable)
        .unwrap_or_else(std::env::temp_dir)
}

/// Parses a size of at least one byte.
fn parse_positive(text: &str) -> Result<u64, String> {
    match quarry_command::parse::value::size(text)? {
        0 => Err("the size must be at least 1 byte".into()),
        size => Ok(size),
    }
}
