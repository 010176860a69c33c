//! Makes the target equal to the base again, with a plan from a comparison instead of a list of changes.
//!
//! A file that differs in any way is copied anew under all of its names. An interrupted repair continues by comparing
//! again.

use super::plan::{Counterpart, Plan, Surplus};
use super::{Base, Replay, check_exists, is_refused_by_quota, settings, side, temporary_name};
use crate::client::Client;
use crate::client::fsck::FileState;
use crate::mirror::compare::{Compared, Depth, compare};
use crate::mirror::record::Writer;
use crate::mirror::snapshots::{self, TEMPORARY, mirror_of};
use crate::snapshots::side::Side;
use crate::sync::Pair;
use crate::tree::{Transfer, TransferEvent, path_of};
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, Snapshot};
use std::collections::HashSet;
use std::sync::Arc;

/// Keeps the temporary names of a repair apart from those of a round with a base.
const SINCE: Version = Version(0);

/// The end of the name of the temporary snapshot from which a repair of `base` starts.
fn suffix(base: &Base) -> String {
    format!("-repair-{:x}", base.target.at.0)
}

async fn temporary_snapshots(writer: &Writer) -> Result<Vec<Snapshot>> {
    let mut all = writer.client.snapshots_of(writer.dir).await?;
    all.retain(|snapshot| mirror_of(snapshot, TEMPORARY) == Some(writer.id));
    Ok(all)
}

/// Whether only an interrupted repair has changed the target since it equalled `base`.
pub(in crate::mirror) async fn is_being_repaired(writer: &Writer, base: &Base) -> Result<bool> {
    let newest = temporary_snapshots(writer).await?.pop();
    Ok(newest.is_some_and(|newest| newest.name.ends_with(suffix(base).as_bytes())))
}

/// Repairs the target, except for files that the source cannot read. Returns false if it may be able to later.
#[inline(never)]
pub(in crate::mirror) fn repair<'a>(
    source: &'a Client,
    base: &'a Base,
    depth: Depth,
    writer: &'a mut Writer,
    transfer: &'a Arc<Transfer>,
) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let older = temporary_snapshots(writer).await?;
        let name = snapshots::name(TEMPORARY, writer.id, Nanos::now()) + &suffix(base);
        let present = snapshots::take(&writer.client, writer.dir, &name).await?;
        snapshots::delete(&writer.client, &older).await?;
        let source = side(source, &base.source);
        let present = side(&writer.client, &present);
        let all = compare(&source, &present, depth, Some(transfer.clone()))
            .await?
            .notable;
        match Box::pin(attempt(&source, &all, writer, transfer)).await {
            Err(error) if is_refused_by_quota(&error) => {
                writer.renew().await?;
                settings::lift_quotas(writer).await?;
                Box::pin(attempt(&source, &all, writer, transfer)).await?;
            }
            done => done?,
        }
        let mut is_final = true;
        for Compared { finding, .. } in &all {
            if let Some(state) = finding.source_data.filter(|_| finding.needs_repair()) {
                let text = format!(
                    "not repaired, because its data is {} at the source",
                    state.name()
                );
                transfer.notify(TransferEvent::Warning(path_of(&finding.path), &text));
                is_final &= state == FileState::Lost;
            }
        }
        Ok(is_final)
    })
}

async fn attempt(
    source: &Side,
    all: &[Compared],
    writer: &Writer,
    transfer: &Arc<Transfer>,
) -> Result<()> {
    let mut plan = plan(all);
    let replay = Replay::new(source.clone(), SINCE, &mut plan, writer, transfer).await?;
    replay.apply(plan).await?;
    check_exists(source).await
}

fn plan(all: &[Compared]) -> Plan {
    let source_of = |one: &Compared| one.pair.source.as_ref().map(|node| node.attr.inode);
    let is_wrong =
        |one: &&Compared| one.finding.needs_repair() && one.finding.source_data.is_none();
    let renewed: HashSet<InodeId> = all.iter().filter(is_wrong).filter_map(source_of).collect();
    // A surplus name may be the only good copy of a missing file, and a missing directory could not be filled.
    let keeps_names = all
        .iter()
        .any(|one| one.finding.source_data.is_some() && !is_in_both(&one.pair));
    let mut plan = Plan::default();
    for one in all {
        let Compared { pair, above, .. } = one;
        if source_of(one).is_some_and(|inode| !renewed.contains(&inode))
            || keeps_names && !is_in_both(pair)
            || keep_directory(&mut plan, pair).is_some()
        {
            continue;
        }
        // A missing directory is copied with its entries.
        let Some(dir) = above
            .as_ref()
            .and_then(|above| keep_directory(&mut plan, above))
        else {
            continue;
        };
        let name = &pair.place.name;
        let there = pair.target.as_ref().map(|node| &node.attr);
        if let Some(there) = there.filter(|_| !is_in_both(pair)) {
            plan.surplus.push(Surplus {
                parent: pair.place.parent,
                name: name.clone(),
                inode: there.inode,
                kind: there.kind,
                aside: pair
                    .source
                    .is_some()
                    .then(|| temporary_name("old", SINCE, there.inode, name)),
            });
        }
        if let Some(source) = &pair.source {
            plan.add(
                (dir, name.clone()),
                source.attr.clone(),
                there.map(|there| there.inode),
            );
        }
    }
    plan
}

/// Whether the name is a directory at both ends, or a file of any type at both.
fn is_in_both(pair: &Pair) -> bool {
    pair.source.is_some()
        && pair.target.is_some()
        && pair.source_is_directory() == pair.target_is_directory()
}

/// If both ends have this directory, plans to copy its attributes, and returns the source's inode.
fn keep_directory(plan: &mut Plan, pair: &Pair) -> Option<InodeId> {
    let source = &pair
        .source
        .as_ref()
        .filter(|node| node.is_directory())?
        .attr;
    let target = &pair
        .target
        .as_ref()
        .filter(|node| node.is_directory())?
        .attr;
    plan.counterparts
        .entry(source.inode)
        .or_insert_with(|| Counterpart {
            // The directory stays in its place, and may lose access.
            old: Attr {
                parent: source.parent,
                has_xattrs: true,
                ..target.clone()
            },
            new: source.clone(),
            path: pair.path.clone(),
            target: target.clone(),
            place: (pair.place.parent, pair.place.name.clone()),
            is_modified: true,
        });
    Some(source.inode)
}
