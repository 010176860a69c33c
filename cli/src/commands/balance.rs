//! `quarry balance`: shows, paces and pauses the balancing of data across disks.

use crate::commands::status::Section;
use crate::context::Context;
use crate::output::format::{counted, grouped, human};
use crate::output::table::Table;
use crate::parse::path::escaped;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::map::DiskState;
use quarry_common::wire::meta::balance::{
    BalanceLimit, BalanceMode, BalanceOp, BalanceStatus, Delay, DiskBalance, MovePace, PoolBalance,
};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The interval between checks while waiting.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The shortest interval between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Show, pace or pause the balancing of data across disks
#[derive(Debug, clap::Args)]
pub struct Balance {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show how evenly the disks are filled, and what is moving
    ///
    /// Balancing is automatic. It keeps the fullest disk within a tenth of the mean, as far as hosts and racks allow.
    /// FILL is a disk's placement groups per capacity, in percent of the mean.
    Status {
        /// Wait until nothing is left to move
        #[arg(long)]
        wait: bool,
    },
    /// Stop balancing and splitting
    ///
    /// Moves that have started finish. Rebuilds and drains continue.
    Pause,
    /// Continue balancing after a pause
    Resume,
    /// Set how fast data moves while clients are active, for balancing and drains
    ///
    /// Each dataserver moves data for this share of the time. A higher pace finishes sooner and slows clients more.
    /// The default is 5%. Without clients, data moves at full speed.
    Pace {
        /// From 1 to 100, with or without '%'
        #[arg(value_parser = parse_pace)]
        percent: MovePace,
    },
}

fn parse_pace(text: &str) -> Result<MovePace, &'static str> {
    let text = text.trim();
    let number = text.strip_suffix('%').unwrap_or(text).trim_end();
    // Zero is out of range, so text that is no number gets the same message.
    MovePace::try_from(number.parse::<u8>().unwrap_or(0))
}

fn pace_text(status: &BalanceStatus) -> String {
    let percent = u8::from(status.pace);
    format!("while clients are active, moves take {percent}% of the time")
}

impl Balance {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let op = match self.action {
            Action::Status { .. } => BalanceOp::Status,
            Action::Pause => BalanceOp::Pause,
            Action::Resume => BalanceOp::Resume,
            Action::Pace { percent } => BalanceOp::SetPace(percent),
        };
        let status = match self.action {
            Action::Status { wait: true } => context.with_transfer_client(wait).await?,
            _ => {
                let ask = async |client: &Client| Ok(client.balance(op).await?);
                context.ask(ask).await?
            }
        };
        match (context.json, op) {
            (true, _) => context.print_json(&to_json(&status)),
            (false, BalanceOp::Status) => context.print(&to_text(&status)),
            (false, BalanceOp::Pause) => {
                context.print("balancing is paused: 'quarry balance resume' continues it\n")
            }
            (false, BalanceOp::Resume) => context.print("balancing is on\n"),
            (false, BalanceOp::SetPace(_)) => context.print(&(pace_text(&status) + "\n")),
        }
    }
}

async fn wait(client: &Client) -> Result<BalanceStatus> {
    let mut reported = (String::new(), Instant::now());
    loop {
        let status = client.balance(BalanceOp::Status).await?;
        if status.is_settled() {
            return Ok(status);
        }
        let line = activity(&status);
        if line != reported.0 && (reported.0.is_empty() || reported.1.elapsed() >= REPORT_EVERY) {
            eprintln!("{line}");
            reported = (line, Instant::now());
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// The balancer's part of `quarry status`.
///
/// # Errors
/// The request fails.
pub async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let status = client.balance(BalanceOp::Status).await?;
    let mut summary = to_json(&status);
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
        section.lines.push(("balance", activity(&status)));
    }
    if status.mode == BalanceMode::Paused {
        section
            .notes
            .push(format!("balancing is {}", mode_text(status.mode)));
    }
    let limits = status.pools.iter().filter_map(|pool| pool.limit.as_ref());
    let uneven = |limit| format!("the disks cannot fill evenly: {}", limit_text(limit));
    section.notes.extend(limits.map(uneven));
    Ok(section)
}

fn mode_text(mode: BalanceMode) -> &'static str {
    match mode {
        BalanceMode::On => "on",
        BalanceMode::Paused => "paused: 'quarry balance resume' continues it",
        BalanceMode::NeedsUpgrade => "off until 'quarry upgrade finalize'",
        BalanceMode::Held => "off until 'quarry metaserver confirm-restore'",
    }
}

fn activity(status: &BalanceStatus) -> String {
    let sum = |count: fn(&PoolBalance) -> u32| -> u64 {
        status.pools.iter().map(count).map(u64::from).sum()
    };
    let (moving, waiting) = (sum(|pool| pool.moving), sum(|pool| pool.waiting));
    if moving + waiting == 0 {
        let text = if status.planning {
            "being planned"
        } else {
            "none"
        };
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

fn delay_text(delay: Delay) -> String {
    match delay {
        Delay::Rebuild => "lost replicas are rebuilt first".into(),
        Delay::DiskDown(disk) => format!("until disk {disk} is up or out"),
        Delay::DiskFull(disk) => format!("disk {disk} is nearly full: free space or add disks"),
    }
}

fn limit_text(limit: &BalanceLimit) -> String {
    match limit {
        BalanceLimit::Host(host) => format!(
            "replicas go to different hosts, so host {} cannot use all its capacity; add disks to other hosts",
            escaped(host.as_bytes())
        ),
        BalanceLimit::Rack(rack) => format!(
            "replicas span two racks, so rack {} cannot use all its capacity; add disks to other racks",
            escaped(rack.as_bytes())
        ),
        BalanceLimit::DiskFull(disk) => format!(
            "disk {disk} is nearly full with less than its share; remove other data from its file system"
        ),
        BalanceLimit::TooFewGroups => {
            "the placement groups are too few for these disks; see 'quarry pg split'".into()
        }
        BalanceLimit::TooManyGroups => {
            "the pool has too many placement groups for the balancer, so hashing alone places them"
                .into()
        }
    }
}

fn percent(thousandths: u32) -> String {
    format!("{}.{}%", thousandths / 10, thousandths % 10)
}

fn is_balanced(pool: &PoolBalance) -> bool {
    pool.fullest()
        .is_none_or(|disk| disk.fill <= PoolBalance::FILL_MAX)
}

fn to_text(status: &BalanceStatus) -> String {
    let mut text = format!(
        "balancing is {}\n{}\n{}\n",
        mode_text(status.mode),
        activity(status),
        pace_text(status)
    );
    for pool in &status.pools {
        text += &format!(
            "\npool {}: {}\n",
            escaped(pool.name.as_bytes()),
            counted(pool.pg_count.into(), "placement group", "placement groups")
        );
        if let Some(disk) = pool.fullest() {
            let verdict = if is_balanced(pool) {
                "balanced"
            } else {
                "not balanced"
            };
            let fill = percent(disk.fill);
            text += &format!(
                "{verdict}: the fullest disk, {}, is at {fill} of the mean\n",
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
            "GROUPS",
            "FILL",
            "TARGET",
            "TARGET FILL",
        ];
        let mut table = Table::new(&head, &[0, 2, 3, 4, 5, 6]);
        for disk in &pool.disks {
            let target_fill = match disk.state {
                DiskState::Draining => "draining".into(),
                DiskState::In | DiskState::Out => percent(disk.target_fill),
            };
            table.row(vec![
                disk.disk.to_string(),
                escaped(disk.host.as_bytes()),
                human(u64::from(disk.weight) << 20),
                grouped(disk.groups.into()),
                percent(disk.fill),
                grouped(disk.target.into()),
                target_fill,
            ]);
        }
        text += &table.text();
    }
    text
}

fn to_json(status: &BalanceStatus) -> Value {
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
