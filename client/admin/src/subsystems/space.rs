//! The capacity of pools and device classes, and what the used space holds, for `status`, `df` and the dashboard.

use super::Section;
use crate::health::Condition;
use crate::text::format::human;
use crate::text::table::Table;
use indicatif::HumanDuration;
use quarry_client::Client;
use quarry_common::Result;
use quarry_common::wire::capacity::{Capacity, HostLoss, PoolCapacity, Raw};
use quarry_common::wire::health::awaits_reports;
use quarry_common::wire::meta::Status;
use quarry_common::wire::meta::pools::{ANY_CLASS, Classes};
use quarry_common::wire::meta::usage::Usage;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// The age from which the text says when the usage was measured.
const AGE_SHOWN_FROM: Duration = Duration::from_secs(10);

/// The space of a cluster.
pub struct SpaceReport {
    /// The status that it was computed from.
    pub status: Status,
    capacity: Capacity,
    usage: Usage,
    classes: Classes,
}

impl SpaceReport {
    /// Fetches the report. Metaservers before release 0.3.0 measure nothing, so all used space counts as `other`.
    ///
    /// # Errors
    /// A request fails.
    pub async fn fetch(client: &Client) -> Result<SpaceReport> {
        let (status, usage, classes) = tokio::try_join!(
            Box::pin(client.polled_status()),
            Box::pin(client.chunk_usage()),
            Box::pin(client.device_classes()),
        )?;
        let map = client.map_for(&status).await?;
        Ok(SpaceReport {
            capacity: Capacity::of(&status, &map.topology, &usage),
            status,
            usage,
            classes,
        })
    }

    /// The value of the key `space`.
    pub fn json(&self) -> Value {
        let raw = |raw: Raw| json!({ "total": raw.total, "used": raw.used, "free": raw.free });
        let mut value = raw(self.capacity.raw);
        for (kind, bytes) in self.capacity.kinds() {
            value[kind] = bytes.into();
        }
        value["sampled"] = self.usage.is_sampled.into();
        value["measured_ms_ago"] = self.usage.age_ms.into();
        value["unmeasured_shards"] = json!(self.usage.unmeasured);
        let pools = self.capacity.pools.iter();
        let classes = self.by_class().into_iter();
        value["pools"] = pools.map(|pool| self.pool_json(pool)).collect();
        value["classes"] = classes.map(|(class, sum)| (class, raw(sum))).collect();
        value
    }

    fn pool_json(&self, pool: &PoolCapacity) -> Value {
        json!({
            "pool": pool.pool,
            "name": pool.name,
            "class": self.classes.pools.get(&pool.pool),
            "size": pool.size,
            "available": pool.available,
            "stored": pool.stored,
            "fullest_host": pool.fullest_host,
            "host_loss": host_loss(pool),
        })
    }

    fn by_class(&self) -> BTreeMap<String, Raw> {
        Raw::by_class(&self.status, &self.classes.disks)
    }

    /// The tables of `df --detail`, with each size formatted by `size`.
    pub fn tables(&self, size: &dyn Fn(u64) -> String) -> String {
        let mut kinds = Table::new(&["Contents", "On disks"], &[1]);
        for (kind, bytes) in self.capacity.kinds() {
            kinds.row(vec![label(kind).to_owned(), size(bytes)]);
        }
        let mut disks = Table::new(&["Disks", "Size", "Used", "Free"], &[1, 2, 3]);
        let all = [("(all)".to_owned(), self.capacity.raw)];
        for (class, raw) in all.into_iter().chain(self.by_class()) {
            disks.row(vec![class, size(raw.total), size(raw.used), size(raw.free)]);
        }
        let head = [
            "Pool",
            "Class",
            "Size",
            "Avail",
            "On disks",
            "Fullest host",
            "Host loss",
        ];
        let mut pools = Table::new(&head, &[2, 3, 4]);
        for pool in &self.capacity.pools {
            let class = self.classes.pools.get(&pool.pool);
            pools.row(vec![
                pool.name.clone(),
                class.map_or(ANY_CLASS, String::as_str).to_owned(),
                size(pool.size),
                size(pool.available),
                size(pool.stored.total()),
                pool.fullest_host.as_deref().unwrap_or("-").to_owned(),
                host_loss(pool).replace('_', " "),
            ]);
        }
        let mut kinds = kinds.text();
        for caveat in self.caveats() {
            kinds += &format!("  ({caveat})\n");
        }
        [disks.text(), kinds, pools.text()].join("\n")
    }

    /// The caveats about the accuracy of the breakdown.
    fn caveats(&self) -> Vec<String> {
        let mut found = Vec::new();
        let age = Duration::from_millis(self.usage.age_ms);
        if self.usage.is_sampled {
            found.push("estimated from a sample".to_owned());
        }
        if age >= AGE_SHOWN_FROM {
            found.push(format!("measured {} ago", HumanDuration(age)));
        }
        for shard in &self.usage.unmeasured {
            found.push(format!("shard {shard} is not measured and counts as other"));
        }
        found
    }

    fn section(&self) -> Section {
        let used = |raw: Raw| match raw.total {
            0 => "no disk is reporting".to_owned(),
            _ => format!("{} of {} used", human(raw.used), human(raw.total)),
        };
        let mut disks = vec![used(self.capacity.raw)];
        for (class, raw) in self.by_class() {
            disks.push(format!("class {class}: {}", used(raw)));
        }
        let kinds = self.capacity.kinds();
        let kinds = kinds.map(|(kind, bytes)| format!("{} {}", human(bytes), label(kind)));
        let mut contents = vec![kinds.join(", ")];
        contents.extend(self.caveats());

        let mut available = Vec::new();
        let mut conditions = Vec::new();
        for pool in &self.capacity.pools {
            if awaits_reports(&self.status) {
                available.push(format!("not known yet in pool '{}'", pool.name));
                continue;
            }
            available.push(format!("{} in pool '{}'", human(pool.available), pool.name));
            if pool.is_nearly_full()
                && let Some(host) = pool.fullest_host.clone()
            {
                conditions.push(Condition::PoolNearlyFull {
                    name: pool.name.clone(),
                    available: pool.available,
                    host,
                });
            }
            if let HostLoss::DoesNotFit { host, lacking } = pool.host_loss.clone() {
                conditions.push(Condition::HostLossWouldNotFit {
                    name: pool.name.clone(),
                    host,
                    lacking,
                });
            }
        }
        Section {
            json: vec![("space", self.json())],
            lines: vec![
                ("disk space", disks.join("; ")),
                ("disk contents", contents.join("; ")),
                ("available for files", available.join(", ")),
            ],
            conditions,
        }
    }
}

fn label(kind: &str) -> &str {
    match kind {
        "garbage" => "waiting for collection",
        "trash" => "trash (counts as free)",
        kind => kind,
    }
}

fn host_loss(pool: &PoolCapacity) -> &'static str {
    match pool.host_loss {
        HostLoss::Unknown => "unknown",
        HostLoss::NoSpareHost => "no_spare_host",
        HostLoss::Fits => "fits",
        HostLoss::DoesNotFit { .. } => "does_not_fit",
    }
}

/// The part of `quarry status` about space.
///
/// # Errors
/// A request fails.
pub(crate) async fn status_section(client: &Client) -> Result<Section> {
    Ok(SpaceReport::fetch(client).await?.section())
}
