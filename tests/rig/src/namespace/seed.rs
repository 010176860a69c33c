//! Gives the stopped metaservers of a new cluster the generated namespace. They share its tables by hard links.

use super::{MEMBERS, generate, state_dir};
use crate::site::{Site, wait_for};
use anyhow::{Context, Result, ensure};
use quarry_common::ids::{ServerId, ShardId};
use quarry_metaserver_raft::{Consensus, Raft, RaftOptions, replay};
use quarry_metaserver_state::fsck::{Findings, Limits, Recount};
use quarry_metaserver_state::machine::apply::Machine;
use quarry_metaserver_store::{Kv, Rocks, RocksOptions, current_generation};
use std::sync::Arc;

/// A namespace up to this size must pass the recount of `quarry fsck`.
const RECOUNTED_MAX: u64 = 1_000_000;

fn open(site: &Site, id: u32) -> Result<Arc<Rocks>> {
    Ok(Arc::new(Rocks::open(
        &state_dir(site, id).join("state"),
        RocksOptions::default(),
    )?))
}

/// Returns the bytes of one state on disk.
pub async fn seed(site: &Site, files: u64) -> Result<u64> {
    let len = write_states(site, files)?;
    for id in MEMBERS {
        purge_log(site, id).await?;
    }
    Ok(len)
}

fn write_states(site: &Site, files: u64) -> Result<u64> {
    // Every member's log continues the state of the one with the shortest log.
    let mut shortest = (u64::MAX, 0);
    for id in MEMBERS {
        let log = replay(
            &state_dir(site, id),
            open(site, id)?,
            Arc::new(Machine::new()),
        )?;
        shortest = shortest.min((log.index, id));
    }
    let state = open(site, shortest.1)?;
    generate::fill(&state, files)?;
    if files <= RECOUNTED_MAX {
        let found = Recount::new(Limits::default()).advance(&*state, &mut || true)?;
        ensure!(
            found == Some(Findings::default()),
            "the generated counts are wrong: {found:?}"
        );
    }
    for id in MEMBERS.into_iter().filter(|id| *id != shortest.1) {
        let other = current_generation(&state_dir(site, id).join("state"))?
            .context("a member has no state")?;
        std::fs::remove_dir_all(&other)?;
        state.export(&other)?;
    }
    Ok(state.len_on_disk())
}

/// The log lacks the generated records, so an empty member must get a snapshot instead.
async fn purge_log(site: &Site, id: u32) -> Result<()> {
    let options = RaftOptions {
        snapshot_entries: 1,
        kept_entries: 0,
        ..RaftOptions::new(&state_dir(site, id), ServerId(id), ShardId::FIRST)
    };
    let raft = Raft::rejoin(options, open(site, id)?, Arc::new(Machine::new())).await?;
    raft.snapshot().await?;
    wait_for("the purge of a log", async || {
        Ok(raft.metrics().purged.is_some())
    })
    .await?;
    Ok(raft.stop().await?)
}
