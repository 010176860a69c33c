//! `quarry pg split`: doubles the placement groups of a pool.

use crate::context::Context;
use anyhow::{Context as _, Result, bail, ensure};
use quarry_client::Client;
use quarry_common::ids::PoolId;
use quarry_common::map::{DiskState, Pool, Topology};
use serde_json::json;

/// More groups per disk than this need `--force`. It is four times what the cluster chooses by itself.
const GROUPS_PER_DISK_MAX: u64 = 400;

/// The arguments of `quarry pg split`.
#[derive(Debug, clap::Args)]
pub struct Split {
    /// The pool, by number or name [default: the only pool]
    #[arg(long)]
    pool: Option<String>,
    /// Split until the pool has this many PGs, a power of two [default: twice as many as now]
    #[arg(long, value_name = "COUNT", value_parser = pg_count)]
    to: Option<u32>,
    /// Split even if each disk would then be in more than 400 PGs
    #[arg(long)]
    force: bool,
}

fn pg_count(text: &str) -> Result<u32, String> {
    let digits = text.trim().replace([',', '_'], "");
    let count = digits.parse::<u32>().ok();
    let count = count.filter(|count| count.is_power_of_two());
    count.ok_or_else(|| "expected a power of two, such as 256 or 4096".to_owned())
}

impl Split {
    /// Runs the command.
    ///
    /// # Errors
    /// The pool does not exist or cannot have that many groups; cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let split = async |client: &Client| {
            let map = client.refresh_map().await?;
            let (id, pool) = self.find_pool(&map.topology)?;
            let to = self.goal(&map.topology, pool)?;
            let mut count = pool.pg_count;
            while count < to {
                let done = client.split_groups(id, count).await;
                done.with_context(|| format!("pool {id} stays at {count} placement groups"))?;
                count *= 2;
            }
            Ok((id, pool.pg_count, to))
        };
        let (id, from, to) = context.with_client(split).await?;
        if context.json {
            let value = json!({ "pool": id, "previous_pg_count": from, "pg_count": to });
            return context.print_json(&value);
        }
        context.print(&if from == to {
            format!("pool {id} has {to} placement groups already\n")
        } else {
            format!("split the {from} placement groups of pool {id} into {to}\n")
        })
    }

    fn find_pool<'a>(&self, topology: &'a Topology) -> Result<(PoolId, &'a Pool)> {
        let wanted = self.pool.as_deref().map(str::trim);
        let mut pools = topology.pools.iter().filter(|(id, pool)| {
            wanted.is_none_or(|wanted| wanted == pool.name || wanted.parse() == Ok(**id))
        });
        match (pools.next(), pools.next(), wanted) {
            (Some((id, pool)), None, _) => Ok((*id, pool)),
            (None, _, Some(wanted)) => {
                bail!("there is no pool '{wanted}': 'quarry status' lists the pools")
            }
            _ => bail!("choose a pool with --pool NUMBER: 'quarry status' lists the pools"),
        }
    }

    /// The number of groups that the pool is to have.
    fn goal(&self, topology: &Topology, pool: &Pool) -> Result<u32> {
        let to = self.to.unwrap_or(2 * pool.pg_count);
        ensure!(
            to >= pool.pg_count,
            "the pool has {} placement groups, and they cannot be merged into {to}",
            pool.pg_count
        );
        let disks = topology.disks.values();
        let disks = disks.filter(|disk| disk.state == DiskState::In).count();
        let replicas = pool.redundancy.members();
        let per_disk = u64::from(to) * replicas as u64 / disks.max(replicas) as u64;
        ensure!(
            per_disk <= GROUPS_PER_DISK_MAX || self.force || to == pool.pg_count,
            "with {to} placement groups each disk would be in about {per_disk}, where 50 to 100 \
             are enough, and a split cannot be undone: add --force to split anyway"
        );
        Ok(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_a_power_of_two_as_people_type_it() {
        for text in ["4096", " 4,096 ", "4_096"] {
            assert_eq!(pg_count(text), Ok(4_096));
        }
        for text in ["", "0", "100", "-4", "many", "4294967296"] {
            assert!(pg_count(text).is_err(), "{text}");
        }
    }
}
