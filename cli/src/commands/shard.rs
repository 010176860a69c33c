//! `quarry shard`: adds, moves and shows the metadata shards.

use crate::commands::status::Section;
use crate::context::Context;
use crate::error::{Reported, report_one};
use crate::output::format::{grouped, human};
use crate::output::table::Table;
use crate::parse::id;
use anyhow::{Result, anyhow};
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::wire::meta::MetaserverStatus;
use quarry_common::wire::meta::shards::{ShardInfo, ShardStatus, ShardTable};
use serde_json::{Value, json};
use std::time::Duration;

/// The interval at which `move` checks whether the shard has arrived.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Add, move and list metadata shards
///
/// A shard is a Raft group that serves a part of the namespace. Shard 0 runs on
/// every metaserver and holds /. A directory goes into another shard with
/// 'quarry mkdir --shard N' or 'quarry policy set PARENT placement=spread'.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Shard {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a shard, and wait until it serves
    ///
    /// A shard cannot be removed. Existing files stay in their shards.
    Add {
        /// Its metaservers, such as 1,2,3 [default: up to three with the fewest shards]
        #[arg(long, value_name = "IDS", value_delimiter = ',', value_parser = id::metaserver)]
        on: Vec<ServerId>,
    },
    /// Move a shard to other metaservers, and wait until it is there
    ///
    /// The shard serves meanwhile. New members receive its state before old ones
    /// leave and delete theirs. The move continues if this command is interrupted.
    #[command(verbatim_doc_comment)]
    Move {
        /// The shard, as shown by 'quarry shard list'
        shard: u32,
        /// All its metaservers from now on, such as 1,2,4
        #[arg(long, required = true, value_name = "IDS", value_delimiter = ',', value_parser = id::metaserver)]
        on: Vec<ServerId>,
    },
    /// List the shards and their metaservers
    List,
    /// Show each shard's leader, members and contents
    ///
    /// Exits with code 1 if a shard has no leader.
    Status,
}

impl Shard {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails; [`Reported`] if `status` finds a shard without a leader.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Add { on } => {
                let add = async |client: &Client| {
                    let shard = Box::pin(client.add_shard(&on)).await?;
                    Ok((shard, client.shard_table().await?))
                };
                let (shard, table) = context.with_client(add).await?;
                print_placement(context, shard, &table)
            }
            Action::Move { shard, on } => {
                let shard = ShardId(shard);
                let wait = async |client: &Client| {
                    let mut table = client.move_shard(shard, &on).await?;
                    while table.get(shard).is_some_and(is_moving) {
                        tokio::time::sleep(POLL_EVERY).await;
                        table = client.shard_table().await?;
                    }
                    Ok(table)
                };
                print_placement(context, shard, &context.with_client(wait).await?)
            }
            Action::List => {
                let ask = async |client: &Client| Ok(client.shard_table().await?);
                print_list(context, &context.ask(ask).await?)
            }
            Action::Status => {
                let ask = async |client: &Client| Ok(client.shard_status().await?);
                print_status(context, &context.ask(ask).await?)
            }
        }
    }
}

fn is_moving(info: &ShardInfo) -> bool {
    info.members != info.target
}

/// `1,2,3`, as `--on` takes it.
pub fn joined<T: ToString>(ids: &[T]) -> String {
    let ids: Vec<String> = ids.iter().map(T::to_string).collect();
    ids.join(",")
}

fn info_json(shard: ShardId, info: &ShardInfo) -> Value {
    json!({ "shard": shard, "members": info.members, "target": info.target })
}

fn print_placement(context: &Context, shard: ShardId, table: &ShardTable) -> Result<()> {
    let info = table.get(shard).cloned().unwrap_or_default();
    if context.json {
        return context.print_json(&info_json(shard, &info));
    }
    let noun = match info.members.len() {
        1 => "metaserver",
        _ => "metaservers",
    };
    context.print(&format!(
        "shard {shard} serves on {noun} {}\n",
        joined(&info.members)
    ))
}

fn print_list(context: &Context, shards: &ShardTable) -> Result<()> {
    let (mut table, mut all) = (
        Table::new(&["shard", "metaservers", "state"], &[0]),
        Vec::new(),
    );
    for (shard, info) in shards.with_pending() {
        let (state, detail) = match shards.get(shard) {
            None => ("starting", String::new()),
            Some(_) if is_moving(info) => ("moving", format!(" to {}", joined(&info.target))),
            Some(_) => ("active", String::new()),
        };
        table.row(vec![
            shard.to_string(),
            joined(&info.members),
            format!("{state}{detail}"),
        ]);
        let mut value = info_json(shard, info);
        value["state"] = state.into();
        all.push(value);
    }
    match context.json {
        true => context.print_json(&Value::Array(all)),
        false => context.print(&table.text()),
    }
}

fn print_status(context: &Context, shards: &[ShardStatus]) -> Result<()> {
    match context.json {
        true => context.print_json(&shards.iter().map(status_json).collect())?,
        false => context.print(&status_text(shards))?,
    }
    let mut outcome = Ok(());
    for error in shards
        .iter()
        .filter_map(|shard| shard.report.as_ref().err())
    {
        report_one(context.command, &anyhow!("{error}"));
        outcome = Err(Reported.into());
    }
    outcome
}

/// The reason why a member cannot elect the next leader, if there is one.
fn trouble(member: &MetaserverStatus) -> Option<&'static str> {
    match &member.standing {
        None => Some("not responding"),
        Some(progress) if progress.is_new || !member.votes => Some("catching up"),
        Some(_) => None,
    }
}

fn status_text(shards: &[ShardStatus]) -> String {
    let head = [
        "shard",
        "leader",
        "files",
        "directories",
        "size",
        "sessions",
        "metaservers",
    ];
    let (mut table, mut warnings) = (Table::new(&head, &[0, 1, 2, 3, 4, 5]), String::new());
    for ShardStatus {
        shard,
        info,
        report,
    } in shards
    {
        let mut row = vec![shard.to_string()];
        match report {
            Ok(report) => {
                let member = |member: &MetaserverStatus| match trouble(member) {
                    Some(trouble) => format!("{} ({trouble})", member.id),
                    None => member.id.to_string(),
                };
                let members: Vec<String> = report.members.iter().map(member).collect();
                row.extend([
                    report.leader.to_string(),
                    grouped(report.totals.files),
                    grouped(report.totals.directories),
                    human(report.totals.bytes),
                    grouped(report.totals.sessions),
                    members.join(","),
                ]);
                for warning in &report.warnings {
                    warnings.push_str(&format!("shard {shard}: {warning}\n"));
                }
            }
            Err(_) => {
                row.extend(["none", "-", "-", "-", "-"].map(str::to_owned));
                row.push(joined(&info.members));
            }
        }
        table.row(row);
    }
    table.text() + &warnings
}

fn status_json(status: &ShardStatus) -> Value {
    let report = status.report.as_ref().ok();
    let replica = |member: &MetaserverStatus| {
        json!({
            "server": member.id,
            "votes": member.votes,
            "answers": member.standing.is_some(),
            "applied": member.standing.as_ref().and_then(|progress| progress.applied),
        })
    };
    json!({
        "shard": status.shard,
        "members": status.info.members,
        "target": status.info.target,
        "leader": report.map(|report| report.leader),
        "replicas": report.map(|report| Vec::from_iter(report.members.iter().map(replica))),
        "files": report.map(|report| report.totals.files),
        "directories": report.map(|report| report.totals.directories),
        "bytes": report.map(|report| report.totals.bytes),
        "sessions": report.map(|report| report.totals.sessions),
        "warnings": report.map(|report| &report.warnings),
        "error": status.report.as_ref().err().map(ToString::to_string),
    })
}

/// The part of `quarry status` about the shards, which is empty with one. The leader's warnings name a silent shard.
///
/// # Errors
/// A request fails.
pub async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    if client.shard_count().await? == 1 {
        return Ok(Section::default());
    }
    let shards = client.shard_status().await?;
    let leader = |shard: &ShardStatus| match &shard.report {
        Ok(report) => report.leader.to_string(),
        Err(_) => "none".to_owned(),
    };
    let leaders: Vec<String> = shards.iter().map(leader).collect();
    let moving = shards.iter().skip(1).filter(|shard| is_moving(&shard.info));
    let note = |one: &ShardStatus| {
        let target = joined(&one.info.target);
        format!("shard {} is moving to metaservers {target}", one.shard)
    };
    let line = format!(
        "{}, led by metaservers {}",
        shards.len(),
        leaders.join(", ")
    );
    Ok(Section {
        json: vec![("shards", shards.iter().map(status_json).collect())],
        lines: vec![("shards", line)],
        problems: Vec::new(),
        notes: moving.map(note).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::RaftProgress;
    use quarry_common::wire::meta::shards::{ShardReport, ShardTotals};
    use quarry_common::{Code, Error};

    #[test]
    fn the_status_shows_a_silent_member_and_a_shard_without_a_leader() {
        let member = |id, standing| MetaserverStatus {
            id: ServerId(id),
            address: String::new(),
            votes: true,
            leads: id == 1,
            standing,
        };
        let report = ShardReport {
            leader: ServerId(1),
            members: vec![member(1, Some(RaftProgress::default())), member(2, None)],
            totals: ShardTotals {
                files: 1_234,
                ..ShardTotals::default()
            },
            warnings: vec!["a disk is full".to_owned()],
        };
        let status = |shard, report| ShardStatus {
            shard: ShardId(shard),
            info: ShardInfo::default(),
            report,
        };
        let silent = Error::new(Code::Unreachable, "no leader");
        let shards = [status(0, Ok(report)), status(1, Err(silent))];
        let text = status_text(&shards);
        for part in [
            "1,234",
            "1,2 (not responding)",
            "none",
            "shard 0: a disk is full",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let [up, down] = shards.each_ref().map(status_json);
        assert!(up["leader"] == 1 && up["error"].is_null(), "{up}");
        assert!(
            down["leader"].is_null() && down["error"].is_string(),
            "{down}"
        );
    }
}
