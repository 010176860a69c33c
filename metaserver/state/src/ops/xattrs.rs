//! Sets and removes extended attributes, with the semantics of xattr(7).

use crate::engine::audit::{Target, Value};
use crate::engine::txn::{Actor, Txn};
use crate::format::access_mask::AccessMask;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::format::refusal::{Name, Refusal, Subject};
use crate::namespace::access::{self, owns};
use crate::namespace::acls;
use crate::namespace::subtrees;
use crate::namespace::xattr_store::{forget, keep, no_attribute};
use quarry_common::acl::{ACCESS, Acl, DEFAULT};
use quarry_common::ids::InodeId;
use quarry_common::limits::{NAME_LEN_MAX, XATTR_LEN_MAX};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::object::OWNER_XATTRS;
use quarry_common::wire::meta::{Caller, FileKind, OpReply, XattrMode};
use quarry_common::{Code, Result};

/// Sets an attribute of an inode.
pub fn set_xattr(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> OpResult<OpReply> {
    let mut record = txn.inode(inode)?;
    set(txn, actor, inode, &mut record, name, value, mode)?;
    txn.put_inode(inode, &mut record)?;
    let fields = [("name", Value::Text(name))];
    txn.audit("setxattr", Target::Inode(inode, &record), &fields);
    Ok(OpReply::Nothing)
}

/// Like [`set_xattr`], but the caller writes the inode's record.
pub fn set(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> OpResult<()> {
    let caller = subtrees::effective(txn, actor.caller, inode)?;
    let actor = &Actor {
        caller: &caller,
        ..*actor
    };
    if namespace(name).map_err(OpError::Refused)? == Namespace::Acl {
        return acls::set(txn, actor, inode, record, name, value);
    }
    check_may_set(txn, actor, inode, record, name)?;
    if value.len() > XATTR_LEN_MAX {
        let name = Name::of(name);
        let len = value.len();
        return Err(Refusal::XattrTooLong { name, len }.into());
    }
    keep(txn, inode, record, name, value, mode)?;
    record.ctime = txn.time();
    Ok(())
}

/// Removes an attribute of an inode. Removing a missing ACL succeeds, as on a local disk.
pub fn remove_xattr(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    name: &[u8],
) -> OpResult<OpReply> {
    let mut record = txn.inode(inode)?;
    let caller = subtrees::effective(txn, actor.caller, inode)?;
    let actor = &Actor {
        caller: &caller,
        ..*actor
    };
    let is_acl = namespace(name).map_err(OpError::Refused)? == Namespace::Acl;
    if !is_acl {
        check_may_set(txn, actor, inode, &record, name)?
    } else if name == DEFAULT && !record.is_directory() {
        // Only a directory has a default ACL to remove.
        return Ok(OpReply::Nothing);
    } else {
        acls::check_may_set(actor, &record, name).map_err(OpError::Refused)?
    }
    if !forget(txn, inode, &mut record, name)? {
        return if is_acl {
            Ok(OpReply::Nothing)
        } else {
            Err(OpError::Refused(no_attribute(&record, name)))
        };
    }
    if is_acl {
        txn.touch_rights(inode, &record);
    }
    record.ctime = txn.time();
    txn.put_inode(inode, &mut record)?;
    let fields = [("name", Value::Text(name))];
    txn.audit("removexattr", Target::Inode(inode, &record), &fields);
    Ok(OpReply::Nothing)
}

/// The namespace of an attribute, given by the prefix of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Namespace {
    /// Governed by the file's permissions.
    User,
    /// Set and seen only by superusers.
    Trusted,
    /// Set by superusers, seen by all.
    Security,
    /// Access control lists: set by owners, seen by all.
    Acl,
}

fn namespace(name: &[u8]) -> Result<Namespace> {
    if name.len() > NAME_LEN_MAX {
        let len = name.len();
        return Err(Refusal::XattrNameTooLong { len }.into());
    }
    if name.contains(&0) {
        let name = Name::of(name);
        return Err(Refusal::XattrNameHasNul { name }.into());
    }
    if let ACCESS | DEFAULT = name {
        return Ok(Namespace::Acl);
    }
    let known = [
        (&b"user."[..], Namespace::User),
        (b"trusted.", Namespace::Trusted),
        (b"security.", Namespace::Security),
    ];
    for (prefix, namespace) in known {
        match name.strip_prefix(prefix) {
            Some(b"") => {
                let name = Name::of(name);
                return Err(Refusal::XattrNameIsPrefix { name }.into());
            }
            Some(_) => return Ok(namespace),
            None => {}
        }
    }
    let name = Name::of(name);
    Err(Refusal::XattrNamespaceUnknown { name }.into())
}

fn check_may_set(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &InodeRecord,
    name: &[u8],
) -> OpResult<()> {
    let caller = actor.caller;
    let refuse = |refusal: fn(Subject, Name) -> Refusal| {
        Err(refusal(Subject::of(record), Name::of(name)).into())
    };
    match namespace(name).map_err(OpError::Refused)? {
        Namespace::Trusted | Namespace::Security if !caller.superuser => {
            refuse(|file, name| Refusal::XattrNeedsSuperuser { file, name })
        }
        Namespace::Trusted | Namespace::Security => Ok(()),
        Namespace::Acl => acls::check_may_set(actor, record, name).map_err(OpError::Refused),
        Namespace::User
            if name.starts_with(OWNER_XATTRS)
                && txn.level() >= FeatureLevel::V3
                && !owns(caller, record) =>
        {
            let text = format!(
                "only the owner may change the attribute '{}'",
                name.escape_ascii()
            );
            Err(OpError::refused(Code::NotPermitted, text))
        }
        Namespace::User => match record.kind {
            FileKind::Directory if record.mode & 0o1000 != 0 && !owns(caller, record) => {
                refuse(|file, name| Refusal::XattrOnSticky { file, name })
            }
            FileKind::File | FileKind::Directory => {
                acls::check(txn, actor, inode, record, AccessMask::WRITE)
            }
            _ => refuse(|file, name| Refusal::XattrOnSpecialFile { file, name }),
        },
    }
}

/// Checks that the caller may read an attribute. One that is hidden from the caller is reported as missing.
pub fn check_may_get(
    caller: &Caller,
    record: &InodeRecord,
    acl: Option<&Acl>,
    name: &[u8],
) -> Result<()> {
    match namespace(name)? {
        Namespace::Trusted if !caller.superuser => Err(no_attribute(record, name)),
        Namespace::Trusted | Namespace::Security | Namespace::Acl => Ok(()),
        Namespace::User => match record.kind {
            FileKind::File | FileKind::Directory => {
                access::check(caller, record, acl, AccessMask::READ)
            }
            _ => Err(no_attribute(record, name)),
        },
    }
}

/// Whether a listing shows this name to the caller.
pub fn is_listed(caller: &Caller, name: &[u8]) -> bool {
    caller.superuser || !matches!(namespace(name), Ok(Namespace::Trusted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, on_both, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::wire::meta::{Op, Read, ReadReply, View};

    const ROOT: InodeId = InodeId::ROOT;

    fn put(
        world: &mut World,
        caller: &Caller,
        inode: InodeId,
        name: &str,
        value: &[u8],
        mode: XattrMode,
    ) -> Result<OpReply> {
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        world.op(
            caller,
            Op::SetXattr {
                inode,
                name,
                value,
                mode,
            },
        )
    }

    fn get(world: &World, caller: &Caller, inode: InodeId, name: &str) -> Result<ReadReply> {
        let name = name.as_bytes().to_vec();
        world.read(
            caller,
            Read::GetXattr {
                view: View::Live,
                inode,
                name,
            },
        )
    }

    fn list(world: &World, caller: &Caller, inode: InodeId) -> Vec<Vec<u8>> {
        match world
            .read(
                caller,
                Read::ListXattr {
                    view: View::Live,
                    inode,
                },
            )
            .unwrap()
        {
            ReadReply::Names(names) => names,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_attribute_is_set_read_listed_and_removed() {
        on_both(|world| {
            let file = world.create(&root(), ROOT, "a", 0o644).unwrap();
            put(world, &root(), file.inode, "user.b", b"1", XattrMode::Set).unwrap();
            put(world, &root(), file.inode, "user.a", b"", XattrMode::Create).unwrap();
            assert_eq!(
                get(world, &root(), file.inode, "user.b").unwrap(),
                ReadReply::Bytes(b"1".to_vec())
            );
            put(
                world,
                &root(),
                file.inode,
                "user.b",
                b"two",
                XattrMode::Replace,
            )
            .unwrap();
            assert_eq!(
                get(world, &root(), file.inode, "user.b").unwrap(),
                ReadReply::Bytes(b"two".to_vec())
            );
            assert_eq!(
                list(world, &root(), file.inode),
                [b"user.a".to_vec(), b"user.b".to_vec()]
            );
            let after = world.stat(file.inode).unwrap();
            assert!(after.has_xattrs && after.ctime > file.ctime);
            assert_eq!(after.data_version, file.data_version);
            for name in ["user.a", "user.b"] {
                let name = name.as_bytes().to_vec();
                world
                    .op(
                        &root(),
                        Op::RemoveXattr {
                            inode: file.inode,
                            name,
                        },
                    )
                    .unwrap();
            }
            assert!(!world.stat(file.inode).unwrap().has_xattrs);
            assert_eq!(list(world, &root(), file.inode), Vec::<Vec<u8>>::new());
        });
    }

    #[test]
    fn invalid_attributes_are_refused() {
        on_both(|world| {
            let file = world.create(&root(), ROOT, "a", 0o644).unwrap().inode;
            let link = world.symlink(ROOT, "l", "a").inode;
            let ann = user(1000, &[1000]);
            let mut refuse = |caller: &Caller, inode, name: &str, len, mode| {
                refusal(put(world, caller, inode, name, &vec![0; len], mode))
            };
            let set = XattrMode::Set;
            assert_eq!(refuse(&root(), file, "user.a", 65_537, set), Code::TooBig);
            assert_eq!(
                refuse(&root(), file, "user.a", 0, XattrMode::Replace),
                Code::NoAttribute
            );
            assert_eq!(refuse(&root(), file, "user.", 0, set), Code::Invalid);
            assert_eq!(
                refuse(&root(), file, "system.other", 0, set),
                Code::NotSupported
            );
            assert_eq!(
                refuse(&root(), file, &format!("user.{}", "x".repeat(251)), 0, set),
                Code::OutOfRange
            );
            assert_eq!(refuse(&root(), link, "user.a", 0, set), Code::NotPermitted);
            assert_eq!(refuse(&ann, file, "user.a", 0, set), Code::AccessDenied);
            assert_eq!(refuse(&ann, file, "trusted.a", 0, set), Code::NotPermitted);
            assert_eq!(refuse(&ann, file, "security.a", 0, set), Code::NotPermitted);
            put(world, &root(), file, "user.a", &vec![7; 65_536], set).unwrap();
            assert_eq!(
                refusal(put(world, &root(), file, "user.a", b"", XattrMode::Create)),
                Code::Exists
            );
            let remove = Op::RemoveXattr {
                inode: file,
                name: b"user.none".to_vec(),
            };
            assert_eq!(refusal(world.op(&root(), remove)), Code::NoAttribute);
        });
    }

    #[test]
    fn trusted_attributes_do_not_exist_for_users() {
        on_both(|world| {
            let file = world.create(&root(), ROOT, "a", 0o600).unwrap().inode;
            for name in ["trusted.t", "security.s", "user.u"] {
                put(world, &root(), file, name, b"v", XattrMode::Set).unwrap();
            }
            let ann = user(1000, &[1000]);
            assert_eq!(
                list(world, &ann, file),
                [b"security.s".to_vec(), b"user.u".to_vec()]
            );
            assert_eq!(list(world, &root(), file).len(), 3);
            assert_eq!(
                refusal(get(world, &ann, file, "trusted.t")),
                Code::NoAttribute
            );
            assert!(get(world, &ann, file, "security.s").is_ok());
            assert_eq!(
                refusal(get(world, &ann, file, "user.u")),
                Code::AccessDenied
            );
        });
    }

    #[test]
    fn the_names_of_an_inode_fit_one_list() {
        let mut world = World::in_memory();
        let file = world.create(&root(), ROOT, "a", 0o600).unwrap().inode;
        let mut set = 0;
        while put(
            &mut world,
            &root(),
            file,
            &format!("user.{set:0250}"),
            b"",
            XattrMode::Set,
        )
        .is_ok()
        {
            set += 1;
            assert!(set < 300);
        }
        assert_eq!(set, 65_536 / 256);
        // An existing attribute can still be changed.
        put(
            &mut world,
            &root(),
            file,
            &format!("user.{:0250}", 3),
            b"new",
            XattrMode::Replace,
        )
        .unwrap();
    }
}
