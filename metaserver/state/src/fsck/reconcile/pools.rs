//! Finds data in pools that the restored cluster map lacks. A check of the chunks visits only the pools of the map.

use super::states::States;
use crate::cluster::map_state;
use crate::engine::txn::Txn;
use crate::fsck::files_using;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::fsck::{Kept, Reconciliation, RepairKind, Selection};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeSet;

/// Reports the files of a pool that shard 0 has deleted as lost.
///
/// # Errors
/// `Configuration` if files use a pool that was created after the end of shard 0. Their data is still on the disks.
pub(super) fn check(states: &States<'_>, report: &mut Reconciliation) -> Result<()> {
    let first = states.of(ShardId::FIRST);
    let known = map_state::topology(&mut Txn::new(first))?;
    for shard in states.started() {
        let state = states.of(shard);
        let copy = map_state::topology(&mut Txn::new(state))?;
        let unknown = copy
            .pools
            .keys()
            .filter(|id| !known.pools.contains_key(*id));
        let unknown: Vec<_> = unknown.map(|id| (*id, vec![1])).collect();
        if unknown.is_empty() {
            continue;
        }
        let is_newer = map_state::epoch(state)? > map_state::epoch(first)?;
        let selection = Selection::Groups(unknown);
        let mut from = None::<Vec<u8>>;
        let mut seen = BTreeSet::new();
        loop {
            let (files, next) = files_using(state, &selection, from.as_deref(), &mut || true)?;
            for file in files.into_iter().filter(|file| file.kept != Kept::Unnamed) {
                if is_newer {
                    let text = format!(
                        "shard {shard} has files in pool {}, which this replica of shard 0 is too old to know: restore \
                         the metaserver that shard {shard} was copied from, or a checkpoint",
                        file.chunk.0
                    );
                    return Err(Error::new(Code::Configuration, text));
                }
                if seen.insert(file.inode) {
                    report.add(RepairKind::Lost, file.path, None);
                }
            }
            from = next;
            if from.is_none() {
                break;
            }
        }
    }
    Ok(())
}
