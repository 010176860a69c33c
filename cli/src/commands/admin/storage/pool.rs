//! `quarry pool`: creates, changes, removes and lists pools.

use super::disk::retire::ProgressLine;
use crate::context::Context;
use crate::output::format::{counted, human};
use crate::output::table::Table;
use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use quarry_client::{Client, Space};
use quarry_common::erasure::Scheme;
use quarry_common::ids::PoolId;
use quarry_common::limits::REPLICAS_MAX;
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{self, Redundancy};
use quarry_common::wire::meta::Status;
use quarry_common::wire::meta::admin::PgCounts;
use quarry_common::wire::meta::balance::BalanceOp;
use quarry_common::wire::meta::pools::{
    ANY_CLASS, Classes, NewPool, PoolSettings, PoolsOp, check_class,
};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// The interval between the requests of `--wait`.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// Create, change, remove and list pools
///
/// New data is replicated in the first pool. 'quarry policy set' has cold data converted into an erasure pool. A pool
/// uses all disks unless it has a device class.
#[derive(Debug, clap::Args)]
pub struct Pool {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create an erasure pool
    ///
    /// The cluster must keep one host for each of its fragments. Data on a host that fails
    /// is rebuilt only if there is a further host.
    Create {
        /// A name for the pool, such as cold
        name: String,
        /// The numbers of data and parity fragments, such as 6+3, which survives the loss of any 3 hosts
        #[arg(long, value_name = "K+M")]
        erasure: Scheme,
        #[command(flatten)]
        placement: Placement,
    },
    /// Change the replicas, device class or failure domain of a pool while it serves
    ///
    /// Existing data is copied, moved or deleted in the background. The change is refused if the cluster has too few
    /// failure domains for it, or if the data would not fit.
    #[command(group = clap::ArgGroup::new("setting").required(true).multiple(true).args(["replicas", "min_members", "class", "failure_domain"]))]
    Set {
        /// The pool's name or number
        name: String,
        /// Number of replicas of each chunk
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
        replicas: Option<u8>,
        /// Minimum number of replicas needed to accept writes [default: unchanged, but at least 2 after raising --replicas]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
        min_members: Option<u8>,
        #[command(flatten)]
        placement: Placement,
        /// Return when all data is where the new settings put it
        #[arg(long)]
        wait: bool,
    },
    /// Remove an erasure pool that no file and no policy uses
    ///
    /// The pool stays listed until the disks have deleted its garbage. Until then, creating it again cancels the removal.
    #[command(visible_alias = "rm")]
    Remove {
        /// The pool's name or number
        name: String,
        /// Return when the pool is gone
        #[arg(long)]
        wait: bool,
    },
    /// List the pools with their redundancy and the file data that each could still take
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, clap::Args)]
struct Placement {
    /// Use only the disks of this device class, such as ssd, or 'any' for all disks
    #[arg(long, value_parser = parse_class)]
    class: Option<String>,
    /// Survive the loss of a whole host, rack or zone
    #[arg(long, value_name = "host|rack|zone")]
    failure_domain: Option<Domain>,
}

fn parse_class(text: &str) -> quarry_common::Result<String> {
    if text != ANY_CLASS {
        check_class(text)?;
    }
    Ok(text.to_owned())
}

impl Placement {
    fn settings(self) -> PoolSettings {
        PoolSettings {
            class: self
                .class
                .map(|class| (class != ANY_CLASS).then_some(class)),
            domain: self.failure_domain,
            ..PoolSettings::default()
        }
    }
}

type Listed = (PoolId, map::Pool, PgCounts);

impl Pool {
    /// Runs the command.
    ///
    /// # Errors
    /// The cluster refuses the change, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Create {
                name,
                erasure,
                placement,
            } => Box::pin(create(context, &name, erasure, placement.settings())).await,
            Action::Set {
                name,
                replicas,
                min_members,
                placement,
                wait,
            } => {
                let settings = PoolSettings {
                    replicas,
                    min_members,
                    ..placement.settings()
                };
                Box::pin(set(context, &name, settings, wait)).await
            }
            Action::Remove { name, wait } => Box::pin(remove(context, &name, wait)).await,
            Action::List => {
                let listing =
                    Box::pin(context.ask(async |client| Listing::fetch(client).await)).await?;
                let pools = listing.status.pools.iter();
                if context.json {
                    context.print_json(&pools.map(|pool| to_json(&listing, pool)).collect())
                } else {
                    context.print(&to_text(&listing))
                }
            }
        }
    }
}

async fn create(
    context: &Context,
    name: &str,
    scheme: Scheme,
    settings: PoolSettings,
) -> Result<()> {
    let create = async |client: &Client| {
        // This request works at feature level 2 too.
        if settings == PoolSettings::default() {
            return Ok(client.create_erasure_pool(name, scheme).await?);
        }
        let new = NewPool {
            name: name.to_owned(),
            scheme,
        };
        client.pools(PoolsOp::Create(new, settings.clone())).await?;
        Ok(find_listed(&client.status().await?, name)?.0)
    };
    let id = context.with_client(create).await?;
    if context.json {
        let value = json!({ "pool": id, "name": name, "erasure": scheme.to_string() });
        return context.print_json(&value);
    }
    context.print(&format!(
        "pool {id} '{name}' stores data as {scheme}: convert cold files with 'quarry policy set DIR \
         redundancy={scheme} after=7d'\n"
    ))
}

async fn set(context: &Context, name: &str, settings: PoolSettings, wait: bool) -> Result<()> {
    let change = async |client: &Client| {
        let id = find_listed(&client.status().await?, name)?.0;
        client.pools(PoolsOp::Set(id, settings.clone())).await?;
        if wait {
            wait_until_placed(client, name)
                .await
                .context("cannot follow the change, which continues")?;
        }
        Listing::fetch(client).await
    };
    let listing = context.with_transfer_client(change).await?;
    let listed = find_listed(&listing.status, name)?;
    if context.json {
        return context.print_json(&to_json(&listing, listed));
    }
    let (_, pool, counts) = listed;
    let mut text = to_text(&listing);
    if counts.clean < pool.pg_count {
        text.push_str(
            "existing data follows in the background: 'quarry balance status' shows the progress\n",
        );
    }
    if pool.redundancy.copies() == 1 {
        text.push_str("with one replica, the loss of any disk loses files\n");
    }
    context.print(&text)
}

async fn wait_until_placed(client: &Client, name: &str) -> Result<()> {
    let mut line = ProgressLine::new();
    loop {
        let is_planning = client.balance(BalanceOp::Status).await?.planning;
        let status = client.status().await?;
        let (_, pool, counts) = find_listed(&status, name)?;
        if !is_planning && counts.clean == pool.pg_count {
            return Ok(());
        }
        line.show(&format!(
            "{} of {} placement groups are clean",
            counts.clean, pool.pg_count
        ));
        tokio::time::sleep(POLL_EVERY).await;
    }
}

async fn remove(context: &Context, name: &str, wait: bool) -> Result<()> {
    let remove = async |client: &Client| {
        let id = find_listed(&client.status().await?, name)?.0;
        client.pools(PoolsOp::Remove(id)).await?;
        let protection = quarry_admin::subsystems::protection::status(client).await?;
        if protection.is_some_and(|protection| protection.retained_from.is_some()) {
            quarry_common::note!(
                "fragments that older checkpoints need delay the removal: 'quarry metaserver checkpoint DIR \
                 --release-older' frees them"
            );
        }
        loop {
            let status = client.status().await?;
            let Some((_, pool, _)) = status.pools.iter().find(|listed| listed.0 == id) else {
                return Ok((id, true));
            };
            ensure!(
                Rules::of(pool).is_closed,
                "the removal of pool '{name}' was cancelled: it was created again, or a policy or file uses it"
            );
            if !wait {
                return Ok((id, false));
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    };
    let (id, is_gone) = context.with_transfer_client(remove).await?;
    match (context.json, is_gone) {
        (true, _) => context.print_json(&json!({ "pool": id, "removed": is_gone })),
        (false, true) => context.print(&format!("removed pool '{name}'\n")),
        (false, false) => context.print(&format!(
            "pool '{name}' will be removed when the disks have deleted its garbage\n"
        )),
    }
}

/// The inputs of the list of pools.
struct Listing {
    status: Status,
    map: Arc<map::ClusterMap>,
    classes: Classes,
}

impl Listing {
    async fn fetch(client: &Client) -> Result<Listing> {
        let status = client.status().await?;
        Ok(Listing {
            map: client.map_for(&status).await?,
            classes: client.device_classes().await?,
            status,
        })
    }
}

/// Finds a pool by its number or name.
///
/// # Errors
/// There is no such pool.
pub fn find<'a>(status: &'a Status, wanted: &str) -> Result<&'a map::Pool> {
    find_listed(status, wanted).map(|(_, pool, _)| pool)
}

fn find_listed<'a>(status: &'a Status, wanted: &str) -> Result<&'a Listed> {
    let mut pools = status.pools.iter();
    let found = pools.find(|(id, pool, _)| wanted == pool.name || wanted.parse() == Ok(*id));
    let missing = || format!("there is no pool '{wanted}': 'quarry pool list' lists the pools");
    found.with_context(missing)
}

/// The bytes on disks for each byte of a large file.
fn overhead(redundancy: Redundancy) -> f64 {
    redundancy.members() as f64 / redundancy.scheme().map_or(1, Scheme::data) as f64
}

fn to_json(
    Listing {
        status,
        map,
        classes,
    }: &Listing,
    (id, pool, counts): &Listed,
) -> Value {
    let rules = Rules::of(pool);
    let redundancy = pool.redundancy;
    let scheme = pool.redundancy.scheme();
    json!({
        "pool": id,
        "name": pool.name,
        "erasure": scheme.map(|scheme| scheme.to_string()),
        "replicas": scheme.is_none().then(|| redundancy.members()),
        "min_members": redundancy.min_members(),
        "class": classes.pools.get(id),
        "failure_domain": rules.domain.to_string(),
        "members_per_domain": rules.per_domain,
        "removing": rules.is_closed,
        "overhead": overhead(redundancy),
        "tolerates": redundancy.copies() - 1,
        "in_use": pool.in_use,
        "pg_count": pool.pg_count,
        "clean": counts.clean,
        "available": Space::in_pool(status, &map.topology, pool).free,
    })
}

fn to_text(
    Listing {
        status,
        map,
        classes,
    }: &Listing,
) -> String {
    let head = [
        "pool",
        "name",
        "redundancy",
        "overhead",
        "tolerates",
        "PGs",
        "clean",
        "available",
        "class",
        "spread",
    ];
    let mut table = Table::new(&head, &[0, 3, 5, 6, 7]);
    for (id, pool, counts) in &status.pools {
        let redundancy = pool.redundancy;
        let rules = Rules::of(pool);
        table.row(vec![
            id.to_string(),
            if rules.is_closed {
                format!("{} (removing)", pool.name)
            } else {
                pool.name.clone()
            },
            match redundancy.scheme() {
                Some(scheme) => format!("erasure {scheme}"),
                None => counted(redundancy.members() as u64, "replica", "replicas"),
            },
            format!("{:.2}x", overhead(redundancy)),
            counted(redundancy.copies() as u64 - 1, "failure", "failures"),
            pool.pg_count.to_string(),
            counts.clean.to_string(),
            human(Space::in_pool(status, &map.topology, pool).free),
            classes
                .pools
                .get(id)
                .map_or(ANY_CLASS, String::as_str)
                .to_owned(),
            match counts.crowded {
                0 => format!("{} per {}", rules.per_domain, rules.domain),
                crowded => format!("by {}, {crowded} PGs crowded", rules.domain),
            },
        ]);
    }
    table.text()
}
