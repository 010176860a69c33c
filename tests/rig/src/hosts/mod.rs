//! Hollow dataservers: hundreds of identities in one process, each with its own QUIC endpoint.

mod backfill;
mod host;
mod serve;
mod world;

use self::host::Host;
use self::world::World;
use crate::site::{DISKS, Site, TIMEOUT, dataserver_address};
use anyhow::{Context, Result};
use quarry_common::identity::{Authority, Identity, PeerName, SERVER_VALID};
use quarry_common::ids::{DiskId, OpenNumber, ServerId};
use quarry_common::task::{self, Stop};
use quarry_common::wire::meta::{DiskReport, Registration};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

/// The capacity of a disk, which always reports half of it as free.
const DISK_LEN: u64 = 16_000_000_000_000;

/// The rack of a host, in a cluster that began with `hosts`. There are at least five racks, of up to 20 hosts.
pub fn rack_of(host: u32, hosts: u32) -> u32 {
    host / (hosts / 5).clamp(1, 20)
}

/// The hollow dataservers of a site. Hosts are numbered from 0, and their server ids from 1.
pub struct Fleet {
    pub world: Arc<World>,
    initial_hosts: u32,
    authority: Authority,
    metaservers: Vec<(ServerId, String)>,
    /// The state that a real host keeps on its disks.
    stored: BTreeMap<u32, (Arc<Identity>, Registration)>,
    running: BTreeMap<u32, Host>,
    tasks: Stop,
}

impl Fleet {
    /// Starts no host yet. `hosts` decides the size of the racks.
    pub fn new(site: &Site, hosts: u32) -> Result<Fleet> {
        let file = site.client_file()?;
        let metaservers = file
            .metaservers
            .iter()
            .map(|server| (server.id, server.address.clone()));
        let fleet = Fleet {
            world: Arc::default(),
            initial_hosts: hosts,
            authority: Authority::load(&site.dir().join("metaserver-1/authority.pem"))?,
            metaservers: metaservers.collect(),
            stored: BTreeMap::new(),
            running: BTreeMap::new(),
            tasks: Stop::new(),
        };
        let world = Arc::clone(&fleet.world);
        fleet.tasks.spawn_cancellable("map", async move {
            if let Err(error) = world.follow(file).await {
                tracing::error!("cannot follow the cluster map: {error}");
            }
        });
        Ok(fleet)
    }

    fn new_host(&self, host: u32) -> Result<(Arc<Identity>, Registration)> {
        let name = PeerName::dataserver(self.authority.cluster(), ServerId(host + 1));
        let identity = self
            .authority
            .issue(&name, SERVER_VALID, SystemTime::now())?;
        let empty = |disk| DiskReport {
            disk: None,
            path: format!("/srv/quarry/disk-{disk}"),
            replaces_lost: false,
            previous_open: OpenNumber(0),
            open_number: OpenNumber(0),
            total: DISK_LEN,
            free: DISK_LEN / 2,
            chunks: 0,
            failed: None,
            trash: 0,
            lost: 0,
            copied: 0,
        };
        let registration = Registration {
            address: dataserver_address(host + 1).to_string(),
            host: format!("host-{host}"),
            rack: format!("rack-{}", rack_of(host, self.initial_hosts)),
            zone: String::new(),
            disks: (1..=DISKS).map(empty).collect(),
        };
        Ok((Arc::new(identity), registration))
    }

    /// Starts these hosts at once, and waits until they have registered.
    pub async fn start(&mut self, hosts: impl IntoIterator<Item = u32>) -> Result<()> {
        let mut starting = Vec::new();
        for host in hosts {
            let (identity, registration) = self
                .stored
                .remove(&host)
                .map_or_else(|| self.new_host(host), Ok)?;
            let (world, metaservers) = (Arc::clone(&self.world), self.metaservers.clone());
            let start = Host::start(
                world,
                Arc::clone(&identity),
                metaservers,
                registration,
                self.tasks.part(),
            );
            starting.push((
                host,
                identity,
                task::spawn(tokio::time::timeout(TIMEOUT, start)),
            ));
        }
        for (host, identity, start) in starting {
            let started = start
                .await?
                .with_context(|| format!("host {host} did not register"))??;
            self.stored
                .insert(host, (identity, started.server.registration.clone()));
            self.running.insert(host, started);
        }
        Ok(())
    }

    /// Stops these hosts at once, with a shutdown notice if `is_clean`.
    pub async fn stop(&mut self, hosts: &[u32], is_clean: bool) -> Result<()> {
        let hosts = hosts.iter().filter_map(|host| self.running.remove(host));
        let stopping: Vec<_> = hosts.map(|host| task::spawn(host.stop(is_clean))).collect();
        for stop in stopping {
            stop.await??;
        }
        Ok(())
    }

    /// All hosts that have ever started.
    pub fn hosts(&self) -> Vec<u32> {
        self.stored.keys().copied().collect()
    }

    pub fn disks_of(&self, hosts: &[u32]) -> Vec<DiskId> {
        let reports = hosts.iter().flat_map(|host| &self.stored[host].1.disks);
        reports.filter_map(|report| report.disk).collect()
    }

    /// Whether every running host has fetched the shared map's epoch.
    pub fn is_current(&self) -> bool {
        let epoch = self.world.map().epoch;
        self.running
            .values()
            .all(|host| *host.epoch.borrow() == epoch)
    }

    /// Has each disk report its new replicas.
    pub async fn report_unconfirmed(&self) -> Result<()> {
        let report = |host: &Host| {
            let (world, server) = (Arc::clone(&self.world), Arc::clone(&host.server));
            task::spawn(async move { host::report_unconfirmed(&world, &server).await })
        };
        for report in Vec::from_iter(self.running.values().map(report)) {
            report.await?;
        }
        Ok(())
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}
