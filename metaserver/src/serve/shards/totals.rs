//! Answers status requests. Every `df` on a mount sends one, so a request visits neither all groups nor all sessions.

use crate::controller::MapSummary;
use crate::kv::KvRead;
use crate::raft::blocking;
use crate::serve::Service;
use crate::state::read::usage::{self, Totals};
use quarry_common::Result;
use quarry_common::wire::meta::admin::Status;
use std::time::{Duration, Instant};

/// Sessions and orphans have no stored counter. Up to this many are counted for every request.
const COUNTED_ALWAYS_MAX: u64 = 128;

/// How long a larger count is reused.
const COUNT_REUSED_FOR: Duration = Duration::from_secs(5);

/// The expensive parts of the last status.
#[derive(Debug, Default)]
pub(in crate::serve) struct StatusCache {
    summary: MapSummary,
    /// The last full count, and when it was made.
    counted: Option<(Instant, Totals)>,
}

impl StatusCache {
    fn totals(&mut self, state: &dyn KvRead, now: Instant) -> Result<Totals> {
        if let Some((at, counted)) = self.counted
            && counted.sessions + counted.orphans > COUNTED_ALWAYS_MAX
            && now.saturating_duration_since(at) < COUNT_REUSED_FOR
        {
            return Ok(Totals {
                sessions: counted.sessions,
                orphans: counted.orphans,
                ..usage::stored_totals(state)?
            });
        }
        let totals = usage::totals(state)?;
        self.counted = Some((now, totals));
        Ok(totals)
    }
}

impl Service {
    /// The status of the cluster. The caller has passed a read barrier.
    pub(in crate::serve) async fn status(&self) -> Result<Status> {
        self.cluster_status(true).await
    }

    /// The status for those who poll it, from counters and memory alone. Its `orphans` is 0.
    pub(in crate::serve) async fn status_without_scans(&self) -> Result<Status> {
        self.cluster_status(false).await
    }

    async fn cluster_status(&self, scans: bool) -> Result<Status> {
        // Concurrent requests wait here, and then find the work done.
        let mut cache = self.status_cache.lock().await;
        let mut status = blocking(|| {
            let totals = self.count(&mut cache, scans)?;
            self.status_with(&mut cache, totals)
        })?;
        drop(cache);
        self.add_other_totals(&mut status, scans).await?;
        Ok(status)
    }

    /// The totals of this shard alone.
    pub(super) async fn own_totals(&self, scans: bool) -> Result<Totals> {
        let mut cache = self.status_cache.lock().await;
        blocking(|| self.count(&mut cache, scans))
    }

    fn count(&self, cache: &mut StatusCache, scans: bool) -> Result<Totals> {
        if scans {
            return cache.totals(&*self.kv.view(), Instant::now());
        }
        let mut totals = usage::stored_totals(&*self.kv.view())?;
        totals.sessions = self.leases().session_count() as u64;
        Ok(totals)
    }

    fn status_with(&self, cache: &mut StatusCache, totals: Totals) -> Result<Status> {
        let map = self.map();
        cache.summary.update(&map);
        let now = Instant::now();
        let health = self.health();
        let disks = map.topology.disks.iter();
        let up = disks.filter(|(id, disk)| health.is_read(**id, disk));
        let up = up.map(|(id, _)| *id).collect();
        let servers = health.servers_with(&map, cache.summary.groups_per_disk(), now);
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
            pools: cache.summary.pools(up),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::World;
    use quarry_common::ids::InodeId;

    #[test]
    fn few_sessions_are_counted_for_every_request() {
        let (mut world, mut cache, now) =
            (World::in_memory(), StatusCache::default(), Instant::now());
        let before = cache.totals(&*world.kv, now).unwrap().sessions;
        world.open_session();
        assert_eq!(cache.totals(&*world.kv, now).unwrap().sessions, before + 1);
    }

    #[test]
    fn many_sessions_are_counted_once_in_a_while_but_usage_is_always_current() {
        let (mut world, mut cache, now) =
            (World::in_memory(), StatusCache::default(), Instant::now());
        for _ in 0..=COUNTED_ALWAYS_MAX {
            world.open_session();
        }
        let before = cache.totals(&*world.kv, now).unwrap();
        world.open_session();
        world.put(InodeId::ROOT, "file", b"abc");
        let soon = cache
            .totals(&*world.kv, now + COUNT_REUSED_FOR / 2)
            .unwrap();
        assert_eq!(
            (soon.sessions, soon.bytes),
            (before.sessions, before.bytes + 3)
        );
        let later = cache.totals(&*world.kv, now + COUNT_REUSED_FOR).unwrap();
        assert_eq!(later.sessions, before.sessions + 1);
    }
}
