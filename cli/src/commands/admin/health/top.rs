//! `quarry top`: shows the busiest users, machines and directories.

use crate::commands::admin::access::user::roles::path_of;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::owners::Owners;
use crate::output::format::human;
use crate::output::table::Table;
use anyhow::{Result, bail};
use quarry_client::{Client, escaped};
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::clients::{
    ACTIVITY_PAUSE_MAX, Activity, ClientsOp, ClientsReply, Load,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// Show the busiest users, machines and directories, live (administrators only)
///
/// The metaservers count while this runs, so what a mount serves from its cache does
/// not show. The rows are sorted by BUSY: the average number of requests in progress.
/// READ is the data whose location was looked up. A shared mount's reads and writes
/// count for the owner of the file. With --json, each line is one sample.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Top {
    /// Length of each sample, from 100ms to 1m
    #[arg(short = 'd', long, default_value = "2s", value_name = "DURATION", value_parser = crate::parse::value::seconds)]
    interval: Duration,
    /// Exit after this many samples [default: on a terminal never, otherwise 1]
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
    /// Rows in each table
    #[arg(long, default_value_t = 10, value_name = "N")]
    rows: usize,
}

/// Per second: reads, changes, the bytes read and written, and seconds of the leaders' time.
type Rates = [f64; 5];

/// Adds up one list of all shards, and returns its busiest entries.
fn busiest<K: Ord + Clone>(
    shards: &[Activity],
    list: fn(&Activity) -> &[(K, Load)],
    rows: usize,
) -> Vec<(K, Rates)> {
    let mut sums = BTreeMap::<K, Rates>::new();
    for shard in shards.iter().filter(|shard| shard.millis > 0) {
        for (key, load) in list(shard) {
            let counts = [
                load.reads,
                load.changes,
                load.read_bytes,
                load.written_bytes,
            ]
            .map(|count| count as f64);
            let counts = counts.into_iter().chain([load.micros as f64 / 1e6]);
            for (sum, count) in sums.entry(key.clone()).or_default().iter_mut().zip(counts) {
                *sum += count * 1e3 / shard.millis as f64;
            }
        }
    }
    let mut all = Vec::from_iter(sums);
    all.sort_by(|(_, one), (_, other)| other[4].total_cmp(&one[4]));
    all.truncate(rows);
    all
}

async fn sample(client: &Client) -> Result<Vec<Activity>> {
    let mut shards = Vec::new();
    for shard in (0..client.shard_count().await?).map(ShardId) {
        match client
            .admin_in(shard, AdminOp::Clients(ClientsOp::Activity))
            .await?
        {
            AdminReply::Clients(ClientsReply::Activity(activity)) => shards.push(activity),
            _ => bail!("the leader of shard {shard} did not report its activity"),
        }
    }
    Ok(shards)
}

impl Top {
    /// Runs the command.
    ///
    /// # Errors
    /// The user is not an admin, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        if !(Duration::from_millis(100)..=ACTIVITY_PAUSE_MAX / 2).contains(&self.interval) {
            bail!(UsageError::new("--interval must be between 100ms and 1m"));
        }
        let count = self
            .count
            .unwrap_or(if context.terminal { u64::MAX } else { 1 });
        let show = async |client: &Client| {
            sample(client).await?;
            let owners = Owners::of(client).await?;
            for _ in 0..count {
                tokio::time::sleep(self.interval).await;
                self.print(context, client, &owners, &sample(client).await?)
                    .await?;
            }
            Ok(())
        };
        context.with_client(show).await
    }

    async fn print(
        &self,
        context: &Context,
        client: &Client,
        owners: &Owners,
        shards: &[Activity],
    ) -> Result<()> {
        let users = busiest(shards, |shard| &shard.users, self.rows).into_iter();
        let users =
            users.map(|(uid, rates)| (owners.user_name(uid).unwrap_or(uid.to_string()), rates));
        let machines = busiest(shards, |shard| &shard.machines, self.rows).into_iter();
        let machines = machines.map(|(name, rates)| (escaped(name.as_bytes()).to_string(), rates));
        let mut dirs = Vec::new();
        for (dir, rates) in busiest(shards, |shard| &shard.directories, self.rows) {
            dirs.push((path_of(client, dir).await?, rates));
        }
        let mut text = String::new();
        let mut value = json!({});
        for (key, title, rows) in [
            ("users", "user", users.collect()),
            ("machines", "machine", machines.collect()),
            ("directories", "directory", dirs),
        ] {
            let mut table = Table::new(
                &["busy", "reads/s", "changes/s", "read/s", "written/s", title],
                &[0, 1, 2, 3, 4],
            );
            let mut list = Vec::new();
            for (name, [reads, changes, read, written, busy]) in rows {
                list.push(json!({
                    "name": name,
                    "busy": busy,
                    "reads_per_second": reads,
                    "changes_per_second": changes,
                    "read_bytes_per_second": read,
                    "written_bytes_per_second": written,
                }));
                let [read, written] = [read, written].map(|bytes| human(bytes as u64));
                table.row(vec![
                    format!("{busy:.2}"),
                    format!("{reads:.0}"),
                    format!("{changes:.0}"),
                    read,
                    written,
                    name,
                ]);
            }
            value[key] = Value::from(list);
            text += &format!("{}\n", table.text());
        }
        match (context.json, context.terminal) {
            (true, _) => context.print(&format!("{value}\n")),
            // Moves to the top and clears the screen.
            (_, true) => context.print(&format!("\x1b[H\x1b[2J{text}")),
            _ => context.print(&text),
        }
    }
}
