//! Removes an empty directory.

use crate::engine::audit::Target;
use crate::engine::sharding::recorder;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::InodeRecord;
use crate::format::refusal::{Refusal, Subject};
use crate::namespace::names;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::OpReply;

/// Removes an empty directory. Clients that have it open can still list it.
pub fn rmdir(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
) -> OpResult<OpReply> {
    let (mut parent_record, dentry) = names::look_up(txn, actor, parent, name)?;
    let dentry = dentry
        .ok_or_else(|| names::not_found(&parent_record, name))
        .map_err(OpError::Refused)?;
    let mut record = txn.referred_inode(dentry.inode)?;
    names::check_may_remove(txn, actor, parent, &parent_record, &record)?;
    check_directory(&record).map_err(OpError::Refused)?;
    check_empty(txn, dentry.inode, &record).map_err(OpError::Refused)?;
    names::remove(
        txn,
        parent,
        &mut parent_record,
        name,
        dentry.inode,
        &mut record,
    )?;
    txn.put_inode(parent, &mut parent_record)?;
    txn.put_inode(dentry.inode, &mut record)?;
    let target = Target::Name(Place { parent, name }, dentry.inode);
    txn.audit("rmdir", target, &[]);
    Ok(OpReply::Nothing)
}

/// Fails with `NotDirectory` unless the inode is a directory.
pub fn check_directory(record: &InodeRecord) -> Result<()> {
    if record.is_directory() {
        return Ok(());
    }
    let file = Subject::of(record);
    Err(Refusal::NotDirectory { file }.into())
}

/// Fails with `NotEmpty` if the directory has entries.
pub fn check_empty(txn: &mut Txn<'_>, inode: InodeId, record: &InodeRecord) -> Result<()> {
    if record.entries == 0 {
        return Ok(());
    }
    recorder::record_occupied(txn, inode, record.entries);
    let dir = Subject::of(record);
    let entries = record.entries;
    Err(Refusal::NotEmpty { dir, entries }.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::consistency::faults;
    use crate::testing::{on_both, refusal, root};
    use quarry_common::Code;

    const ROOT: InodeId = InodeId::ROOT;

    #[test]
    fn only_empty_directories_are_removed_and_links_follow() {
        on_both(|world| {
            let before = world.stat(ROOT).unwrap();
            let dir = world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode;
            assert_eq!(world.stat(ROOT).unwrap().links, before.links + 1);
            world.create(&root(), dir, "a", 0o644).unwrap();
            assert_eq!(refusal(world.rmdir(&root(), ROOT, "d")), Code::NotEmpty);
            assert_eq!(refusal(world.rmdir(&root(), dir, "a")), Code::NotDirectory);
            assert_eq!(refusal(world.rmdir(&root(), ROOT, "none")), Code::NotFound);
            world.unlink(&root(), dir, "a").unwrap();
            world.rmdir(&root(), ROOT, "d").unwrap();
            assert_eq!(world.stat(ROOT).unwrap().links, before.links);
            let gone = world.stat(dir).unwrap();
            assert_eq!((gone.links, gone.size), (0, 0));
            assert_eq!(world.names(dir), Vec::<String>::new());
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        });
    }
}
