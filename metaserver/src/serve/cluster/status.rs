//! Answers status requests. Every `df` on a mount sends one, so a request visits neither all groups nor all sessions.

use super::ClusterService;
use crate::controller::MapSummary;
use quarry_common::Result;
use quarry_common::wire::meta::admin::Status;
use quarry_metaserver_state::read::usage::Totals;
use quarry_metaserver_store::blocking;
use std::time::Instant;

impl ClusterService {
    /// The status of the cluster. The caller has passed a read barrier.
    pub(super) async fn status(&self) -> Result<Status> {
        self.cluster_status(true).await
    }

    /// The status for those who poll it, from counters and memory alone. Its `orphans` is 0.
    pub(super) async fn status_without_scans(&self) -> Result<Status> {
        self.cluster_status(false).await
    }

    async fn cluster_status(&self, scans: bool) -> Result<Status> {
        // Concurrent requests wait here, and then find the work done.
        let mut summary = self.state.map_summary.lock().await;
        let totals = self.own_totals(scans).await?;
        let mut status = blocking(|| self.status_with(&mut summary, totals))?;
        drop(summary);
        self.add_other_totals(&mut status, scans).await?;
        Ok(status)
    }

    fn status_with(&self, summary: &mut MapSummary, totals: Totals) -> Result<Status> {
        let map = self.map();
        summary.update(&map);
        let now = Instant::now();
        let health = self.health();
        let disks = map.topology.disks.iter();
        let up = disks.filter(|(id, disk)| health.is_read(**id, disk));
        let up = up.map(|(id, _)| *id).collect();
        let servers = health.servers_with(&map, summary.groups_per_disk(), now);
        let (leads_for, none_goes_out) = (health.listens_for(now), health.many_are_down(&map));
        // Heartbeats need this lock.
        drop(health);
        Ok(Status {
            cluster: map.topology.cluster,
            epoch: map.epoch,
            leader: self.identity.name().server_id()?,
            leads_for_ms: u64::try_from(leads_for.as_millis()).unwrap_or(u64::MAX),
            none_goes_out,
            metaservers: map.topology.metaservers.clone().into_iter().collect(),
            servers,
            pools: summary.pools(up),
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
