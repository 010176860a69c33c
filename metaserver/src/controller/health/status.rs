//! Describes the dataservers and their disks for status reports.

use super::Health;
use crate::controller::counts::groups_per_disk;
use crate::controller::liveness::DiskLiveness;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::map::{ClusterMap, Disk, DiskState, Server};
use quarry_common::wire::meta::{DiskReport, DiskStatus, Liveness, ServerStatus};
use std::collections::HashMap;
use std::time::Instant;

impl Health {
    /// All servers of the map and their disks, for status pages.
    pub fn servers(&self, map: &ClusterMap, now: Instant) -> Vec<ServerStatus> {
        self.servers_with(map, &groups_per_disk(map), now)
    }

    /// [`Health::servers`], given the number of groups of each disk. Takes time in proportion to the disks.
    pub(crate) fn servers_with(
        &self,
        map: &ClusterMap,
        groups: &HashMap<DiskId, u32>,
        now: Instant,
    ) -> Vec<ServerStatus> {
        let disk_status = |server: ServerId, disk: DiskId, known: &Disk| DiskStatus {
            disk,
            serves: self.serves(disk, known),
            groups: groups.get(&disk).copied().unwrap_or_default(),
            report: self.report(server, disk).cloned().unwrap_or(DiskReport {
                disk: Some(disk),
                path: known.path.clone(),
                replaces_lost: false,
                previous_open: known.open_number,
                open_number: known.open_number,
                total: 0,
                free: 0,
                chunks: 0,
                failed: None,
                trash: 0,
                lost: 0,
                copied: 0,
            }),
            state: known.state,
            returns_in_ms: self
                .returns_in(disk, now)
                .map(|left| left.as_millis() as u64),
            out_in_ms: self.out_in(disk, known, now),
            copies_per_second: self.copies_per_second(server, disk),
        };
        let mut disks: HashMap<ServerId, Vec<DiskStatus>> = HashMap::new();
        for (id, disk) in &map.topology.disks {
            disks
                .entry(disk.server)
                .or_default()
                .push(disk_status(disk.server, *id, disk));
        }
        let status = |(id, server): (&ServerId, &Server)| {
            let disks = disks.remove(id).unwrap_or_default();
            ServerStatus {
                server: *id,
                address: server.address.clone(),
                host: server.host.clone(),
                serves: self.answers(*id, &disks, now),
                heard_ms_ago: self
                    .heard
                    .get(id)
                    .map(|heard| now.saturating_duration_since(heard.at).as_millis() as u64),
                disks,
            }
        };
        map.topology.servers.iter().map(status).collect()
    }

    /// The bytes per second that repair copies to all disks that are up.
    pub(crate) fn copy_rate(&self, map: &ClusterMap) -> u64 {
        let disks = map.topology.disks.iter();
        let up = disks.filter(|(id, disk)| self.is_read(**id, disk));
        up.map(|(id, disk)| self.copies_per_second(disk.server, *id))
            .fold(0, u64::saturating_add)
    }

    fn copies_per_second(&self, server: ServerId, disk: DiskId) -> u64 {
        let heard = self.heard.get(&server);
        let rate = heard.and_then(|heard| heard.copying.get(&disk));
        rate.copied().unwrap_or_default()
    }

    fn out_in(&self, id: DiskId, disk: &Disk, now: Instant) -> Option<u64> {
        let down_for = match self.liveness(id) {
            DiskLiveness::Down => self.down_for(id, now)?,
            // The countdown resumes once this leader also marks the disk down.
            DiskLiveness::Unheard => *self.down_before.get(&id)?,
            DiskLiveness::Up | DiskLiveness::Returning => return None,
        };
        let left = self.timeouts.out_after.saturating_sub(down_for);
        let window = self.planned.maintenance.get(&disk.server);
        let left = left.max(window.copied().unwrap_or_default());
        (disk.state != DiskState::Out).then_some(left.as_millis() as u64)
    }

    /// The liveness of a dataserver.
    fn answers(&self, server: ServerId, disks: &[DiskStatus], now: Instant) -> Liveness {
        let is_gone =
            self.gone.contains(&server) || self.silence(server, now) >= self.down_after(now);
        let was_down = |disk: &DiskStatus| disk.serves == Liveness::Down;
        match (is_gone, self.heard.contains_key(&server)) {
            (true, _) => Liveness::Down,
            (false, true) => Liveness::Up,
            (false, false) if !disks.is_empty() && disks.iter().all(was_down) => Liveness::Down,
            (false, false) => Liveness::Unknown,
        }
    }
}
