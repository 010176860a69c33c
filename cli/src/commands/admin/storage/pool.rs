//! `quarry pool`: creates erasure pools and lists all pools.

use crate::context::Context;
use crate::output::format::{counted, human};
use crate::output::table::Table;
use anyhow::{Context as _, Result};
use clap::Subcommand;
use quarry_client::{Client, Space};
use quarry_common::erasure::Scheme;
use quarry_common::ids::PoolId;
use quarry_common::map::{self, Redundancy};
use quarry_common::wire::meta::Status;
use quarry_common::wire::meta::admin::PgCounts;
use serde_json::{Value, json};

/// Create erasure pools, and list the pools
///
/// New data is replicated in the first pool. 'quarry policy set' has cold data converted into an erasure pool. All
/// pools share all disks.
#[derive(Debug, clap::Args)]
pub struct Pool {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create an erasure pool
    ///
    /// A pool cannot be removed, and the cluster must keep one host for each of its fragments. Data on a host that
    /// fails is rebuilt only if there is a further host.
    Create {
        /// A name for the pool, such as cold
        name: String,
        /// The numbers of data and parity fragments, such as 6+3, which survives the loss of any 3 hosts
        #[arg(long, value_name = "K+M")]
        erasure: Scheme,
    },
    /// List the pools with their redundancy and the file data that each could still take
    #[command(visible_alias = "ls")]
    List,
}

type Listed = (PoolId, map::Pool, PgCounts);

impl Pool {
    /// Runs the command.
    ///
    /// # Errors
    /// The cluster refuses the pool, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let Action::Create { name, erasure } = self.action else {
            let status = context.ask(async |client| Ok(client.status().await?));
            let status = Box::pin(status).await?;
            let pools = status.pools.iter();
            return match context.json {
                true => context.print_json(&pools.map(|pool| to_json(&status, pool)).collect()),
                false => context.print(&to_text(&status)),
            };
        };
        let create = async |client: &Client| Ok(client.create_erasure_pool(&name, erasure).await?);
        let id = context.with_client(create).await?;
        if context.json {
            let value = json!({ "pool": id, "name": name, "erasure": erasure.to_string() });
            return context.print_json(&value);
        }
        context.print(&format!(
            "pool {id} '{name}' stores data as {erasure}: convert cold files with 'quarry policy set DIR \
             redundancy={erasure} after=7d'\n"
        ))
    }
}

/// Finds a pool by its number or name.
///
/// # Errors
/// There is no such pool.
pub fn find<'a>(status: &'a Status, wanted: &str) -> Result<&'a map::Pool> {
    let mut pools = status.pools.iter();
    let found = pools.find(|(id, pool, _)| wanted == pool.name || wanted.parse() == Ok(*id));
    let missing = || format!("there is no pool '{wanted}': 'quarry pool list' lists the pools");
    found.map(|(_, pool, _)| pool).with_context(missing)
}

/// The bytes on disks for each byte of a large file.
fn overhead(redundancy: Redundancy) -> f64 {
    redundancy.members() as f64 / redundancy.scheme().map_or(1, Scheme::data) as f64
}

fn to_json(status: &Status, (id, pool, counts): &Listed) -> Value {
    let (redundancy, scheme) = (pool.redundancy, pool.redundancy.scheme());
    json!({
        "pool": id,
        "name": pool.name,
        "erasure": scheme.map(|scheme| scheme.to_string()),
        "replicas": scheme.is_none().then(|| redundancy.members()),
        "overhead": overhead(redundancy),
        "tolerates": redundancy.copies() - 1,
        "in_use": pool.in_use,
        "pg_count": pool.pg_count,
        "clean": counts.clean,
        "available": Space::at(status, redundancy).free,
    })
}

fn to_text(status: &Status) -> String {
    let head = [
        "pool",
        "name",
        "redundancy",
        "overhead",
        "tolerates",
        "PGs",
        "clean",
        "available",
    ];
    let mut table = Table::new(&head, &[0, 3, 5, 6, 7]);
    for (id, pool, counts) in &status.pools {
        let redundancy = pool.redundancy;
        table.row(vec![
            id.to_string(),
            pool.name.clone(),
            match redundancy.scheme() {
                Some(scheme) => format!("erasure {scheme}"),
                None => counted(redundancy.members() as u64, "replica", "replicas"),
            },
            format!("{:.2}x", overhead(redundancy)),
            counted(redundancy.copies() as u64 - 1, "failure", "failures"),
            pool.pg_count.to_string(),
            counts.clean.to_string(),
            human(Space::at(status, redundancy).free),
        ]);
    }
    table.text()
}
