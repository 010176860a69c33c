//! Decides who has access to a file that is published as the new contents of another.

use crate::engine::txn::{Actor, Txn};
use crate::format::access_mask::AccessMask;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::format::step::Update;
use crate::namespace::{access, acls, xattr_store};
use quarry_common::acl::ACCESS;
use quarry_common::codec;
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{FileKind, Publish, XattrMode};
use serde::{Deserialize, Serialize};

const ALL_READ: u16 = 0o444;

/// The attributes that decide who may use a file. Prepared transactions store this.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    mode: u16,
    uid: Uid,
    gid: Gid,
    acl: Option<Vec<u8>>,
}

/// Whether `file` takes over the access of an inode of this kind that it replaces. An explicit ACL takes precedence.
pub(crate) fn keeps_access(txn: &Txn<'_>, file: &Publish, replaced: FileKind) -> bool {
    txn.level() >= FeatureLevel::V3
        && file.mode.keeps_access()
        && replaced == FileKind::File
        && file.xattrs.iter().all(|(name, _)| name != ACCESS)
}

impl Access {
    /// The current access to a file.
    pub(crate) fn of(txn: &Txn<'_>, inode: InodeId, record: &InodeRecord) -> OpResult<Access> {
        let acl = acls::access(txn.state(), inode, record).map_err(OpError::Broken)?;
        Ok(Access {
            mode: record.mode,
            uid: record.uid,
            gid: record.gid,
            acl: acl.map(|acl| acl.to_bytes()),
        })
    }

    /// The access to a file after the caller has overwritten it, which is the same as after a write.
    ///
    /// A caller who may not write the file must not store contents under its owner's name, and so becomes the owner, as
    /// with `cp -f`. That is refused with `AccessDenied` if it could change who may read the file.
    pub(super) fn after_overwrite(
        txn: &Txn<'_>,
        actor: &Actor<'_>,
        inode: InodeId,
        old: &InodeRecord,
    ) -> OpResult<Access> {
        let caller = actor.caller;
        let mut kept = Access::of(txn, inode, old)?;
        if !caller.superuser {
            kept.mode = access::ownership(old).mode_without_privileges(caller);
        }
        if !access::owns(caller, old) {
            let is_public = old.mode & ALL_READ == ALL_READ && kept.acl.is_none();
            match acls::check(txn, actor, inode, old, AccessMask::WRITE) {
                Err(OpError::Refused(_)) if is_public => kept.uid = caller.uid,
                checked => checked?,
            }
        }
        Ok(kept)
    }

    /// Gives a new file this access, instead of the inherited one. The caller writes the record.
    pub(super) fn give(
        &self,
        txn: &mut Txn<'_>,
        inode: InodeId,
        record: &mut InodeRecord,
    ) -> OpResult<()> {
        (record.mode, record.uid, record.gid) = (self.mode, self.uid, self.gid);
        match &self.acl {
            Some(acl) => xattr_store::keep(txn, inode, record, ACCESS, acl, XattrMode::Set),
            None => xattr_store::forget(txn, inode, record, ACCESS).map(drop),
        }
    }

    /// The step that gives a new file this access, in a shard that cannot read the replaced file. [`Update`] cannot get
    /// new variants, so it is a value with the empty name, which no extended attribute has.
    pub(crate) fn to_update(&self, inode: InodeId) -> Update {
        Update::Attach {
            inode,
            digest: Vec::new(),
            values: vec![(Vec::new(), codec::encode(self))],
        }
    }

    /// Applies the value of [`Access::to_update`].
    pub(crate) fn run_update(txn: &mut Txn<'_>, inode: InodeId, value: &[u8]) -> OpResult<()> {
        let access: Access =
            codec::decode("the access to a file", value).map_err(OpError::Refused)?;
        let mut record = txn.referred_inode(inode)?;
        access.give(txn, inode, &mut record)?;
        txn.put_inode(inode, &mut record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::consistency::faults;
    use crate::testing::{World, publish, refusal, root, user};
    use quarry_common::wire::meta::{Caller, NewMode, Op, SetAttr};
    use quarry_common::{Code, Result};

    /// Overwrites a file of 1000:50 with this mode, and returns its new mode, owner and group.
    fn overwrite(level: u32, mode: u16, caller: &Caller) -> Result<(u16, u32, u32)> {
        let mut world = World::in_memory();
        for level in 2..=level {
            world.act(Action::RaiseFeatureLevel(level))?;
        }
        let dir = world.mkdir(&root(), InodeId::ROOT, "d", 0o777)?.inode;
        let inode = world.put(dir, "f", b"old").inode;
        let set = SetAttr {
            mode: Some(mode),
            uid: Some(Uid(1000)),
            gid: Some(Gid(50)),
            ..SetAttr::default()
        };
        world.op(&root(), Op::SetAttr { inode, set })?;
        let Op::Publish(mut file) = publish(dir, b"f", b"newer") else {
            panic!()
        };
        file.mode = NewMode::from(0o666).keeping_access();
        let new = world.attr_of(caller, Op::Publish(file))?;
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        Ok((new.mode, new.uid.0, new.gid.0))
    }

    #[test]
    fn an_overwrite_changes_access_only_as_a_write_does() {
        let (owner, member) = (user(1000, &[1000]), user(1001, &[1001, 50]));
        for (before, caller, after) in [
            (0o600, &owner, 0o600),
            (0o400, &owner, 0o400),
            (0o600, &root(), 0o600),
            (0o660, &member, 0o660),
            (0o6770, &member, 0o770),
            (0o4755, &root(), 0o4755),
        ] {
            let found = overwrite(3, before, caller).unwrap();
            assert_eq!(found, (after, 1000, 50), "{before:o} by {caller:?}");
        }
    }

    #[test]
    fn a_user_who_may_not_write_replaces_only_a_public_file_and_then_owns_it() {
        let by_member = |mode| overwrite(3, mode, &user(1001, &[1001, 50]));
        assert_eq!(by_member(0o6755).unwrap(), (0o755, 1001, 50));
        assert_eq!(refusal(by_member(0o640)), Code::AccessDenied);
    }

    #[test]
    fn level_2_ignores_the_request_to_keep_access() {
        let found = overwrite(2, 0o600, &user(1001, &[1001])).unwrap();
        assert_eq!(found, (0o666, 1001, 1001));
    }

    #[test]
    fn the_stored_form_of_access_is_stable() {
        let access = Access {
            mode: 0o100,
            uid: Uid(1),
            gid: Gid(2),
            acl: Some(vec![3]),
        };
        assert_eq!(codec::encode(&access), [64, 1, 2, 1, 1, 3]);
    }
}
