//! Queries of the state for the metaserver's own use.

use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_common::time::Nanos;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::NumberRecord;
use quarry_metaserver_state::namespace::undelete;
use quarry_metaserver_state::ops::purge;
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::ops::ControlFlow;

/// The oldest orphans, from the key `from` on, that lost their last name before `until` and are not held.
///
/// Advances `from` to the first orphan, since new ones have greater versions. Scanning from the first key would skip
/// every tombstone again, which took a tenth of all time while files were being removed.
pub fn orphans(
    state: &dyn KvRead,
    from: &mut Vec<u8>,
    until: Version,
    is_held: &dyn Fn(InodeId) -> bool,
    max: usize,
) -> Result<Vec<InodeId>> {
    let mut orphans = Vec::new();
    let mut first = None;
    try_scan(
        state,
        Family::System,
        from,
        after_prefix(&keys::orphans()).as_deref(),
        |key, _| {
            first.get_or_insert_with(|| key.to_vec());
            let (since, inode) = keys::parse_orphan(key)?;
            if since >= until || orphans.len() == max {
                return Ok(ControlFlow::Break(()));
            }
            if !is_held(inode) {
                orphans.push(inode);
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    if let Some(first) = first {
        *from = first;
    }
    Ok(orphans)
}

/// A counter of the state.
pub fn number(state: &dyn KvRead, key: SystemKey) -> Result<u64> {
    let record = load::<NumberRecord>(state, Family::System, &keys::system(key))?;
    Ok(record.map_or(0, |record| record.0))
}

/// Whether there is anything to purge, or an undelete period has ended.
pub fn has_purge_work(state: &dyn KvRead, now: Nanos) -> Result<bool> {
    let expires = undelete::first(state)?;
    Ok(expires.is_some_and(|(until, _)| until <= now) || purge::waits(state)?)
}

/// Up to `max` files after the inode `after` that may have many small extents.
pub fn fragmented(state: &dyn KvRead, after: InodeId, max: usize) -> Result<Vec<InodeId>> {
    let from = keys::system(SystemKey::Fragmented(InodeId(after.0.saturating_add(1))));
    let to = after_prefix(&keys::fragmented());
    let mut files = Vec::new();
    try_scan(state, Family::System, &from, to.as_deref(), |key, _| {
        files.push(keys::parse_fragmented(key)?);
        Ok(if files.len() < max {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, root};

    #[test]
    fn held_orphans_do_not_hide_later_ones() {
        let world = &mut World::in_memory();
        let mut removed = Vec::new();
        for number in 0..10 {
            let name = format!("f{number}");
            removed.push(world.put(InodeId::ROOT, &name, b"x").inode);
            world.unlink(&root(), InodeId::ROOT, &name).unwrap();
        }
        let until = Version(u64::MAX);
        let first = &mut keys::orphans();
        let all = orphans(&*world.kv, first, until, &|_| false, 100).unwrap();
        assert_eq!(all, removed);
        let held = |inode: InodeId| removed[..6].contains(&inode);
        let found = orphans(&*world.kv, first, until, &held, 3).unwrap();
        assert_eq!(found, removed[6..9]);
        let none = orphans(&*world.kv, first, Version(1), &|_| false, 100).unwrap();
        assert_eq!(none, []);
    }

    #[test]
    fn the_scan_skips_purged_orphans_and_finds_new_ones() {
        let world = &mut World::in_memory();
        let remove = |world: &mut World, name: &str| {
            let inode = world.put(InodeId::ROOT, name, b"x").inode;
            world.unlink(&root(), InodeId::ROOT, name).unwrap();
            inode
        };
        let (a, b) = (remove(world, "a"), remove(world, "b"));
        let first = &mut keys::orphans();
        let find = |world: &World, first: &mut Vec<u8>, held: &[InodeId]| {
            let held = |inode: InodeId| held.contains(&inode);
            orphans(&*world.kv, first, Version(u64::MAX), &held, 100).unwrap()
        };
        assert_eq!(
            find(world, first, &[a]),
            [b],
            "one that is held stays the first"
        );
        assert_eq!(find(world, first, &[]), [a, b]);
        assert_eq!(world.purge(vec![a], 100).0, [a]);
        assert_eq!(find(world, first, &[]), [b]);
        assert_eq!(keys::parse_orphan(first).unwrap().1, b);
        assert_eq!(world.purge(vec![b], 100).0, [b]);
        assert_eq!(find(world, first, &[]), []);
        let c = remove(world, "c");
        assert_eq!(find(world, first, &[]), [c]);
    }
}
