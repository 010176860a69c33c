//! `quarry shard`: adds, moves, cancels and shows the metadata shards.

use crate::context::Context;
use crate::error::{Reported, report_one};
use crate::output::format::joined;
use crate::output::table::Table;
use crate::parse::id;
use anyhow::{Result, anyhow, bail, ensure};
use clap::Subcommand;
use quarry_admin::subsystems::shards::{Report, is_moving};
use quarry_client::Client;
use quarry_common::ids::{ServerId, ShardId};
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
    /// A shard that serves cannot be removed. Existing files stay in their shards.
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
    /// Give up a shard that has not started, or a move that has not finished
    ///
    /// A shard that was moving stays on the metaservers that vote in it now.
    Cancel {
        /// The shard [default: the only one that is starting or moving]
        shard: Option<u32>,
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
                    let has_arrived = |info: &ShardInfo| {
                        info.members.len() == on.len() && on.iter().all(|id| info.is_on(*id))
                    };
                    ensure!(
                        table.get(shard).is_some_and(has_arrived),
                        "the move of shard {shard} was cancelled or changed: see 'quarry shard list'"
                    );
                    Ok(table)
                };
                print_placement(context, shard, &context.with_client(wait).await?)
            }
            Action::Cancel { shard } => {
                let ask =
                    async |client: &Client| Box::pin(cancel(client, shard.map(ShardId))).await;
                let (shard, table) = context.with_client(ask).await?;
                match table.get(shard) {
                    None if !context.json => {
                        context.print(&format!("shard {shard} is cancelled\n"))
                    }
                    _ => print_placement(context, shard, &table),
                }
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

/// Cancels the start or the move of a shard. Returns the shard and the new table.
async fn cancel(client: &Client, named: Option<ShardId>) -> Result<(ShardId, ShardTable)> {
    let table = client.shard_table().await?;
    let changing = table
        .with_pending()
        .skip(1)
        .filter(|(id, info)| table.get(*id).is_none() || is_moving(info));
    let changing: Vec<ShardId> = changing.map(|(id, _)| id).collect();
    let shard = match (named, changing.as_slice()) {
        (Some(shard), _) if changing.contains(&shard) => shard,
        (Some(ShardId::FIRST), _) => {
            bail!("shard 0 runs on every metaserver: use 'quarry metaserver remove'")
        }
        (Some(shard), _) => {
            bail!("shard {shard} is neither starting nor moving: see 'quarry shard list'")
        }
        (None, [only]) => *only,
        (None, []) => bail!("no shard is starting or moving"),
        (None, _) => bail!(
            "shards {} are starting or moving: name one",
            joined(&changing)
        ),
    };
    let changed = match table.get(shard) {
        Some(info) => client.move_shard(shard, &info.members).await?,
        None => client.cancel_shard(shard).await?,
    };
    Ok((shard, changed))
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
    let mut table = Table::new(&["shard", "metaservers", "state"], &[0]);
    let mut all = Vec::new();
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
    if context.json {
        context.print_json(&Value::Array(all))
    } else {
        context.print(&table.text())
    }
}

fn print_status(context: &Context, shards: &[ShardStatus]) -> Result<()> {
    if context.json {
        context.print_json(&Report(shards).json())?
    } else {
        context.print(&Report(shards).text())?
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
