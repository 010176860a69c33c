//! Creates or replaces a file together with its contents, atomically.

use super::contents;
use super::overwrite::{Access, keeps_access};
use crate::contents::extents::Edit;
use crate::engine::audit::{Target, Value};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::InodeRecord;
use crate::format::refusal::{Name, Refusal};
use crate::namespace::{acls, depth, names};
use crate::ops::entries::make;
use crate::ops::xattrs;
use crate::sessions::session;
use quarry_common::ids::InodeId;
use quarry_common::limits::{FILE_LEN_MAX, INLINE_LEN_MAX};
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{
    Contents, FileKind, NewExtent, NewMode, OpReply, Publish, XattrMode,
};

/// Publishes a file, and unlinks the inode that had its name. A directory is never replaced.
pub fn publish(txn: &mut Txn<'_>, actor: &Actor<'_>, publish: &Publish) -> OpResult<OpReply> {
    let Publish { parent, name, .. } = publish;
    contents::check_session(txn, actor)?;
    let (mut parent_record, dentry) = names::look_up(txn, actor, *parent, name)?;
    names::check_may_add(txn, actor, *parent, &parent_record)?;
    depth::check(txn, *parent, 0)?;
    let replaced = dentry.as_ref().map(|dentry| dentry.inode);
    let mut kept = None;
    if let Some(dentry) = dentry {
        if dentry.kind == FileKind::Directory {
            let name = Name::of(name);
            return Err(Refusal::PublishOverDirectory { name }.into());
        }
        if !publish.replace {
            return Err(OpError::Refused(names::exists(&parent_record, name)));
        }
        let mut old = txn.referred_inode(dentry.inode)?;
        names::check_may_remove(txn, actor, *parent, &parent_record, &old)?;
        if keeps_access(txn, publish, old.kind) {
            kept = Some(Access::after_overwrite(txn, actor, dentry.inode, &old)?);
        }
        names::remove(
            txn,
            *parent,
            &mut parent_record,
            name,
            dentry.inode,
            &mut old,
        )?;
        txn.put_inode(dentry.inode, &mut old)?;
    }
    let (inode, mut record) = match &publish.contents {
        Contents::Extents {
            size,
            extents,
            receipts,
        } => {
            let place = (*parent, &parent_record);
            let (inode, mut record) =
                make::new_inode(txn, actor, place, FileKind::File, publish.mode)?;
            fill(txn, actor, inode, &mut record, *size, extents, receipts)?;
            (inode, record)
        }
        Contents::Shared(source) => {
            let place = (*parent, &parent_record);
            let (inode, mut record) =
                make::new_inode(txn, actor, place, FileKind::File, publish.mode)?;
            super::clone::fill(txn, actor, inode, &mut record, source)?;
            (inode, record)
        }
        Contents::Unnamed(inode) => (
            *inode,
            take(txn, actor, *inode, (*parent, &parent_record), publish.mode)?,
        ),
    };
    names::insert(txn, *parent, &mut parent_record, name, inode, &mut record)?;
    for (attribute, value) in &publish.xattrs {
        xattrs::set(
            txn,
            actor,
            inode,
            &mut record,
            attribute,
            value,
            XattrMode::Set,
        )?;
    }
    if let Some(access) = kept {
        access.give(txn, inode, &mut record)?;
    }
    record.mtime = publish.mtime.unwrap_or(txn.time());
    record.ctime = txn.time();
    txn.put_inode(*parent, &mut parent_record)?;
    txn.put_inode(inode, &mut record)?;
    let fields = [
        ("mode", Value::Mode(record.mode)),
        ("size", Value::Number(record.size)),
        ("replaced", Value::of(replaced, Value::Inode)),
    ];
    let parent = *parent;
    txn.audit("put", Target::Name(Place { parent, name }, inode), &fields);
    Ok(OpReply::Attr(txn.attr(inode, &record)?))
}

/// Writes the contents of a new file.
fn fill(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    record: &mut InodeRecord,
    size: u64,
    extents: &[NewExtent],
    receipts: &[Receipt],
) -> OpResult<()> {
    if size > FILE_LEN_MAX {
        return Err(OpError::Refused(contents::too_long()));
    }
    let pieces = contents::accept_up_to(txn, actor, 0, extents, receipts, false, INLINE_LEN_MAX)?;
    if pieces.iter().any(|piece| piece.goes_beyond(size)) {
        return Err(Refusal::ExtentBeyondFile { size }.into());
    }
    let mut edit = Edit::new(txn, inode, record);
    contents::write(&mut edit, pieces)?;
    edit.extend(size)?;
    edit.finish()
}

/// Takes an unnamed file from the session, and gives it the mode of a new file in `parent`.
fn take(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    (parent, parent_record): (InodeId, &InodeRecord),
    mode: NewMode,
) -> OpResult<InodeRecord> {
    let mut record = txn.inode(inode)?;
    let unnamed = record.links == 0 && record.orphaned_at.is_none();
    if !unnamed || !session::holds(txn, actor.session, inode)? {
        return Err(Refusal::PublishNotHeld { inode }.into());
    }
    session::release(txn, actor.session, inode);
    record.mode = make::bare_inode(txn, actor, parent_record, FileKind::File, mode.bits).mode;
    let place = (parent, parent_record);
    acls::inherit(txn, place, inode, &mut record, mode.umask)?;
    Ok(record)
}

#[cfg(test)]
mod tests {
    use crate::testing::consistency::faults;
    use crate::testing::{on_both, publish, refusal, root, user};
    use quarry_common::Code;
    use quarry_common::ids::InodeId;
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::{Contents, Op, OpReply, Read, ReadReply, View};

    #[test]
    fn a_published_file_replaces_another_whole_and_keeps_its_readers() {
        on_both(|world| {
            let old = world.put(InodeId::ROOT, "f", b"old");
            let other = world.link(&root(), old.inode, InodeId::ROOT, "g").unwrap();
            let Op::Publish(mut new) = publish(InodeId::ROOT, b"f", b"newer") else {
                panic!()
            };
            new.mtime = Some(Nanos(5));
            new.xattrs = vec![(b"user.a".to_vec(), b"1".to_vec())];
            let attr = world.attr_of(&root(), Op::Publish(new)).unwrap();
            assert_eq!(
                (attr.size, attr.links, attr.mtime, attr.has_xattrs),
                (5, 1, Nanos(5), true)
            );
            assert_ne!(attr.inode, old.inode);
            assert_eq!(
                world.lookup(InodeId::ROOT, "g").unwrap().inode,
                other.inode,
                "another name keeps the old file"
            );
            world.unlink(&root(), InodeId::ROOT, "g").unwrap();
            assert_eq!(
                world.extents(old.inode).extents.len(),
                1,
                "an open handle still reads it"
            );
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
            assert_eq!(
                world.purge(vec![old.inode, attr.inode], 100),
                (vec![old.inode], false)
            );
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        });
    }

    #[test]
    fn a_refused_replacement_keeps_the_old_inode() {
        on_both(|world| {
            let shared = world
                .mkdir(&root(), InodeId::ROOT, "tmp", 0o1777)
                .unwrap()
                .inode;
            let (ann, bob) = (user(1000, &[1000]), user(1001, &[1001]));
            world.mkdir(&root(), shared, "d", 0o777).unwrap();
            world.op(&ann, publish(shared, b"a", b"x")).unwrap();
            assert_eq!(
                refusal(world.op(&root(), publish(shared, b"d", b""))),
                Code::IsDirectory
            );
            assert_eq!(
                refusal(world.op(&bob, publish(shared, b"a", b""))),
                Code::NotPermitted
            );
            assert_eq!(
                refusal(world.op(&bob, publish(InodeId::ROOT, b"b", b""))),
                Code::AccessDenied
            );
            let Op::Publish(mut only_new) = publish(shared, b"a", b"") else {
                panic!()
            };
            only_new.replace = false;
            assert_eq!(refusal(world.op(&ann, Op::Publish(only_new))), Code::Exists);
            let Op::Publish(mut too_long) = publish(shared, b"a", b"abc") else {
                panic!()
            };
            let Contents::Extents { size, .. } = &mut too_long.contents else {
                panic!()
            };
            *size = 2;
            assert_eq!(
                refusal(world.op(&ann, Op::Publish(too_long))),
                Code::Invalid
            );
            let Op::Publish(mut bad_attribute) = publish(shared, b"a", b"abc") else {
                panic!()
            };
            bad_attribute.xattrs = vec![(b"nonsense".to_vec(), Vec::new())];
            assert!(world.op(&ann, Op::Publish(bad_attribute)).is_err());
            assert_eq!(
                world.lookup(shared, "a").unwrap().size,
                1,
                "a refusal changes nothing"
            );
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        });
    }

    #[test]
    fn access_to_contents_needs_permission() {
        on_both(|world| {
            let (ann, bob) = (user(1000, &[1000]), user(1001, &[1001]));
            let home = world.lookup(InodeId::ROOT, "home").unwrap().inode;
            let home = world.lookup(home, "ann").unwrap().inode;
            let inode = world.create(&ann, home, "f", 0o444).unwrap().inode;
            let append = Op::Append {
                inode,
                extents: vec![crate::testing::inline(0, b"abc")],
                receipts: Vec::new(),
                len: 3,
            };
            // The owner writes through the handle with which it created the file.
            assert!(matches!(
                world.op(&ann, append.clone()),
                Ok(OpReply::Appended { .. })
            ));
            assert_eq!(refusal(world.op(&bob, append)), Code::AccessDenied);
            let extents = Read::Extents {
                view: View::Live,
                inode,
                offset: quarry_common::ids::FileOffset(1),
                len: 1,
            };
            let ReadReply::Extents(page) = world.read(&bob, extents.clone()).unwrap() else {
                panic!()
            };
            assert_eq!((page.size, page.extents.len(), page.more), (3, 1, false));
            let mode = quarry_common::wire::meta::SetAttr {
                mode: Some(0o600),
                ..Default::default()
            };
            world.op(&ann, Op::SetAttr { inode, set: mode }).unwrap();
            assert_eq!(refusal(world.read(&bob, extents)), Code::AccessDenied);
        });
    }
}
