//! Describes drains and maintenance windows, for the commands that start them, `disk list` and `status`.

use super::Section;
use crate::health::Condition;
use crate::text::format::{counted, human, rfc3339};
use quarry_client::Client;
use quarry_common::time::rounded;
use quarry_common::wire::meta::retirement::{
    Device, DrainPhase, DrainStatus, Maintenance, Retirements,
};
use serde_json::{Value, json};
use std::time::Duration;

/// The drains of a disk or of a dataserver's disks, taken together.
pub struct DrainProgress<'a> {
    device: Device,
    list: &'a Retirements,
    drains: Vec<&'a DrainStatus>,
}

impl<'a> DrainProgress<'a> {
    /// Selects the drains of `device`.
    pub fn of(list: &'a Retirements, device: Device) -> DrainProgress<'a> {
        DrainProgress {
            device,
            list,
            drains: list.drains_of(device).collect(),
        }
    }

    /// The number of disks that are draining or drained.
    pub fn disks(&self) -> usize {
        self.drains.len()
    }

    /// Whether the device is removed at the end.
    pub fn removes(&self) -> bool {
        match self.device {
            Device::Disk(_) => self.drains.iter().any(|drain| drain.removes),
            Device::Server(server) => self.list.leaving_servers.contains(&server),
        }
    }

    /// The phase of the disk that is furthest behind.
    pub fn phase(&self) -> DrainPhase {
        let phases = self.drains.iter().map(|drain| drain.phase);
        phases.min().unwrap_or(DrainPhase::Drained)
    }

    /// Why it cannot finish now.
    pub fn obstacle(&self) -> Option<&'a str> {
        self.drains
            .iter()
            .find_map(|drain| drain.obstacle.as_deref())
    }

    fn sum(&self, of: fn(&DrainStatus) -> u64) -> u64 {
        self.drains.iter().map(|drain| of(drain)).sum()
    }

    fn percent(&self) -> u64 {
        let sum = self.sum(|drain| drain.percent.into());
        sum.checked_div(self.disks() as u64).unwrap_or(100)
    }

    fn seconds_left(&self) -> Option<u64> {
        let is_moving = self.phase() == DrainPhase::Moving && self.obstacle().is_none();
        self.list.seconds_left().filter(|_| is_moving)
    }

    /// One line, without the obstacle.
    pub fn text(&self) -> String {
        let device = self.device;
        let is = if self.removes() { "is being removed" } else { "is draining" };
        match self.phase() {
            DrainPhase::Moving => {
                let time = self.seconds_left().map(|seconds| {
                    let rate = human(self.list.bytes_per_second);
                    let left = rounded(Duration::from_secs(seconds.max(1)));
                    format!(", about {left} at {rate}/s")
                });
                let groups = self.sum(|drain| drain.groups_left.into());
                format!(
                    "{device} {is}: {}% moved, {} in {} left{}",
                    self.percent(),
                    human(self.sum(|drain| drain.bytes_left)),
                    counted(groups, "placement group", "placement groups"),
                    time.unwrap_or_default()
                )
            }
            DrainPhase::Drained if !self.removes() => {
                let command = command("remove", device);
                format!("{device} is drained: {command} takes it out of the cluster")
            }
            DrainPhase::Finishing | DrainPhase::Drained => {
                format!("{device} {is}: 100% moved, checking the new replicas")
            }
        }
    }

    /// Renders the progress as JSON.
    pub fn json(&self) -> Value {
        let state = match (self.removes(), self.phase()) {
            (true, _) => "removing",
            (false, DrainPhase::Drained) => "drained",
            (false, DrainPhase::Moving | DrainPhase::Finishing) => "draining",
        };
        let mut value = json!({
            "state": state,
            "since": self.drains.iter().map(|drain| drain.since).min().map(rfc3339),
            "percent": self.percent(),
            "groups_left": self.sum(|drain| drain.groups_left.into()),
            "bytes_left": self.sum(|drain| drain.bytes_left),
            "bytes_per_second": self.list.bytes_per_second,
            "seconds_left": self.seconds_left(),
            "obstacle": self.obstacle(),
        });
        name_device(&mut value, self.device);
        value
    }
}

/// Adds the key `disk` or `server` to a JSON object.
pub fn name_device(value: &mut Value, device: Device) {
    match device {
        Device::Disk(disk) => value["disk"] = json!(disk),
        Device::Server(server) => value["server"] = json!(server),
    }
}

/// A command about a device, in quotes.
pub fn command(verb: &str, device: Device) -> String {
    match device {
        Device::Disk(disk) => format!("'quarry disk {verb} {disk}'"),
        Device::Server(server) => format!("'quarry dataserver {verb} {server}'"),
    }
}

/// A maintenance window in JSON.
pub fn maintenance_json(window: &Maintenance) -> Value {
    json!({
        "server": window.server,
        "until": rfc3339(window.until),
        "seconds_left": window.left_ms.div_ceil(1000),
    })
}

/// The drains and maintenance windows as a part of `quarry status`.
pub fn section(list: &Retirements) -> Section {
    let mut section = Section::default();
    let mut drains = Vec::new();
    for drain in &list.drains {
        let disk = drain.disk;
        let progress = DrainProgress::of(list, Device::Disk(disk));
        section.conditions.push(Condition::Draining {
            disk,
            progress: progress.text(),
        });
        if let Some(obstacle) = progress.obstacle().map(str::to_owned) {
            section
                .conditions
                .push(Condition::DrainBlocked { disk, obstacle });
        }
        drains.push(progress.json());
    }
    for &window in &list.maintenance {
        section.conditions.push(Condition::Maintenance { window });
    }
    let windows = list.maintenance.iter().map(maintenance_json);
    section.json = vec![
        ("drains", drains.into()),
        ("maintenance", windows.collect()),
    ];
    section
}

/// Fetches the [`section`].
///
/// # Errors
/// The request fails.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    Ok(section(&client.retirements().await?))
}

/// A maintenance window in one line.
pub fn maintenance_text(window: &Maintenance) -> String {
    Condition::Maintenance { window: *window }.message()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{DiskId, ServerId};
    use quarry_common::time::Nanos;

    fn two_disks() -> Retirements {
        let drain = |disk, phase, percent, groups_left: u32| DrainStatus {
            disk: DiskId(disk),
            server: ServerId(2),
            since: Nanos(0),
            removes: false,
            phase,
            groups_left,
            percent,
            bytes_left: u64::from(groups_left) << 30,
            obstacle: None,
        };
        Retirements {
            drains: vec![
                drain(3, DrainPhase::Drained, 100, 0),
                drain(4, DrainPhase::Moving, 50, 30),
            ],
            bytes_per_second: 64 << 20,
            ..Retirements::default()
        }
    }

    #[test]
    fn a_dataserver_is_as_far_as_its_slowest_disk() {
        let list = two_disks();
        let server = DrainProgress::of(&list, Device::Server(ServerId(2)));
        assert_eq!(
            server.text(),
            "dataserver 2 is draining: 75% moved, 30G in 30 placement groups left, about 8 minutes at 64M/s"
        );
        assert_eq!(server.json()["seconds_left"], 480);
        let done = DrainProgress::of(&list, Device::Disk(DiskId(3)));
        assert_eq!(done.json()["state"], "drained");
    }

    #[test]
    fn only_a_drain_that_waits_is_a_problem() {
        let mut list = two_disks();
        assert_eq!(section(&list).problems().len(), 0);
        list.drains[1].obstacle = Some("add a host first".into());
        let waiting = section(&list);
        assert_eq!(
            waiting.problems(),
            ["the drain of disk 4 is waiting: add a host first"]
        );
        assert_eq!(waiting.json[0].1[1]["seconds_left"], Value::Null);
    }
}
