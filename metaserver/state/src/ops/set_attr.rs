//! Sets attributes, with the semantics of chmod(2), chown(2), utimensat(2) and ftruncate(2).

use crate::contents::extents::Edit;
use crate::engine::audit::{Target, Value};
use crate::engine::txn::{Actor, Txn};
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{AtimeRecord, Flags, InodeRecord};
use crate::format::refusal::{OwnerAction, Refusal, Subject};
use crate::namespace::access::{self, ownership};
use crate::namespace::subtrees;
use crate::namespace::xattr_store::{self, CAPABILITIES};
use crate::namespace::{acls, depth};
use quarry_common::ids::InodeId;
use quarry_common::permissions::{Ownership, SetAttrFault};
use quarry_common::time::Nanos;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::{OpReply, SetAttr, SetTime};
use quarry_metaserver_store::Family;

/// Sets all requested attributes or none. An empty request changes nothing.
pub fn set_attr(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    set: &SetAttr,
) -> OpResult<OpReply> {
    let mut record = txn.inode(inode)?;
    if *set == SetAttr::default() {
        return Ok(OpReply::Attr(txn.attr(inode, &record)?));
    }
    let caller = subtrees::effective(txn, actor.caller, inode)?;
    let actor = &Actor {
        caller: &caller,
        ..*actor
    };
    check(txn, actor, inode, &record, set)?;
    let before = ownership(&record);
    if let Some(size) = set.size {
        if size != record.size {
            if record.links > 0 {
                depth::check(txn, record.parent, 0)?;
            }
            let mut edit = Edit::new(txn, inode, &mut record);
            edit.truncate(size)?;
            edit.touch();
            edit.finish()?;
        }
        record.mtime = txn.time();
    }
    if before.loses_capabilities(set) {
        xattr_store::forget(txn, inode, &mut record, CAPABILITIES)?;
    }
    let Ownership { mode, uid, gid, .. } = before.after_set_attr(actor.caller, set);
    (record.mode, record.uid, record.gid) = (mode, uid, gid);
    if set.mode.is_some() || set.uid.is_some() || set.gid.is_some() {
        txn.touch_rights(inode, &record);
    }
    if let Some(time) = set.mtime {
        record.mtime = point(txn, time);
    }
    if let Some(time) = set.atime {
        let atime = AtimeRecord {
            atime: point(txn, time),
            set_at: txn.time(),
        };
        txn.put(Family::Atimes, keys::inode(inode), &atime);
        record.flags.set(Flags::HAS_ATIME, true);
    }
    record.ctime = txn.time();
    txn.put_inode(inode, &mut record)?;
    let time = |time| Value::Time(point(txn, time));
    let fields = [
        ("mode", Value::of(set.mode, |_| Value::Mode(record.mode))),
        (
            "owner",
            Value::of(set.uid, |uid| Value::Number(uid.0.into())),
        ),
        (
            "group",
            Value::of(set.gid, |gid| Value::Number(gid.0.into())),
        ),
        ("size", Value::of(set.size, Value::Number)),
        ("mtime", Value::of(set.mtime, time)),
        ("atime", Value::of(set.atime, time)),
    ];
    txn.audit("setattr", Target::Inode(inode, &record), &fields);
    Ok(OpReply::Attr(txn.attr(inode, &record)?))
}

/// Checks the caller's permissions, against the inode as it was before the change.
fn check(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &InodeRecord,
    set: &SetAttr,
) -> OpResult<()> {
    let caller = actor.caller;
    let acl = acls::access(txn.state(), inode, record).map_err(OpError::Broken)?;
    let is_open = caller.has_open(inode, OpenFileToken::WRITE);
    let Err(fault) = ownership(record).check_set_attr(caller, acl.as_ref(), set, is_open) else {
        return Ok(());
    };
    let user = caller.uid;
    let owner = record.uid;
    let file = Subject::of(record);
    let not_owner = |action, file| Refusal::NotOwner {
        owner,
        action,
        file,
    };
    let refusal = match fault {
        SetAttrFault::ChownByOther => not_owner(OwnerAction::SetOwner, file),
        SetAttrFault::ChmodByOther => not_owner(OwnerAction::SetMode, file),
        SetAttrFault::TimesByOther => not_owner(OwnerAction::SetTimes, file),
        SetAttrFault::ChownNeedsSuperuser => Refusal::ChownNeedsSuperuser { file },
        SetAttrFault::NotInNewGroup => Refusal::NotInNewGroup { user, file },
        SetAttrFault::ModeOfSymlink => Refusal::ModeOfSymlink { file },
        SetAttrFault::NotWritable => {
            access::denied(caller, record, acl.as_ref(), AccessMask::WRITE)
        }
        SetAttrFault::TruncateDirectory => Refusal::TruncateDirectory { dir: file },
        SetAttrFault::TruncateSpecialFile => Refusal::TruncateSpecialFile { file },
        SetAttrFault::SizeTooBig(size) => Refusal::SizeTooBig { file, size },
    };
    Err(refusal.into())
}

/// Clears the set-id bits of a program that someone may have changed.
pub fn drop_privileges(actor: &Actor<'_>, record: &mut InodeRecord) {
    record.mode = ownership(record).mode_without_privileges(actor.caller);
}

fn point(txn: &Txn<'_>, time: SetTime) -> Nanos {
    match time {
        SetTime::Now => txn.time(),
        SetTime::To(time) => time,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, inline, on_both, refusal, root, user};
    use quarry_common::ids::{Gid, Uid};
    use quarry_common::wire::meta::{Attr, Caller, Op, XattrMode};
    use quarry_common::{Code, Result};

    const ROOT: InodeId = InodeId::ROOT;

    fn set(world: &mut World, caller: &Caller, inode: InodeId, set: SetAttr) -> Result<Attr> {
        world.attr_of(caller, Op::SetAttr { inode, set })
    }

    fn mode(mode: u16) -> SetAttr {
        SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        }
    }

    fn owner(uid: Option<u32>, gid: Option<u32>) -> SetAttr {
        SetAttr {
            uid: uid.map(Uid),
            gid: gid.map(Gid),
            ..SetAttr::default()
        }
    }

    /// A world-writable directory, and ann in groups 1000 and 7.
    fn begin(world: &mut World) -> (InodeId, Caller) {
        let dir = world.mkdir(&root(), ROOT, "d", 0o777).unwrap().inode;
        (dir, user(1000, &[1000, 7]))
    }

    #[test]
    fn owners_change_modes_and_others_do_not() {
        on_both(|world| {
            let (dir, ann) = begin(world);
            let file = world.create(&ann, dir, "a", 0o644).unwrap();
            assert_eq!(
                refusal(set(world, &user(1, &[1000]), file.inode, mode(0o777))),
                Code::NotPermitted
            );
            let changed = set(world, &ann, file.inode, mode(0o6755)).unwrap();
            assert_eq!(changed.mode, 0o6755);
            assert_eq!(
                (changed.mtime, changed.data_version),
                (file.mtime, file.data_version)
            );
            assert!(changed.ctime > file.ctime);
            let link = world.symlink(dir, "l", "a").inode;
            assert_eq!(
                refusal(set(world, &root(), link, mode(0o777))),
                Code::NotSupported
            );
            // Ann is not in this group, so she cannot set the set-group-id bit.
            set(world, &root(), file.inode, owner(None, Some(99))).unwrap();
            assert_eq!(
                set(world, &ann, file.inode, mode(0o2755)).unwrap().mode,
                0o755
            );
            // Without group execute permission, the bit survives only for a member of the file's old group.
            for (group, kept) in [(99, 0o644), (1000, 0o2644)] {
                set(world, &root(), file.inode, owner(None, Some(group))).unwrap();
                set(world, &root(), file.inode, mode(0o2644)).unwrap();
                let given = set(world, &ann, file.inode, owner(None, Some(7)));
                assert_eq!(given.unwrap().mode, kept, "from {group}");
            }
        });
    }

    #[test]
    fn files_are_given_away_by_superusers_and_groups_by_members() {
        on_both(|world| {
            let (dir, ann) = begin(world);
            let file = world.create(&ann, dir, "a", 0o644).unwrap().inode;
            assert_eq!(
                refusal(set(world, &ann, file, owner(Some(1), None))),
                Code::NotPermitted
            );
            assert_eq!(
                refusal(set(world, &ann, file, owner(None, Some(8)))),
                Code::NotPermitted
            );
            assert_eq!(
                set(world, &ann, file, owner(Some(1000), Some(7)))
                    .unwrap()
                    .gid,
                Gid(7)
            );
            set(world, &ann, file, mode(0o6755)).unwrap();
            // Set-user-id and set-group-id do not survive a change of owner, even by root.
            let given = set(world, &root(), file, owner(Some(1), None)).unwrap();
            assert_eq!((given.uid, given.mode), (Uid(1), 0o755));
            assert_eq!(
                refusal(set(world, &ann, file, owner(None, Some(7)))),
                Code::NotPermitted
            );
            // On a directory, the bit only selects the group of new files.
            let sub = world.mkdir(&ann, dir, "sub", 0o2755).unwrap().inode;
            assert_eq!(
                set(world, &ann, sub, owner(None, Some(7))).unwrap().mode,
                0o2755
            );
        });
    }

    #[test]
    fn capabilities_of_programs_go_with_their_bytes_and_their_owner() {
        on_both(|world| {
            let (dir, ann) = begin(world);
            let size = SetAttr {
                size: Some(0),
                ..SetAttr::default()
            };
            let write = |inode| Op::CommitExtents {
                inode,
                extents: vec![inline(0, b"x")],
                receipts: Vec::new(),
                size: None,
                mtime: None,
            };
            type Change = fn(InodeId, &SetAttr) -> Op;
            let set: Change = |inode, set| Op::SetAttr {
                inode,
                set: set.clone(),
            };
            let file = world.create(&ann, dir, "a", 0o755).unwrap().inode;
            for (actor, op, stays) in [
                (&root(), write(file), false),
                (&ann, write(file), false),
                (&root(), set(file, &size), false),
                (&root(), set(file, &owner(Some(1000), None)), false),
                (&ann, set(file, &owner(None, Some(7))), false),
                (&ann, set(file, &mode(0o711)), true),
            ] {
                let capable = Op::SetXattr {
                    inode: file,
                    name: CAPABILITIES.to_vec(),
                    value: vec![1; 20],
                    mode: XattrMode::Set,
                };
                let refused = world.op(&ann, capable.clone());
                assert_eq!(refusal(refused), Code::NotPermitted);
                world.op(&root(), capable).unwrap();
                world.op(actor, op.clone()).unwrap();
                assert_eq!(world.stat(file).unwrap().has_xattrs, stays, "{op:?}");
            }
            assert_eq!(
                crate::testing::consistency::faults(&*world.kv),
                Vec::<String>::new()
            );
        });
    }

    #[test]
    fn now_is_for_writers_and_other_times_for_owners() {
        on_both(|world| {
            let (dir, ann) = begin(world);
            let file = world.create(&ann, dir, "a", 0o666).unwrap();
            let times = |time| SetAttr {
                mtime: Some(time),
                atime: Some(time),
                ..SetAttr::default()
            };
            let other = user(1, &[1]);
            let past = SetTime::To(Nanos(-77));
            assert_eq!(
                refusal(set(world, &other, file.inode, times(past))),
                Code::NotPermitted
            );
            let now = set(world, &other, file.inode, times(SetTime::Now)).unwrap();
            assert!(now.mtime > file.mtime && now.atime == now.mtime);
            let then = set(world, &ann, file.inode, times(past)).unwrap();
            assert_eq!((then.mtime, then.atime), (Nanos(-77), Nanos(-77)));
            assert!(then.ctime > now.ctime);
            assert_eq!(then.data_version, file.data_version);
            assert_eq!(world.stat(file.inode).unwrap(), then);
            set(world, &ann, file.inode, mode(0o644)).unwrap();
            assert_eq!(
                refusal(set(world, &other, file.inode, times(SetTime::Now))),
                Code::AccessDenied
            );
        });
    }

    #[test]
    fn a_size_is_for_files_and_changes_what_readers_see() {
        on_both(|world| {
            let (dir, ann) = begin(world);
            let size = |size| SetAttr {
                size: Some(size),
                ..SetAttr::default()
            };
            let file = world.put(dir, "a", b"contents");
            assert_eq!(
                refusal(set(world, &ann, file.inode, size(1))),
                Code::AccessDenied
            );
            let cut = set(world, &root(), file.inode, size(3)).unwrap();
            assert_eq!(cut.size, 3);
            assert!(cut.data_version > file.data_version && cut.mtime > file.mtime);
            let same = set(world, &root(), file.inode, size(3)).unwrap();
            assert_eq!(same.data_version, cut.data_version);
            assert_eq!(
                refusal(set(world, &root(), file.inode, size(1 << 63))),
                Code::FileTooBig
            );
            assert_eq!(
                refusal(set(world, &root(), dir, size(0))),
                Code::IsDirectory
            );
            assert_eq!(
                crate::testing::consistency::faults(&*world.kv),
                Vec::<String>::new()
            );
            // The creator can still write the file, which then loses its privileges.
            let own = world.create(&ann, dir, "b", 0o4555).unwrap().inode;
            let grown = set(world, &ann, own, size(10)).unwrap();
            assert_eq!((grown.size, grown.mode), (10, 0o555));
        });
    }

    #[test]
    fn one_refusal_refuses_all_and_nothing_asked_changes_nothing() {
        on_both(|world| {
            let (dir, ann) = begin(world);
            let file = world.create(&ann, dir, "a", 0o644).unwrap();
            let both = SetAttr {
                mode: Some(0o777),
                uid: Some(Uid(1)),
                ..SetAttr::default()
            };
            assert_eq!(
                refusal(set(world, &ann, file.inode, both)),
                Code::NotPermitted
            );
            assert_eq!(world.stat(file.inode).unwrap(), file);
            assert_eq!(
                set(world, &user(9, &[]), file.inode, SetAttr::default()).unwrap(),
                file
            );
            assert_eq!(
                refusal(set(world, &ann, InodeId(999), mode(0o777))),
                Code::Stale
            );
        });
    }
}
