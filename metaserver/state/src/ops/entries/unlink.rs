//! Removes a name that is not a directory.

use crate::engine::audit::Target;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::refusal::{Refusal, Subject};
use crate::namespace::names;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::OpReply;

/// Removes a name. This changes only the entry and the inode: an orphan's contents are purged later.
pub fn unlink(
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
    if record.is_directory() {
        let dir = Subject::of(&record);
        return Err(Refusal::UnlinkDirectory { dir }.into());
    }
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
    txn.audit("unlink", target, &[]);
    Ok(OpReply::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::consistency::faults;
    use crate::testing::{on_both, refusal, root, user};
    use quarry_common::Code;

    const ROOT: InodeId = InodeId::ROOT;

    #[test]
    fn a_file_without_names_stays_readable_as_an_orphan() {
        on_both(|world| {
            let file = world.put(ROOT, "a", b"contents");
            world.unlink(&root(), ROOT, "a").unwrap();
            assert_eq!(refusal(world.lookup(ROOT, "a")), Code::NotFound);
            let orphan = world.stat(file.inode).unwrap();
            assert_eq!((orphan.links, orphan.size), (0, 8));
            assert!(world.record(file.inode).orphaned_at.is_some());
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        });
    }

    #[test]
    fn refusals_come_in_the_order_of_posix() {
        on_both(|world| {
            let dir = world.mkdir(&root(), ROOT, "d", 0o1777).unwrap().inode;
            world.mkdir(&root(), dir, "sub", 0o777).unwrap();
            world.create(&root(), dir, "roots", 0o777).unwrap();
            let ann = user(1000, &[1000]);
            world.create(&ann, dir, "own", 0o000).unwrap();
            assert_eq!(refusal(world.unlink(&ann, dir, "none")), Code::NotFound);
            assert_eq!(
                refusal(world.unlink(&ann, dir, "roots")),
                Code::NotPermitted
            );
            assert_eq!(
                refusal(world.unlink(&root(), dir, "sub")),
                Code::IsDirectory
            );
            assert_eq!(refusal(world.unlink(&ann, ROOT, "d")), Code::AccessDenied);
            world.unlink(&ann, dir, "own").unwrap();
            let closed = world.mkdir(&root(), ROOT, "closed", 0o700).unwrap().inode;
            assert_eq!(
                refusal(world.unlink(&ann, closed, "none")),
                Code::AccessDenied
            );
        });
    }
}
