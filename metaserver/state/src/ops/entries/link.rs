//! Creates a hard link to a file.

use crate::cluster::accounts;
use crate::engine::audit::Target;
use crate::engine::txn::{Actor, Txn};
use crate::format::keys::{self, SessionKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::InodeRecord;
use crate::format::refusal::{Refusal, Subject};
use crate::namespace::subtrees;
use crate::namespace::{access, acls, depth, names};
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::OpReply;
use quarry_common::wire::meta::account::Switch;
use quarry_metaserver_store::Family;

/// Adds a name to a file. Only the owning session can link an unnamed file, and an orphan cannot be linked.
pub fn link(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    parent: InodeId,
    name: &[u8],
) -> OpResult<OpReply> {
    let mut record = txn.inode(inode)?;
    let (mut parent_record, dentry) = names::look_up(txn, actor, parent, name)?;
    if dentry.is_some() {
        return Err(OpError::Refused(names::exists(&parent_record, name)));
    }
    names::check_may_add(txn, actor, parent, &parent_record)?;
    depth::check(txn, parent, 0)?;
    if record.is_directory() {
        let dir = Subject::of(&record);
        return Err(Refusal::LinkToDirectory { dir }.into());
    }
    subtrees::check_may_bring(txn, actor.caller, (inode, &record), parent)?;
    if record.links == 0 {
        let held = keys::session(actor.session, SessionKey::Unnamed(inode));
        if txn.get_bytes(Family::Sessions, &held)?.is_none() {
            return Err(Refusal::LinkToUnlinked { inode }.into());
        }
        txn.delete(Family::Sessions, held);
    } else {
        check_protected(txn, actor, inode, &record)?;
    }
    names::insert(txn, parent, &mut parent_record, name, inode, &mut record)?;
    if record.links > 1 {
        names::entry::record_mover(txn, actor, Place { parent, name })?;
    }
    txn.put_inode(parent, &mut parent_record)?;
    txn.put_inode(inode, &mut record)?;
    txn.audit("link", Target::Name(Place { parent, name }, inode), &[]);
    Ok(OpReply::Attr(txn.attr(inode, &record)?))
}

/// Applies the rule of Linux's `fs.protected_hardlinks`, if the cluster has it on.
fn check_protected(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &InodeRecord,
) -> OpResult<()> {
    // The holder of a delegation has created the file, and has already reported the link as made.
    if txn.level() < FeatureLevel::V4 || txn.delegations.root_of(inode).is_some() {
        return Ok(());
    }
    let caller = subtrees::effective(txn, actor.caller, inode)?;
    let acl = acls::access(txn.state(), inode, record).map_err(OpError::Broken)?;
    if access::ownership(record).may_link(&caller, acl.as_ref())
        || !accounts::is_on(txn.state(), Switch::ProtectedHardlinks).map_err(OpError::Broken)?
    {
        return Ok(());
    }
    let text = format!(
        "hard links are protected: {} belongs to user {}, so it must be a regular file without set-ID bits \
         that you may read and write",
        access::shown(record),
        record.uid
    );
    Err(OpError::refused(Code::NotPermitted, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{on_both, refusal, root};
    use quarry_common::wire::meta::Op;

    const ROOT: InodeId = InodeId::ROOT;

    #[test]
    fn every_name_of_a_file_leads_to_it_until_the_last_is_gone() {
        on_both(|world| {
            let dir = world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode;
            let file = world.create(&root(), ROOT, "a", 0o644).unwrap();
            let linked = world.link(&root(), file.inode, dir, "b").unwrap();
            assert_eq!((linked.links, linked.parent), (2, ROOT));
            assert_eq!(
                (linked.mtime, linked.data_version),
                (file.mtime, file.data_version)
            );
            assert!(linked.ctime > file.ctime);
            world.link(&root(), file.inode, dir, "c").unwrap();
            // Another name replaces the removed primary name.
            world.unlink(&root(), ROOT, "a").unwrap();
            let left = world.lookup(dir, "b").unwrap();
            assert_eq!((left.inode, left.links, left.parent), (file.inode, 2, dir));
            world.unlink(&root(), dir, "b").unwrap();
            assert_eq!(world.lookup(dir, "c").unwrap().links, 1);
            world.unlink(&root(), dir, "c").unwrap();
            let orphan = world.stat(file.inode).unwrap();
            assert_eq!((orphan.links, orphan.parent), (0, file.inode));
        });
    }

    #[test]
    fn invalid_links_are_refused() {
        on_both(|world| {
            let dir = world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode;
            assert_eq!(
                refusal(world.link(&root(), dir, ROOT, "e")),
                Code::NotPermitted
            );
            let file = world.create(&root(), ROOT, "a", 0o644).unwrap().inode;
            assert_eq!(refusal(world.link(&root(), file, ROOT, "d")), Code::Exists);
            assert_eq!(
                refusal(world.link(&root(), InodeId(999), ROOT, "e")),
                Code::Stale
            );
            world.unlink(&root(), ROOT, "a").unwrap();
            assert_eq!(
                refusal(world.link(&root(), file, ROOT, "e")),
                Code::NotFound
            );
        });
    }

    #[test]
    fn an_unnamed_file_gets_its_first_name_from_its_session() {
        on_both(|world| {
            let made = world
                .attr_of(
                    &root(),
                    Op::CreateUnnamed {
                        parent: ROOT,
                        mode: 0o600.into(),
                    },
                )
                .unwrap();
            assert_eq!(made.links, 0);
            let named = world.link(&root(), made.inode, ROOT, "a").unwrap();
            assert_eq!((named.links, named.parent), (1, ROOT));
            assert_eq!(
                crate::testing::consistency::faults(&*world.kv),
                Vec::<String>::new()
            );
        });
    }
}
