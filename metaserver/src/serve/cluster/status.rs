//! Answers status requests. A request visits neither all groups nor all sessions.

use super::ClusterService;
use crate::controller::{Health, MapSummary, scan_interval};
use quarry_common::Result;
use quarry_common::map::ClusterMap;
use quarry_common::wire::capacity::ClusterSpace;
use quarry_common::wire::meta::admin::Status;
use quarry_metaserver_state::read::usage::Totals;
use quarry_metaserver_store::blocking;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval at which a waiting request checks the view.
const POLL_EVERY: Duration = Duration::from_millis(20);

impl ClusterService {
    /// The status of the cluster. The caller has passed a read barrier.
    pub(super) async fn status(&self) -> Result<Status> {
        self.settled_status(true).await
    }

    /// The status for those who poll it, from counters and memory alone. Its `orphans` is 0.
    pub(super) async fn status_without_scans(&self) -> Result<Status> {
        self.settled_status(false).await
    }

    /// The figures of `df`. All mounts share one computation per [`scan_interval`].
    pub(super) async fn space(&self) -> Result<ClusterSpace> {
        let asked_at = Instant::now();
        self.consensus.read_barrier().await?;
        let mut known = self.state.space.lock().await;
        if let Some((_, space)) = known.filter(|(until, _)| asked_at < *until) {
            return Ok(space);
        }
        let status = self.status_without_scans().await?;
        let map = self.map();
        let space = ClusterSpace::of(&status, &map.topology);
        *known = Some((Instant::now() + scan_interval(&map), space));
        Ok(space)
    }

    /// Waits for the reports that are due. Clients of earlier releases would take a missing one for zero.
    async fn settled_status(&self, scans: bool) -> Result<Status> {
        // With one call to the other shards, this stays within the five seconds of a client's attempt.
        let deadline = Instant::now() + Health::SETTLES_WITHIN;
        loop {
            let turn = self.state.settling.lock().await;
            while self.is_settling() && Instant::now() < deadline {
                self.check_leading()?;
                tokio::time::sleep(POLL_EVERY).await;
            }
            drop(turn);
            let (status, has_all_totals) = self.current_status(scans).await?;
            // A deposed leader has forgotten the reports.
            self.check_leading()?;
            let now = Instant::now();
            let awaits_shard = !has_all_totals && self.health().is_new(now);
            if now >= deadline || !(awaits_shard || self.is_settling()) {
                return Ok(status);
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Whether reports of disks, or the placement that follows from them, are due.
    pub(super) fn is_settling(&self) -> bool {
        let map = self.map();
        self.health().is_settling(&map, Instant::now())
    }

    /// The status as far as it is known now, and whether its totals include every shard.
    pub(super) async fn current_status(&self, scans: bool) -> Result<(Status, bool)> {
        // Concurrent requests wait here, and then find the work done.
        let mut summary = self.state.map_summary.lock().await;
        let totals = self.own_totals(scans).await?;
        let mut status = blocking(|| self.status_with(&mut summary, totals))?;
        drop(summary);
        let has_all_totals = self.add_other_totals(&mut status, scans).await?;
        Ok((status, has_all_totals))
    }

    /// Brings the summary up to date, and returns the map that it describes.
    pub(super) fn update_summary(&self, summary: &mut MapSummary) -> Arc<ClusterMap> {
        let map = self.map();
        let unreadable = self.health().unreadable_disks(&map);
        summary.update(&map, unreadable.into_iter().collect());
        map
    }

    fn status_with(&self, summary: &mut MapSummary, totals: Totals) -> Result<Status> {
        let map = self.update_summary(summary);
        let groups = summary.groups_per_disk();
        let now = Instant::now();
        let health = self.health();
        let unreadable = health.unreadable_disks(&map);
        let servers = health.servers_with(&map, &groups, now);
        let leads_for = health.listens_for(now);
        let none_goes_out = health.many_are_down(&map);
        // Heartbeats need this lock.
        drop(health);
        // The counts must agree with the disks, one of which may have failed since.
        summary.update(&map, unreadable.into_iter().collect());
        Ok(Status {
            cluster: map.topology.cluster,
            epoch: map.epoch,
            leader: self.identity.name().server_id()?,
            leads_for_ms: u64::try_from(leads_for.as_millis()).unwrap_or(u64::MAX),
            none_goes_out,
            metaservers: map.topology.metaservers.clone().into_iter().collect(),
            servers,
            pools: summary.pools(&map),
            bytes: totals.bytes,
            files: totals.files,
            directories: totals.directories,
            sessions: totals.sessions,
            orphans: totals.orphans,
            unreferenced_chunks: totals.unreferenced_chunks,
            doomed_chunks: self.doomed_chunks()?,
        })
    }
}
