//! Queries of a drill's cluster, and waits for its state.

use super::{Drill, GAP_MAX};
use anyhow::{Result, ensure};
use quarry_common::map::{DiskState, Pool};
use quarry_common::wire::meta::{DiskStatus, Liveness, MetaserverStatus, Status};
use std::time::{Duration, Instant};

/// The timeout for repairs. A disk that failed several times waits for minutes before it rejoins.
const CLEAN_WITHIN: Duration = Duration::from_secs(240);

impl Drill {
    /// The metaservers as the leader sees them; waits until there is one.
    pub fn metaserver_status(&self) -> Result<Vec<MetaserverStatus>> {
        let client = self.load.client();
        let status = self
            .load
            .on_host(async move { client.metaservers().await })??;
        Ok(status)
    }

    /// The leader's name and term.
    pub fn leader(&self) -> Result<(String, u64)> {
        let until = Instant::now() + GAP_MAX;
        loop {
            let all = self.metaserver_status()?;
            if let Some(leader) = all.iter().find(|server| server.leads) {
                let term = leader.standing.as_ref().map_or(0, |standing| standing.term);
                return Ok((format!("metaserver-{}", leader.id), term));
            }
            ensure!(Instant::now() < until, "nobody leads: {all:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until a metaserver other than `old` is the leader.
    pub fn wait_for_another_leader(&self, old: &str) -> Result<()> {
        let until = Instant::now() + GAP_MAX;
        loop {
            let (leader, term) = self.leader()?;
            if leader != old {
                self.say(&format!("{leader} leads in term {term}"));
                return Ok(());
            }
            ensure!(
                Instant::now() < until,
                "{old} still leads: the fault took no effect"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until the leader counts a dataserver as down.
    pub fn wait_until_down(&self, server: &str) -> Result<()> {
        let until = Instant::now() + GAP_MAX;
        loop {
            let status = self.status()?;
            let mut servers = status.servers.iter();
            let found = servers.find(|one| format!("dataserver-{}", one.server) == server);
            if found.is_some_and(|server| {
                server
                    .disks
                    .iter()
                    .all(|disk| disk.serves == Liveness::Down)
            }) {
                self.say(&format!("{server} is down for the leader"));
                return Ok(());
            }
            ensure!(
                Instant::now() < until,
                "{server} is not down: the fault took no effect"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until all metaservers follow, all dataservers are up and all placement groups are clean.
    ///
    /// # Errors
    /// The wait times out, or data is lost.
    pub fn wait_until_clean(&self) -> Result<()> {
        let begun = Instant::now();
        loop {
            let missing = self.missing(self.dataservers())?;
            if missing.is_empty() {
                self.say(&format!(
                    "all is clean again after {:.1} s",
                    begun.elapsed().as_secs_f64()
                ));
                return Ok(());
            }
            ensure!(
                begun.elapsed() < CLEAN_WITHIN,
                "not clean within {CLEAN_WITHIN:?}: {missing:?}"
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    /// Waits until all placement groups are clean without one dataserver, which is out.
    ///
    /// # Errors
    /// The wait times out, or data is lost.
    pub fn wait_until_clean_without(&self, gone: &str) -> Result<()> {
        let mut rest = self.dataservers();
        rest.retain(|server| server != gone);
        let begun = Instant::now();
        loop {
            let mut missing = self.missing(rest.clone())?;
            if self
                .disk_state(gone)?
                .is_some_and(|state| state == DiskState::In)
            {
                missing.push(format!("{gone} is not out"));
            }
            if missing.is_empty() {
                let took = begun.elapsed().as_secs_f64();
                self.say(&format!(
                    "{gone} is out, all is clean without it after {took:.1} s"
                ));
                return Ok(());
            }
            ensure!(
                begun.elapsed() < CLEAN_WITHIN,
                "not clean within {CLEAN_WITHIN:?}: {missing:?}"
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    /// The cluster's health.
    pub fn status(&self) -> Result<Status> {
        let client = self.load.client();
        Ok(self.load.on_host(async move { client.status().await })??)
    }

    /// Whether a dataserver's disk takes part in placement.
    fn disk_state(&self, server: &str) -> Result<Option<DiskState>> {
        let status = self.status()?;
        let mut servers = status.servers.iter();
        let server = servers.find(|one| format!("dataserver-{}", one.server) == server);
        // The newest disk has replaced the earlier ones.
        Ok(server.and_then(|server| {
            server
                .disks
                .iter()
                .max_by_key(|disk| disk.disk)
                .map(|disk| disk.state)
        }))
    }

    /// The unhealthy metaservers and pools, and those of `dataservers` that lack a disk.
    fn missing(&self, dataservers: Vec<String>) -> Result<Vec<String>> {
        let status = self.status()?;
        let mut missing = Vec::new();
        for server in self.metaserver_status()? {
            let good = server.votes && server.standing.is_some_and(|standing| !standing.is_new);
            if !good {
                missing.push(format!("metaserver-{}", server.id));
            }
        }
        for name in dataservers {
            let mut servers = status.servers.iter();
            let server = servers.find(|one| format!("dataserver-{}", one.server) == name);
            let up = |disk: &DiskStatus| {
                disk.serves == Liveness::Up
                    && disk.state == DiskState::In
                    && disk.returns_in_ms.is_none()
            };
            let up = server.map_or(0, |server| {
                server.disks.iter().filter(|disk| up(disk)).count()
            });
            if up < self.disks.count() {
                missing.push(name);
            }
        }
        for (pool, Pool { pg_count, .. }, counts) in &status.pools {
            if counts.clean != *pg_count {
                missing.push(format!("pool {pool}: {counts:?} of {pg_count}"));
            }
        }
        for disk in status.servers.iter().flat_map(|server| &server.disks) {
            ensure!(
                disk.report.lost == 0,
                "disk {} reports {} lost chunks",
                disk.disk,
                disk.report.lost
            );
        }
        Ok(missing)
    }
}
