//! Removes a directory and everything below it.

use super::rmdir::check_directory;
use crate::engine::audit::Target;
use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::engine::usage;
use crate::format::hidden::{hidden_directory, kept_directory};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::InodeRecord;
use crate::format::refusal::{Name, Refusal};
use crate::namespace::subtrees;
use crate::namespace::{names, spanning_trees, undelete};
use crate::ops::history::snapshot;
use quarry_common::Code;
use quarry_common::ids::{InodeId, Version};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::OpReply;

/// Moves a tree to a hidden directory, where it is purged in bounded steps after its undelete period. The permissions
/// inside it are not checked, so only superusers may do this. With `snapshots`, the snapshots inside it are deleted.
///
/// # Errors
/// `NotEmpty` if it has snapshots that stay; `NotSupported` if it spans shards below feature level 4.
pub fn remove_tree(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
    snapshots: bool,
) -> OpResult<OpReply> {
    let (parent_record, dentry) = names::look_up(txn, actor, parent, name)?;
    if !subtrees::effective(txn, actor.caller, parent)?.superuser {
        let name = Name::of(name);
        return Err(Refusal::RemoveTreeNeedsSuperuser { name }.into());
    }
    let dentry = dentry
        .ok_or_else(|| names::not_found(&parent_record, name))
        .map_err(OpError::Refused)?;
    let mut record = txn.referred_inode(dentry.inode)?;
    check_directory(&record).map_err(OpError::Refused)?;
    if !record.shadowed_by().is_empty() && txn.level() < FeatureLevel::V4 {
        let text = format!(
            "'{}' spans several shards and cannot be removed in one step: remove its entries first",
            Name::of(name)
        );
        return Err(OpError::refused(Code::NotSupported, text));
    }
    crossing::check_unshadowed(txn, &record)?;
    let from = Place { parent, name };
    let tree = (dentry.inode, &mut record);
    let (parent, name) = hide(txn, from, dentry.modified_at, tree, snapshots)?;
    let name = &name;
    let to = Place { parent, name };
    names::relocate(txn, from, to, dentry.inode, &mut record)?;
    txn.put_inode(dentry.inode, &mut record)?;
    txn.audit("remove_tree", Target::Name(from, dentry.inode), &[]);
    Ok(OpReply::Nothing)
}

/// Prepares the removal of a tree that has had its name since `named_at`. Returns the hidden directory and the name to
/// which the caller must move it.
pub(crate) fn hide(
    txn: &mut Txn<'_>,
    from: Place<'_>,
    named_at: Version,
    (top, record): (InodeId, &mut InodeRecord),
    snapshots: bool,
) -> OpResult<(InodeId, Vec<u8>)> {
    snapshot::leave_tree(txn, top, snapshots)?;
    // No two removed trees have the same name.
    Ok(match kept_until(txn, from.parent, top)? {
        Some(until) => {
            let bytes = usage::kept_for(txn, top)?;
            let key = undelete::keep(txn, from, (top, record), (named_at, until), Some(bytes));
            (kept_directory(top.shard()), key)
        }
        None => {
            let name = spanning_trees::hidden_name(top, !record.shadowed_by().is_empty());
            (hidden_directory(top.shard()), name)
        }
    })
}

/// The expiry time of a tree that is removed from `parent` now. Its own period counts too, as it covers its entries.
pub(crate) fn kept_until(
    txn: &mut Txn<'_>,
    parent: InodeId,
    top: InodeId,
) -> OpResult<Option<Nanos>> {
    Ok(undelete::until(txn, parent)?.max(undelete::until(txn, top)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::reply::Reply;
    use crate::machine::command::Action;
    use crate::testing::consistency::faults;
    use crate::testing::{on_both, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::wire::meta::{Op, RenameMode};
    use quarry_metaserver_store::Family;

    const ROOT: InodeId = InodeId::ROOT;

    #[test]
    fn a_tree_leaves_at_once_and_is_emptied_in_bounded_commands() {
        on_both(|world| {
            let before = world.records();
            let dir = world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode;
            let sub = world.mkdir(&root(), dir, "sub", 0o755).unwrap().inode;
            for name in 0..20 {
                world.put(sub, &name.to_string(), b"contents");
            }
            let op = |name: &[u8]| Op::RemoveTree {
                parent: ROOT,
                name: name.to_vec(),
                snapshots: false,
            };
            let ann = user(1000, &[1000]);
            assert_eq!(refusal(world.op(&ann, op(b"d"))), Code::NotPermitted);
            assert_eq!(refusal(world.op(&root(), op(b"e"))), Code::NotFound);
            world.op(&root(), op(b"d")).unwrap();
            assert_eq!(refusal(world.lookup(ROOT, "d")), Code::NotFound);
            assert_eq!(faults(&*world.kv), Vec::<String>::new());

            // Like the leader, also purge the orphans that the purge creates.
            let mut commands = 0;
            loop {
                let orphans = all_orphans(world);
                let purge = Action::Purge {
                    orphans,
                    records_max: 4,
                    room: 0,
                };
                let Reply::Collected { more, .. } = world.act(purge).unwrap() else {
                    panic!("no reply to a purge")
                };
                assert_eq!(faults(&*world.kv), Vec::<String>::new());
                commands += 1;
                assert!(commands < 200, "the tree does not end");
                if !more && all_orphans(world).is_empty() {
                    break;
                }
            }
            assert!(commands > 5);
            // Counters of inodes and usage stay.
            assert!(
                world.records() <= before + 4,
                "something is left of the tree"
            );
        });
    }

    fn remove(name: &str, snapshots: bool) -> Op {
        Op::RemoveTree {
            parent: ROOT,
            name: name.into(),
            snapshots,
        }
    }

    #[test]
    fn trees_removed_with_their_snapshots_in_one_list_leave_no_history() {
        on_both(|world| {
            let names = ["a", "b"];
            for name in names {
                let dir = world.mkdir(&root(), ROOT, name, 0o755).unwrap().inode;
                world.put(dir, "f", b"contents");
                let name = b"s".to_vec();
                world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap();
            }
            let list = Op::List {
                expectations: Vec::new(),
                ops: names.map(|name| remove(name, true)).into(),
            };
            world.op(&root(), list).unwrap();
            loop {
                let orphans = all_orphans(world);
                let (_, more) = world.purge(orphans, 100);
                if !more && all_orphans(world).is_empty() {
                    break;
                }
            }
            let kept = world.dump().into_iter().filter(|(family, ..)| {
                matches!(family, Family::History | Family::Covers | Family::Dead)
            });
            assert_eq!(kept.count(), 0);
        });
    }

    #[test]
    fn a_directory_with_snapshots_cannot_move_into_a_removed_tree() {
        on_both(|world| {
            let gone = world.mkdir(&root(), ROOT, "gone", 0o755).unwrap().inode;
            let dir = world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode;
            let sub = world.mkdir(&root(), dir, "sub", 0o755).unwrap().inode;
            let name = b"s".to_vec();
            let take = Op::TakeSnapshot { dir: sub, name };
            world.op(&root(), take).unwrap();
            world.op(&root(), remove("gone", false)).unwrap();
            let moved = world.rename(&root(), (ROOT, "d"), (gone, "d"), RenameMode::Replace);
            assert_eq!(refusal(moved), Code::NotFound);
            while world.purge(Vec::new(), 100).1 {}
            assert_eq!(world.names(dir), ["sub"]);
        });
    }

    fn all_orphans(world: &crate::testing::World) -> Vec<InodeId> {
        let orphans = crate::format::keys::orphans();
        let found = world
            .dump()
            .into_iter()
            .filter(|(_, key, _)| key.starts_with(&orphans));
        found
            .map(|(_, key, _)| crate::format::keys::parse_orphan(&key).unwrap().1)
            .collect()
    }
}
