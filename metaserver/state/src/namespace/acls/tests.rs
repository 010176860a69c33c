//! Tests of storing, inheriting and enforcing access control lists.

use super::*;
use crate::testing::consistency::faults;
use crate::testing::{World, on_both, publish, refusal, root, user};
use quarry_common::Code;
use quarry_common::acl::Whose;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::{
    Attr, Caller, Contents, NewMode, Op, OpReply, Read, ReadReply, SetAttr, View,
};

const ROOT: InodeId = InodeId::ROOT;

/// An ACL that names user 7 and group 8. The octal digits are for owner, user, group, named group, mask and others.
fn named(digits: [u8; 6]) -> Vec<u8> {
    let mut value = vec![2, 0, 0, 0];
    let whose = [
        (1, None),
        (2, Some(7)),
        (4, None),
        (8, Some(8)),
        (16, None),
        (32, None),
    ];
    for ((tag, id), may) in whose.into_iter().zip(digits) {
        value.extend([tag, 0, may, 0]);
        value.extend(id.unwrap_or(u32::MAX).to_le_bytes());
    }
    value
}

/// An ACL that is equivalent to a mode.
fn plain(owner: u8, group: u8, other: u8) -> Vec<u8> {
    let mut value = vec![2, 0, 0, 0];
    for (tag, may) in [(1, owner), (4, group), (32, other)] {
        value.extend([tag, 0, may, 0, 255, 255, 255, 255]);
    }
    value
}

fn set(
    world: &mut World,
    caller: &Caller,
    inode: InodeId,
    name: &[u8],
    value: Vec<u8>,
) -> Result<OpReply> {
    let set = Op::SetXattr {
        inode,
        name: name.to_vec(),
        value,
        mode: XattrMode::Set,
    };
    world.op(caller, set)
}

fn get(world: &World, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
    let get = Read::GetXattr {
        view: View::Live,
        inode,
        name: name.to_vec(),
    };
    // Reading an ACL needs no permission on the file.
    match world.read(&user(99, &[]), get)? {
        ReadReply::Bytes(value) => Ok(value),
        other => panic!("{other:?}"),
    }
}

fn make(world: &mut World, parent: InodeId, name: &str, kind: FileKind, bits: u16) -> Attr {
    let (name, mode) = (name.as_bytes().to_vec(), NewMode { bits, umask: 0o027 });
    let op = match kind {
        FileKind::Directory => Op::Mkdir { parent, name, mode },
        _ => Op::Create {
            parent,
            name,
            mode,
            exclusive: true,
        },
    };
    world.attr_of(&root(), op).unwrap()
}

#[test]
fn an_acl_is_enforced_and_follows_the_mode() {
    on_both(|world| {
        let ann = user(1, &[1]);
        let dir = world.mkdir(&root(), ROOT, "d", 0o777).unwrap().inode;
        let file = world.create(&ann, dir, "a", 0o640).unwrap();
        let read = |world: &World, uid, gids: &[u32]| {
            let extents = Read::Extents {
                view: View::Live,
                inode: file.inode,
                offset: quarry_common::ids::FileOffset(0),
                len: 1,
            };
            world.read(&user(uid, gids), extents).map(drop)
        };
        assert_eq!(refusal(read(world, 7, &[])), Code::AccessDenied);
        let list = named([6, 4, 0, 6, 5, 0]);
        set(world, &ann, file.inode, ACCESS, list.clone()).unwrap();
        let attr = world.stat(file.inode).unwrap();
        assert_eq!(
            (attr.mode, attr.has_acl, attr.has_xattrs),
            (0o650, true, true)
        );
        assert!(attr.ctime > file.ctime && attr.mtime == file.mtime);
        assert_eq!(get(world, file.inode, ACCESS).unwrap(), list);
        assert_eq!(read(world, 7, &[]), Ok(()));
        assert_eq!(read(world, 9, &[8]), Ok(()));
        assert_eq!(refusal(read(world, 9, &[1])), Code::AccessDenied);
        // chmod(2) changes the mask.
        let cut = SetAttr {
            mode: Some(0o604),
            ..SetAttr::default()
        };
        let inode = file.inode;
        world.op(&ann, Op::SetAttr { inode, set: cut }).unwrap();
        let shown = get(world, file.inode, ACCESS).unwrap();
        assert_eq!(shown, named([6, 4, 0, 6, 0, 4]));
        // An ACL that is equivalent to the mode is not stored.
        set(world, &ann, file.inode, ACCESS, plain(7, 5, 1)).unwrap();
        let attr = world.stat(file.inode).unwrap();
        assert_eq!(
            (attr.mode, attr.has_acl, attr.has_xattrs),
            (0o751, false, false)
        );
        let gone = get(world, file.inode, ACCESS);
        assert_eq!(refusal(gone), Code::NoAttribute);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

#[test]
fn only_owners_set_acls_and_only_on_inodes_that_support_them() {
    on_both(|world| {
        let ann = user(1, &[1]);
        let dir = world.mkdir(&root(), ROOT, "d", 0o777).unwrap().inode;
        let file = world.create(&ann, dir, "a", 0o2755).unwrap().inode;
        let link = world.symlink(dir, "l", "a").inode;
        let list = || named([7, 7, 7, 7, 7, 7]);
        for (caller, inode, name, value, code) in [
            (user(7, &[1]), file, ACCESS, list(), Code::NotPermitted),
            (root(), link, ACCESS, list(), Code::NotSupported),
            (ann.clone(), file, DEFAULT, list(), Code::AccessDenied),
            (
                ann.clone(),
                file,
                ACCESS,
                list()[..20].to_vec(),
                Code::Invalid,
            ),
            (
                ann.clone(),
                file,
                b"system.other",
                list(),
                Code::NotSupported,
            ),
        ] {
            let refused = set(world, &caller, inode, name, value);
            assert_eq!(refusal(refused), code, "{caller:?} {inode}");
        }
        // The set-group-id bit is cleared if the owner is not in the group.
        let given = SetAttr {
            gid: Some(Gid(99)),
            ..SetAttr::default()
        };
        world
            .op(
                &root(),
                Op::SetAttr {
                    inode: file,
                    set: given,
                },
            )
            .unwrap();
        let bits = SetAttr {
            mode: Some(0o2755),
            ..SetAttr::default()
        };
        world
            .op(
                &root(),
                Op::SetAttr {
                    inode: file,
                    set: bits,
                },
            )
            .unwrap();
        set(world, &ann, file, ACCESS, list()).unwrap();
        assert_eq!(world.stat(file).unwrap().mode, 0o777);
        // Removing succeeds for an empty ACL, and for a missing one.
        let remove = |name: &[u8]| Op::RemoveXattr {
            inode: file,
            name: name.to_vec(),
        };
        assert_eq!(
            refusal(world.op(&user(7, &[]), remove(ACCESS))),
            Code::NotPermitted
        );
        set(world, &ann, file, ACCESS, vec![2, 0, 0, 0]).unwrap();
        for name in [ACCESS, DEFAULT] {
            world.op(&ann, remove(name)).unwrap();
        }
        let attr = world.stat(file).unwrap();
        assert_eq!((attr.mode, attr.has_acl), (0o777, false));
    });
}

#[test]
fn new_inodes_inherit_a_default_acl_and_ignore_the_umask() {
    on_both(|world| {
        let dir = world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode;
        let file = make(world, dir, "masked", FileKind::File, 0o666);
        assert_eq!(file.mode, 0o640);
        set(world, &root(), dir, DEFAULT, named([7, 6, 5, 7, 7, 5])).unwrap();
        let attr = world.stat(dir).unwrap();
        assert_eq!((attr.mode, attr.has_acl), (0o755, true));
        let file = make(world, dir, "file", FileKind::File, 0o666);
        assert_eq!((file.mode, file.has_acl), (0o664, true));
        let list = get(world, file.inode, ACCESS).unwrap();
        assert_eq!(list, named([6, 6, 5, 7, 6, 4]));
        assert_eq!(refusal(get(world, file.inode, DEFAULT)), Code::NoAttribute);
        let below = make(world, dir, "below", FileKind::Directory, 0o777);
        assert_eq!(below.mode, 0o775);
        let inherited = get(world, below.inode, DEFAULT).unwrap();
        assert_eq!(inherited, named([7, 6, 5, 7, 7, 5]));
        let further = make(world, below.inode, "further", FileKind::File, 0o600);
        assert_eq!((further.mode, further.has_acl), (0o600, true));
        // Published files inherit too, whether new or unnamed. Symbolic links never do.
        let Op::Publish(mut new) = publish(dir, b"put", b"text") else {
            panic!()
        };
        let put = world.attr_of(&root(), Op::Publish(new.clone())).unwrap();
        assert_eq!((put.mode, put.has_acl), (0o644, true));
        let unnamed = Op::CreateUnnamed {
            parent: dir,
            mode: 0o600.into(),
        };
        let unnamed = world.attr_of(&root(), unnamed).unwrap();
        assert!(unnamed.has_acl);
        new.contents = Contents::Unnamed(unnamed.inode);
        new.parent = ROOT;
        let put = world.attr_of(&root(), Op::Publish(new)).unwrap();
        assert_eq!((put.mode, put.has_acl), (0o644, false));
        assert!(!world.symlink(dir, "link", "x").has_acl);
        // A default ACL without named entries only masks the mode.
        set(world, &root(), dir, DEFAULT, plain(7, 5, 0)).unwrap();
        let file = make(world, dir, "cut", FileKind::File, 0o666);
        assert_eq!((file.mode, file.has_acl), (0o640, false));
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

#[test]
fn directory_acls_govern_their_entries() {
    on_both(|world| {
        let dir = world.mkdir(&root(), ROOT, "d", 0o700).unwrap().inode;
        let bob = user(7, &[]);
        assert_eq!(
            refusal(world.create(&bob, dir, "a", 0o600)),
            Code::AccessDenied
        );
        set(world, &root(), dir, ACCESS, named([7, 7, 0, 5, 7, 0])).unwrap();
        world.create(&bob, dir, "a", 0o600).unwrap();
        let reader = user(9, &[8]);
        assert_eq!(refusal(world.unlink(&reader, dir, "a")), Code::AccessDenied);
        let lookup = Read::Lookup {
            view: View::Live,
            parent: dir,
            name: b"a".to_vec(),
        };
        assert!(world.read(&reader, lookup.clone()).is_ok());
        let refused = world.read(&user(9, &[]), lookup);
        assert_eq!(refusal(refused), Code::AccessDenied);
        world.unlink(&bob, dir, "a").unwrap();
        let acl = access(&*world.kv, dir, &world.record(dir))
            .unwrap()
            .unwrap();
        assert_eq!(acl.entries()[1].whose, Whose::User(Uid(7)));
    });
}
