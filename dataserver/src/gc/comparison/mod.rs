//! Compares a disk's replicas with a listing of their placement group, from the leader or from another member.
//!
//! The metaservers forget a chunk once all members have deleted it, so a disk misses deletions while it is not a member.
//! A comparison makes the unlisted replicas unconfirmed again, and deletes nothing itself. Backfill passes on the listing
//! that it fetches anyway, and the `plan` selects the groups that need one of their own.

mod page;
mod plan;

pub use page::{Listings, Page};

use self::plan::{Plan, Standing};
use super::{Context, EVERY, cluster_pool, stored_groups, unexpected_reply, unless_stopping};
use crate::disk::Disk;
use crate::node::unix_seconds;
use crate::repair;
use quarry_common::Result;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::{ClusterMap, Row};
use quarry_common::sync::lock;
use quarry_common::wire::data::{ListChunks, ReplicaState};
use quarry_common::wire::meta::{MetaBody, MetaReply};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::sleep;

/// The pause per listed chunk and dataserver in the cluster. All together thus list at most 500,000 chunks a second.
const PAUSE_PER_CHUNK: Duration = Duration::from_micros(2);

/// A request costs the leader about as much as listing this many chunks.
const REQUEST_COST: usize = 200;

/// Backfill stops on a disk that is nearly full, so one with less than this part free does not wait for it.
const SHORT_OF_SPACE: u64 = 8;

type Group = (PoolId, PgId);

/// The comparisons of a dataserver's disks.
#[derive(Default)]
pub struct Comparisons {
    disks: std::sync::Mutex<HashMap<DiskId, Arc<Mutex<Listings>>>>,
    /// Held during a request and the pause after it.
    turn: Mutex<()>,
}

impl Comparisons {
    pub(super) fn of(&self, disk: &Disk) -> Arc<Mutex<Listings>> {
        Arc::clone(lock(&self.disks).entry(disk.identity().disk).or_default())
    }
}

/// Compares the groups that are due, until cancelled.
pub(super) async fn run(context: &Context) {
    let Context {
        disk,
        every,
        cancel,
        ..
    } = context;
    let id = disk.identity().disk;
    let new_plan = || {
        // Counting by the clock lets the rotation continue after a restart.
        let turn = unix_seconds() / every.as_secs().max(1) + u64::from(id.0);
        Plan::new(
            *every,
            turn,
            Instant::now() + every.mul_f64(0.5 + rand::random::<f64>()),
        )
    };
    let mut plan = new_plan();
    while cancel
        .run_until_cancelled(sleep(EVERY.min(*every)))
        .await
        .is_some()
    {
        if !is_active(disk) {
            plan = new_plan();
        } else if let Err(error) = round(context, &mut plan).await {
            tracing::debug!("cannot compare disk {id} with the metadata: {error}");
        }
    }
}

fn is_active(disk: &Disk) -> bool {
    disk.tracking().is_on() && !disk.is_held() && !disk.is_failed()
}

async fn round(context: &Context, plan: &mut Plan) -> Result<()> {
    let epoch = context.node.membership.map().epoch;
    if epoch != Epoch::ZERO && plan.needs_survey(epoch, Instant::now()) {
        let map = context.node.membership.map();
        let groups = context.blocking(move |disk| survey(&disk, &map)).await?;
        plan.handle_survey(epoch, groups, Instant::now());
    }
    let space = context.blocking(|disk| disk.space()).await?;
    let begun = Instant::now();
    let mut outcome = Ok(());
    for group in plan.due(begun, space.free < space.total / SHORT_OF_SPACE) {
        let compared = match plan.peer(group) {
            Some(peer) => Box::pin(compare_with_peer(context, group, peer)).await,
            None => compare_with_leader(context, group).await,
        };
        plan.handle_compared(group, compared.is_ok(), Instant::now());
        outcome = outcome.and(compared);
        // Backfill may have compared some of the others by now.
        if begun.elapsed() >= 6 * EVERY {
            break;
        }
    }
    outcome
}

/// The disk's standing in each group of which it has replicas. Blocks.
fn survey(disk: &Disk, map: &ClusterMap) -> Result<BTreeMap<Group, Standing>> {
    let mut groups = BTreeMap::new();
    for (stored, (pg, pg_count)) in stored_groups(disk, map)? {
        let pool = cluster_pool(stored);
        let row = row_of(map, (pool, pg));
        let compared = disk.tracking().compared(pool, (pg, pg_count))?;
        groups.insert(
            (pool, pg),
            Standing::of(
                row,
                stored == pool,
                disk.identity().disk,
                compared,
                map.epoch,
            ),
        );
    }
    Ok(groups)
}

async fn compare_with_peer(context: &Context, (pool, pg): Group, peer: DiskId) -> Result<()> {
    let Context {
        node, disk, cancel, ..
    } = context;
    let mut from = None;
    loop {
        let page = Page::begin(node, (pool, pg), from).of_peer();
        let Some(epoch) = row_of(&node.membership.map(), (pool, pg))
            .filter(|row| row.chain().any(|member| member == peer))
            .map(|row| row.epoch)
        else {
            // The next survey chooses again.
            return Ok(());
        };
        let wanted = ListChunks {
            disk: peer,
            pool,
            groups: vec![(pg, epoch)],
            from: from.map(|chunk| (pg, chunk)),
        };
        let mut reply = unless_stopping(cancel, repair::worker::page(node, wanted)).await??;
        reply
            .chunks
            .retain(|(_, listed)| listed.info.state == ReplicaState::Sealed);
        let listed = reply
            .chunks
            .iter()
            .map(|(_, listed)| listed.chunk)
            .collect();
        from = reply.next.map(|(_, chunk)| chunk);
        page.compare(node, disk, listed, from).await?;
        if from.is_none() {
            return Ok(());
        }
    }
}

fn row_of(map: &ClusterMap, (pool, pg): Group) -> Option<&Row> {
    map.rows.get(&pool)?.get(pg.0 as usize)
}

async fn compare_with_leader(context: &Context, (pool, pg): Group) -> Result<()> {
    let Context {
        node, disk, cancel, ..
    } = context;
    let mut from = None;
    loop {
        let page = Page::begin(node, (pool, pg), from);
        if node.membership.map().pool(pool).is_err() {
            return page.compare(node, disk, Vec::new(), None).await;
        }
        let turn = unless_stopping(cancel, node.comparisons.turn.lock()).await?;
        let reply = context
            .call(MetaBody::GroupChunks { pool, pg, from })
            .await?;
        let MetaReply::GroupChunks { chunks, next } = reply else {
            return Err(unexpected_reply());
        };
        let cost = (chunks.len() + REQUEST_COST) * node.membership.map().topology.servers.len();
        unless_stopping(cancel, sleep(PAUSE_PER_CHUNK.mul_f64(cost as f64))).await?;
        // A hung disk must not keep the others waiting.
        drop(turn);
        let listed = chunks.iter().map(|listed| listed.chunk).collect();
        page.compare(node, disk, listed, next).await?;
        from = next;
        if from.is_none() {
            return Ok(());
        }
    }
}
