//! Three metaservers on hosts of their own, whose leader a test can kill, pause or cut off.

use anyhow::{Context, Result};
use quarry_client::{Client, ClientFile, Options};
use quarry_tests::drill::Fault;
use quarry_tests::hosts::{Hosts, move_to};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::{CLIENTS, Net, Processes};
use quarry_tests::run::wait_until;
use std::sync::Arc;
use tokio::runtime::Runtime;

pub const METASERVERS: [&str; 3] = ["metaserver-1", "metaserver-2", "metaserver-3"];
const DATASERVERS: [&str; 3] = ["dataserver-1", "dataserver-2", "dataserver-3"];

pub struct Cluster {
    /// A runtime whose threads are on the host of the clients.
    runtime: Runtime,
    pub processes: Processes<'static>,
    hosts: Arc<Hosts>,
    _disk: LoopDisk,
    pub scratch: tempfile::TempDir,
}

impl Cluster {
    /// Starts the metaservers with these environment variables.
    pub fn start(settings: &[(&'static str, &'static str)]) -> Result<Cluster> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
        let names = METASERVERS.into_iter().chain(DATASERVERS).chain([CLIENTS]);
        let hosts = Arc::new(Hosts::new(names)?);
        let addresses = |servers: [&str; 3]| -> Result<Vec<String>> {
            let address = |server| Ok(format!("{}:7410", hosts.address(server)?));
            servers.into_iter().map(address).collect()
        };
        let mut processes =
            Processes::open(&disk.path().join("cluster"), Net::Hosts(hosts.clone()));
        processes.create(&addresses(METASERVERS)?, &addresses(DATASERVERS)?, &[])?;
        processes.keep_logs();
        processes.set("QUARRY_CACHE_MIB", "32");
        for (variable, value) in settings {
            processes.set(variable, value);
        }
        processes.start_several(&METASERVERS)?;
        processes.wait_until_all_vote()?;
        let host = hosts.file(CLIENTS);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || move_to(&host).expect("the host exists"))
            .build()?;
        Ok(Cluster {
            runtime,
            processes,
            hosts,
            _disk: disk,
            scratch,
        })
    }

    pub fn start_dataservers(&mut self) -> Result<()> {
        self.processes.start_several(&DATASERVERS)
    }

    /// Runs a future on the host of the clients.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        Ok(self.runtime.block_on(self.runtime.spawn(work))?)
    }

    pub fn connect(&self, options: Options) -> Result<Client> {
        let file = ClientFile::load(&self.processes.client_file())?;
        let mut client = None;
        wait_until("a client connects", || {
            client = self
                .run(Client::connect_with(file.clone(), options.clone()))?
                .ok();
            Ok(client.is_some())
        })?;
        client.context("it has connected")
    }

    /// Waits until a metaserver other than `not` leads, and returns its name.
    fn leader(&self, client: &Client, not: Option<&str>) -> Result<String> {
        let mut leader = None;
        wait_until("another metaserver leads", || {
            let client = client.clone();
            let servers = self.run(async move { client.metaservers().await })??;
            let leads = servers.iter().find(|server| server.leads);
            leader = leads.map(|server| format!("metaserver-{}", server.id));
            Ok(leader.is_some() && leader.as_deref() != not)
        })?;
        leader.context("there is a leader")
    }

    /// Injects a fault at the leader, waits for its successor and for `progress`, and heals the fault.
    pub fn depose(
        &mut self,
        fault: impl FnOnce(String) -> Fault,
        progress: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let client = self.connect(Options::default())?;
        let leader = self.leader(&client, None)?;
        self.strike(&fault(leader.clone()), |cluster| {
            cluster.leader(&client, Some(&leader))?;
            progress()
        })
    }

    /// Injects a fault for the duration of `during`. The fault must prove that it took effect.
    pub fn strike(
        &mut self,
        fault: &Fault,
        during: impl FnOnce(&Cluster) -> Result<()>,
    ) -> Result<()> {
        let injected = fault.inject(&mut self.processes, &self.hosts)?;
        during(self)?;
        println!(
            "{fault}: {}",
            injected.heal(&mut self.processes, &self.hosts)?
        );
        Ok(())
    }
}

pub fn kill(leader: String) -> Fault {
    Fault::Killed(vec![leader])
}
