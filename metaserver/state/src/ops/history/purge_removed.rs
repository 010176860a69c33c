//! Ends the undelete period of a deleted entry on request.
//!
//! This takes the same steps as the end of the period, so snapshots keep what they show, and an open file lasts until
//! it is closed.

use crate::engine::audit::Target;
use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::refusal::Name;
use crate::format::removed_record::RemovedRecord;
use crate::namespace::access::owns;
use crate::namespace::{names, subtrees, undelete};
use quarry_common::Code;
use quarry_common::ids::Version;
use quarry_common::wire::meta::OpReply;
use quarry_metaserver_store::Family;

/// Purges the entry that was deleted from `place` at version `at`.
///
/// The caller must be allowed to delete the name, and must own the entry or its directory, so that users who share a
/// directory cannot make each other's losses permanent.
pub fn purge_removed(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    place: Place<'_>,
    at: Version,
) -> OpResult<OpReply> {
    let (directory, _) = names::look_up(txn, actor, place.parent, place.name)?;
    let refuse = |code, why: &str| -> OpResult<OpReply> {
        let text = format!("cannot purge '{}': {why}", Name::of(place.name));
        Err(OpError::refused(code, text))
    };
    let key = keys::removed(place.parent, place.name, at);
    let Some(removed) = txn.get::<RemovedRecord>(Family::Removed, &key)? else {
        // A removed name is stored in the shard of its inode.
        crossing::check_unshadowed(txn, &directory)?;
        return refuse(Code::NotFound, "it was restored or purged already");
    };
    let record = txn.referred_inode(removed.inode)?;
    names::check_may_remove(txn, actor, place.parent, &directory, &record)?;
    let is_root = subtrees::has_all_rights(txn, actor.caller, place.parent)?;
    if !is_root && !owns(actor.caller, &record) && !owns(actor.caller, &directory) {
        let why = "only its owner, the owner of its directory or an admin may do that";
        return refuse(Code::NotPermitted, why);
    }
    // The entries below a directory are purged with it, without their own permission checks.
    if record.is_directory() && record.links > 0 && !is_root {
        let why = "an admin removed this tree in one step, and only an admin may purge it";
        return refuse(Code::NotPermitted, why);
    }
    if record.is_directory()
        && record.links == 0
        && undelete::until_empty(txn, removed.inode)?.is_some()
    {
        let why = "entries that were deleted from it can still be restored; purge them first";
        return refuse(Code::NotEmpty, why);
    }
    crossing::check_unshadowed(txn, &record)?;
    undelete::release(txn, &key)?;
    txn.audit("purge", Target::Name(place, removed.inode), &[]);
    Ok(OpReply::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::consistency::faults;
    use crate::testing::{World, refusal, root, user};
    use quarry_common::Result;
    use quarry_common::ids::{FileOffset, InodeId};
    use quarry_common::wire::meta::{Caller, Op, Read, ReadReply, Removed, View};

    const ROOT: InodeId = InodeId::ROOT;

    fn world() -> World {
        let mut world = World::in_memory();
        let (dir, seconds) = (ROOT, Some(3_600));
        world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();
        world
    }

    fn removed(world: &World, dir: InodeId) -> Vec<Removed> {
        match world.read(&root(), Read::Removed { dir, after: None }) {
            Ok(ReadReply::Removed(removed)) => removed,
            other => panic!("{other:?}"),
        }
    }

    /// Purges the first deleted entry of `dir`.
    fn purge_first(world: &mut World, caller: &Caller, dir: InodeId) -> Result<OpReply> {
        let Removed { name, at, .. } = removed(world, dir).remove(0);
        let done = world.op(caller, Op::PurgeRemoved { dir, name, at });
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        done
    }

    #[test]
    fn a_purged_file_is_freed_and_stays_in_its_snapshot() {
        let mut world = world();
        let inode = world.put(ROOT, "f", b"contents").inode;
        let (dir, name) = (ROOT, b"before".to_vec());
        let Ok(OpReply::Snapshot(snapshot)) = world.op(&root(), Op::TakeSnapshot { dir, name })
        else {
            panic!("no snapshot")
        };
        let view = View::Snapshot {
            dir,
            at: snapshot.at,
        };
        let contents = |world: &World| {
            let (offset, len) = (FileOffset(0), u64::MAX);
            let read = Read::Extents {
                view,
                inode,
                offset,
                len,
            };
            world.read(&root(), read).unwrap()
        };
        let before = contents(&world);
        world.unlink(&root(), ROOT, "f").unwrap();
        assert_eq!(world.purge(vec![inode], 100).0, []);
        purge_first(&mut world, &root(), ROOT).unwrap();
        assert_eq!(world.purge(vec![inode], 100).0, [inode]);
        assert_eq!(removed(&world, ROOT), []);
        assert_eq!(contents(&world), before);
    }

    #[test]
    fn a_file_with_another_name_survives() {
        let mut world = world();
        let inode = world.put(ROOT, "a", b"contents").inode;
        world.link(&root(), inode, ROOT, "b").unwrap();
        world.unlink(&root(), ROOT, "a").unwrap();
        purge_first(&mut world, &root(), ROOT).unwrap();
        assert_eq!(world.purge(vec![inode], 100).0, []);
        assert_eq!(world.lookup(ROOT, "b").unwrap().size, 8);
    }

    #[test]
    fn only_the_owner_of_the_entry_or_its_directory_may_purge() {
        let mut world = world();
        let [owner, ann, bob] = [5, 6, 7].map(|uid| user(uid, &[uid]));
        let top = world.mkdir(&root(), ROOT, "top", 0o777).unwrap().inode;
        let dir = world.mkdir(&owner, top, "shared", 0o777).unwrap().inode;
        for allowed in [&ann, &owner, &root()] {
            world.create(&ann, dir, "f", 0o644).unwrap();
            world.unlink(&bob, dir, "f").unwrap();
            let refused = purge_first(&mut world, &bob, dir);
            assert_eq!(refusal(refused), Code::NotPermitted);
            purge_first(&mut world, allowed, dir).unwrap();
        }
    }

    #[test]
    fn a_directory_is_no_way_to_purge_the_files_of_others() {
        let mut world = world();
        let ann = user(6, &[6]);
        let top = world.mkdir(&root(), ROOT, "top", 0o777).unwrap().inode;
        let own = world.mkdir(&ann, top, "own", 0o755).unwrap().inode;

        let emptied = world.mkdir(&root(), own, "a", 0o755).unwrap().inode;
        world.put(emptied, "f", b"contents");
        world.unlink(&root(), emptied, "f").unwrap();
        world.rmdir(&ann, own, "a").unwrap();
        assert_eq!(refusal(purge_first(&mut world, &ann, own)), Code::NotEmpty);
        let refused = purge_first(&mut world, &ann, emptied);
        assert_eq!(refusal(refused), Code::AccessDenied);
        purge_first(&mut world, &root(), emptied).unwrap();
        purge_first(&mut world, &ann, own).unwrap();

        let tree = world.mkdir(&root(), own, "b", 0o755).unwrap().inode;
        let file = world.put(tree, "f", b"contents").inode;
        let remove = Op::RemoveTree {
            parent: own,
            name: b"b".to_vec(),
            snapshots: false,
        };
        world.op(&root(), remove).unwrap();
        let refused = purge_first(&mut world, &ann, own);
        assert_eq!(refusal(refused), Code::NotPermitted);
        purge_first(&mut world, &root(), own).unwrap();
        world.purge(Vec::new(), 100);
        assert_eq!(world.purge(vec![file], 100).0, [file]);
    }
}
