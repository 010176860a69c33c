//! Announces the pressure on the disks, and purges deleted files early if garbage does not cover the shortage.
//!
//! Shard 0's leader decides this for all shards, since it alone hears from the disks.

use super::backlog;
use super::survey::Survey;
use super::watermarks::{self, Disks, PoolSpace, Shortage};
use crate::controller::{DiskLiveness, PendingReclaim};
use crate::serve::ShardService;
use crate::serve::shards::{Call, Pressure};
use quarry_common::Result;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_store::blocking;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// Purged files show in a shard's backlog within this time. A tree has to be taken apart first.
const MEASURED_WITHIN: Duration = Duration::from_secs(10);

/// Deleted chunks show in the disks' reports within this time.
const REPORTED_WITHIN: Duration = Duration::from_secs(4);

/// Time for the passes of garbage collection, in addition to a lease and the grace period.
const GC_PASSES_WITHIN: Duration = Duration::from_secs(60);

/// The limits on waiting for a shard's backlog, and on the purges of one pass.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(2);
pub(super) const PURGE_WITHIN: Duration = Duration::from_secs(3);

/// Writers do not wait for fewer bytes than this.
const AWAITED_MIN: u64 = 1 << 20;

/// Recent purges and backlogs, which keep one shortage from being covered twice.
#[derive(Debug, Default)]
pub(in crate::serve::workers) struct Purging {
    pub(super) purged: PendingReclaim,
    /// An unfinished survey and its start, and the earliest start of the next.
    pub(super) survey: Option<(Instant, Survey)>,
    pub(super) rests_until: Option<Instant>,
    backlogs: Vec<(Instant, u64)>,
}

impl ShardService {
    /// Reacts to the disks' free space. Does nothing outside shard 0.
    pub(in crate::serve::workers) async fn reclaim_space(
        &self,
        purging: &mut Purging,
    ) -> Result<()> {
        let (is_low, shortage) = self.assess_space();
        let Some(shortage) = shortage else {
            purging.survey = None;
            if is_low {
                self.announce_pressure(Pressure::Low, AWAITED_MIN).await?;
            }
            return Ok(());
        };
        let (backlog, is_complete) = self
            .announce_pressure(Pressure::Critical, shortage.wanted.max(AWAITED_MIN))
            .await?;
        let begun = Instant::now();
        purging
            .backlogs
            .retain(|(at, _)| begun - *at < REPORTED_WITHIN);
        purging.backlogs.push((begun, backlog));
        let backlog = purging
            .backlogs
            .iter()
            .map(|(_, bytes)| *bytes)
            .fold(0, u64::max);
        if backlog >= AWAITED_MIN {
            self.note_reclaiming();
        }
        // If a shard's backlog is unknown, assume the longest delay until purged bytes are freed.
        let within = if is_complete {
            MEASURED_WITHIN
        } else {
            self.settings.session_lease + GC_PASSES_WITHIN + self.settings.doom_grace
        };
        let uncovered = shortage.wanted.saturating_sub(backlog);
        if self.level()? >= FeatureLevel::V4 {
            let coming = shortage.wanted - purging.purged.missing(uncovered, within, begun);
            return Box::pin(self.relieve(&shortage, coming, purging)).await;
        }
        while begun.elapsed() < PURGE_WITHIN {
            let missing = purging.purged.missing(uncovered, within, Instant::now());
            if missing == 0 || !self.purge_oldest(missing, &mut purging.purged).await? {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn note_reclaiming(&self) {
        self.reclaim_state().reclaiming_at = Some(Instant::now());
    }

    /// Records that a writer has found the disks full. Returns whether it should wait for space.
    pub(in crate::serve) fn handle_refused_writer(&self) -> bool {
        self.reclaim_state().writer_asked_at = Some(Instant::now());
        let at = self.reclaim_state().reclaiming_at;
        at.is_some_and(|at| at.elapsed() < MEASURED_WITHIN)
    }

    /// Notifies the shards. Returns the sum of their backlogs, and whether all have answered.
    async fn announce_pressure(&self, pressure: Pressure, wanted: u64) -> Result<(u64, bool)> {
        let mut backlog = self.handle_pressure(pressure, wanted)?;
        let count = shard_table::count(&*self.kv)?;
        if self.level()? < FeatureLevel::V3 {
            return Ok((backlog, count == 1));
        }
        let call = Call::Pressure { pressure, wanted };
        let mut is_complete = true;
        for (_, answer) in self.ask_other_shards::<u64>(call, ANSWER_WITHIN).await? {
            match answer {
                Ok(bytes) => backlog = backlog.saturating_add(bytes),
                Err(_) => is_complete = false,
            }
        }
        Ok((backlog, is_complete))
    }

    /// Shortens this shard's delays. Returns how many of `wanted` bytes it is about to free.
    pub(in crate::serve) fn handle_pressure(&self, pressure: Pressure, wanted: u64) -> Result<u64> {
        self.reclaim_state().pressure = Some((pressure, Instant::now()));
        if pressure == Pressure::Low || self.is_held()? {
            return Ok(0);
        }
        let open = self.leases().open_inodes();
        let with_retained = self.level()? < FeatureLevel::V4;
        let garbage =
            blocking(|| backlog::measure(&*self.kv.view(), &open, wanted, with_retained))?;
        Ok(garbage.max(self.reclaim_state().ledger.due_len()))
    }

    /// Whether any pool is low on space, and the shortage of the one that clients write to. If another pool is full,
    /// data only stays unconverted.
    fn assess_space(&self) -> (bool, Option<Shortage>) {
        if !self.is_first() {
            return (false, None);
        }
        let map = self.map();
        let health = self.health();
        let servers = health.servers_with(&map, &HashMap::new(), Instant::now());
        let disks = servers.iter().flat_map(|server| &server.disks);
        // The last report of a disk that is down never improves.
        let up = disks.filter(|disk| health.liveness(disk.disk) == DiskLiveness::Up);
        let disks: Disks = up
            .filter(|disk| disk.report.total > 0)
            .map(|disk| (disk.disk, (disk.report.total, disk.report.free)))
            .collect();
        drop(health);
        let low = disks
            .iter()
            .filter(|(_, (total, free))| *free < watermarks::low(*total));
        let low: BTreeSet<_> = low.map(|(disk, _)| *disk).collect();
        if low.is_empty() {
            return (false, None);
        }
        blocking(|| {
            let pools = map.topology.pools.iter().map(|(id, pool)| {
                let rows = map.rows.get(id).into_iter().flatten();
                let writable = rows.filter(|row| row.present() >= pool.redundancy.min_members());
                let open = writable
                    .clone()
                    .filter(|row| row.chain().all(|disk| !low.contains(&disk)));
                // In a large cluster a few disks are always low, which is cheap to rule out.
                let groups = if watermarks::are_enough(open.count(), pool.pg_count as usize) {
                    Vec::new()
                } else {
                    writable.map(|row| row.chain().collect()).collect()
                };
                PoolSpace::new(&disks, groups)
            });
            let pools: Vec<_> = pools.collect();
            (
                pools.iter().any(PoolSpace::is_low),
                pools.first().and_then(PoolSpace::shortage),
            )
        })
    }
}
