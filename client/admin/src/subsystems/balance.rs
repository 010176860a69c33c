//! The progress of balancing, and how evenly the disks are filled.

use super::Section;
use crate::health::Condition;
use crate::health::condition::limit_text;
use crate::text::format::{counted, grouped, human};
use crate::text::table::Table;
use quarry_client::Client;
use quarry_client::escaped;
use quarry_common::ids::DiskId;
use quarry_common::map::DiskState;
use quarry_common::time::rounded;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::balance::{
    BalanceLimit, BalanceMode, BalanceOp, BalanceStatus, Delay, DiskBalance, PoolBalance,
};
use quarry_common::wire::meta::workers::{WorkersOp, WorkersReply};
use quarry_common::wire::meta::{AdminOp, DiskStatus};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// The balancer's part of `quarry status`.
///
/// # Errors
/// The request fails.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let status = client.balance(BalanceOp::Status).await?;
    let mut summary = Report(&status).json();
    for pool in summary["pools"].as_array_mut().into_iter().flatten() {
        if let Some(pool) = pool.as_object_mut() {
            pool.remove("disks");
        }
    }
    let mut section = Section::default();
    section.json.push(("balance", summary));
    let is_moving = status
        .pools
        .iter()
        .any(|pool| pool.moving + pool.waiting > 0);
    if is_moving {
        section.lines.push(("balance", Report(&status).activity()));
    }
    if status.mode == BalanceMode::Paused {
        section.conditions.push(Condition::BalancingPaused);
    }
    for pool in status.pools {
        if let Some(limit) = pool.limit {
            let pool = pool.pool;
            section.conditions.push(Condition::Uneven { pool, limit });
        }
    }
    Ok(section)
}

/// Why the moves in `status` make no progress, if they are stalled.
///
/// # Errors
/// The request fails.
pub async fn stall(
    client: &Client,
    status: &BalanceStatus,
) -> quarry_common::Result<Option<String>> {
    if status.pools.iter().all(|pool| pool.moving == 0) {
        return Ok(None);
    }
    Ok(super::workers::stalled(&client.workers().await?).map(|stall| stall.message()))
}

/// The estimated seconds until the moves in `status` end. A leader of an older release gives no estimate.
///
/// # Errors
/// The request fails.
#[doc(hidden)]
pub async fn seconds_left(
    client: &Client,
    status: &BalanceStatus,
) -> quarry_common::Result<Option<u64>> {
    if status.pools.iter().all(|pool| pool.moving == 0) {
        return Ok(None);
    }
    match client.admin(AdminOp::Workers(WorkersOp::MovesEnd)).await {
        Ok(AdminReply::Workers(WorkersReply::SecondsLeft(seconds))) => Ok(seconds),
        Ok(_) => Err(quarry_common::Error::malformed("unexpected reply type")),
        Err(error) if error.code == quarry_common::Code::NotSupported => Ok(None),
        Err(error) => Err(error),
    }
}

/// The space in use on each disk that has reported it.
///
/// # Errors
/// The request fails.
#[doc(hidden)]
pub async fn used_percent(client: &Client) -> quarry_common::Result<BTreeMap<DiskId, f64>> {
    let disks = client
        .polled_status()
        .await?
        .servers
        .into_iter()
        .flat_map(|server| server.disks);
    let used = |DiskStatus { disk, report, .. }| {
        (report.total > 0).then(|| {
            (
                disk,
                100.0 - 100.0 * report.free as f64 / report.total as f64,
            )
        })
    };
    Ok(disks.filter_map(used).collect())
}

fn mode_text(mode: BalanceMode) -> &'static str {
    match mode {
        BalanceMode::On => "on",
        BalanceMode::Paused => "paused: 'quarry balance resume' continues it",
        BalanceMode::NeedsUpgrade => "off until 'quarry upgrade finalize'",
        BalanceMode::Held => "off until 'quarry metaserver confirm-restore'",
    }
}

fn delay_text(delay: Delay) -> String {
    match delay {
        Delay::Rebuild => "lost replicas are rebuilt first".into(),
        Delay::DiskDown(disk) => format!("until disk {disk} is up or out"),
        Delay::DiskFull(disk) => format!("disk {disk} is nearly full: free space or add disks"),
    }
}

/// A disk's share of the data relative to the mean. As a percentage, it would be taken for the space in use.
fn share(thousandths: u32) -> String {
    format!("{:.2}x", f64::from(thousandths) / 1_000.0)
}

fn is_balanced(pool: &PoolBalance) -> bool {
    pool.fullest()
        .is_none_or(|disk| disk.fill <= PoolBalance::FILL_MAX)
}

/// The output of `quarry balance status`.
pub struct Report<'a>(pub &'a BalanceStatus);

impl Report<'_> {
    /// The moves in one line.
    pub fn activity(&self) -> String {
        let status = self.0;
        let sum = |count: fn(&PoolBalance) -> u32| -> u64 {
            status.pools.iter().map(count).map(u64::from).sum()
        };
        let (moving, waiting) = (sum(|pool| pool.moving), sum(|pool| pool.waiting));
        if moving + waiting == 0 {
            let text = if status.planning { "being planned" } else { "none" };
            return format!("moves: {text}");
        }
        let delay = status
            .delay
            .map(|delay| format!(" ({})", delay_text(delay)));
        format!(
            "{} moving, {} waiting{}",
            counted(moving, "placement group", "placement groups"),
            grouped(waiting),
            delay.unwrap_or_default()
        )
    }

    /// The moves and their expected end in one line.
    #[doc(hidden)]
    pub fn outlook(&self, seconds_left: Option<u64>) -> String {
        let activity = self.activity();
        match seconds_left.map(Duration::from_secs) {
            Some(left) => format!("{activity}; expected end: in about {}", rounded(left)),
            None if self.0.pools.iter().all(|pool| pool.moving == 0) => activity,
            None => format!("{activity}; expected end: not known yet"),
        }
    }

    /// The pace in one line.
    pub fn pace(&self) -> String {
        let status = self.0;
        let percent = u8::from(status.pace);
        format!("moves take {percent}% of the time on busy disks, and more on others")
    }

    /// The state, and a table of each pool's disks.
    pub fn text(&self) -> String {
        self.text_with(None)
    }

    /// Like [`Report::text`], with the expected end of the moves.
    #[doc(hidden)]
    pub fn text_with(&self, seconds_left: Option<u64>) -> String {
        self.text_with_use(seconds_left, &BTreeMap::new())
    }

    /// Like [`Report::text_with`], with the result of [`used_percent`].
    #[doc(hidden)]
    pub fn text_with_use(&self, seconds_left: Option<u64>, used: &BTreeMap<DiskId, f64>) -> String {
        let status = self.0;
        let mut text = format!(
            "balancing is {}\n{}\n{}\n",
            mode_text(status.mode),
            self.outlook(seconds_left),
            self.pace()
        );
        for pool in &status.pools {
            text += &format!(
                "\npool {}: {}\n",
                escaped(pool.name.as_bytes()),
                counted(pool.pg_count.into(), "placement group", "placement groups")
            );
            if let Some(disk) = pool.fullest() {
                let verdict = if is_balanced(pool) { "balanced" } else { "not balanced" };
                let fill = share(disk.fill);
                let host = escaped(disk.host.as_bytes());
                text += &format!(
                    "{verdict}: disk {} on {host} has the largest share, {fill} the mean\n",
                    disk.disk
                );
            }
            if let Some(limit) = &pool.limit {
                text += &format!("{}\n", limit_text(limit));
            }
            let head = [
                "DISK",
                "HOST",
                "SIZE",
                "USED",
                "GROUPS",
                "SHARE",
                "TARGET",
                "TARGET SHARE",
            ];
            let mut table = Table::new(&head, &[0, 2, 3, 4, 5, 6, 7]);
            for disk in &pool.disks {
                let target_fill = match disk.state {
                    DiskState::Draining => "draining".into(),
                    DiskState::In | DiskState::Out => share(disk.target_fill),
                };
                table.row(vec![
                    disk.disk.to_string(),
                    escaped(disk.host.as_bytes()),
                    human(u64::from(disk.weight) << 20),
                    used.get(&disk.disk)
                        .map_or("-".into(), |used| format!("{used:.0}%")),
                    grouped(disk.groups.into()),
                    share(disk.fill),
                    grouped(disk.target.into()),
                    target_fill,
                ]);
            }
            text += &table.text();
        }
        text
    }

    /// Renders the report as JSON.
    pub fn json(&self) -> Value {
        let status = self.0;
        let ratio = |thousandths: u32| f64::from(thousandths) / 1_000.0;
        let disk = |disk: &DiskBalance| {
            json!({
                "disk": disk.disk.0,
                "host": disk.host,
                "draining": disk.state == DiskState::Draining,
                "capacity": u64::from(disk.weight) << 20,
                "groups": disk.groups,
                "fill": ratio(disk.fill),
                "target_groups": disk.target,
                "target_fill": ratio(disk.target_fill),
            })
        };
        let limit = |limit: &BalanceLimit| {
            let kind = match limit {
                BalanceLimit::Host(_) => "host",
                BalanceLimit::Rack(_) => "rack",
                BalanceLimit::DiskFull(_) => "disk_full",
                BalanceLimit::TooFewGroups => "too_few_groups",
                BalanceLimit::TooManyGroups => "too_many_groups",
            };
            json!({ "kind": kind, "message": limit_text(limit) })
        };
        let pool = |pool: &PoolBalance| {
            json!({
                "pool": pool.pool.0,
                "name": pool.name,
                "pg_count": pool.pg_count,
                "moving": pool.moving,
                "waiting": pool.waiting,
                "balanced": is_balanced(pool),
                "fullest_disk": pool.fullest().map(|disk| disk.disk.0),
                "fullest_fill": pool.fullest().map(|disk| ratio(disk.fill)),
                "limit": pool.limit.as_ref().map(limit),
                "disks": pool.disks.iter().map(disk).collect::<Vec<_>>(),
            })
        };
        let delay = |delay: Delay| {
            let (kind, disk) = match delay {
                Delay::Rebuild => ("rebuild", None),
                Delay::DiskDown(disk) => ("disk_down", Some(disk.0)),
                Delay::DiskFull(disk) => ("disk_full", Some(disk.0)),
            };
            json!({ "kind": kind, "disk": disk, "message": delay_text(delay) })
        };
        let mode = match status.mode {
            BalanceMode::On => "on",
            BalanceMode::Paused => "paused",
            BalanceMode::NeedsUpgrade => "needs_upgrade",
            BalanceMode::Held => "held",
        };
        json!({
            "mode": mode,
            "pace_percent": u8::from(status.pace),
            "settled": status.is_settled(),
            "delay": status.delay.map(delay),
            "pools": status.pools.iter().map(pool).collect::<Vec<_>>(),
        })
    }
}
