//! Tests of the commands and the read for objects.

use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::{World, inline, on_both, refusal, root, user};
use quarry_common::acl::{ACCESS, Acl, DEFAULT, Entry, Whose};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::wire::meta::files::{FileRead, FileReply, SharedContents};
use quarry_common::wire::meta::object::{
    FoundObject, ObjectLookup, ObjectOp, ObjectPath, ObjectPut, stamped_digest,
};
use quarry_common::wire::meta::{
    Attr, Caller, Contents, Expected, FileVersion, Op, OpReply, PLACEMENT_SPREAD, PLACEMENT_XATTR,
    Read, ReadReply, SetAttr, View, XattrMode,
};
use quarry_common::{Code, Result};

fn path(key: &str) -> ObjectPath {
    ObjectPath {
        base: InodeId::ROOT,
        bucket: b"/b".to_vec(),
        key: key.into(),
    }
}

fn object(key: &str) -> ObjectPut {
    let (size, extents) =
        if key.ends_with('/') { (0, Vec::new()) } else { (4, vec![inline(0, b"text")]) };
    ObjectPut {
        path: path(key),
        expected: None,
        umask: 0o022,
        digest: b"digest".to_vec(),
        metadata: b"metadata".to_vec(),
        tags: Vec::new(),
        contents: Contents::Extents {
            size,
            extents,
            receipts: Vec::new(),
        },
    }
}

fn bucket(world: &mut World) -> InodeId {
    let made = world.mkdir(&root(), InodeId::ROOT, "b", 0o755);
    made.unwrap().inode
}

fn put(world: &mut World, key: &str) -> Result<Attr> {
    world.attr_of(&root(), object(key).into())
}

fn delete_as(
    world: &mut World,
    caller: &Caller,
    key: &str,
    expected: Option<Expected>,
) -> Result<OpReply> {
    let path = path(key);
    world.op(caller, Op::Object(ObjectOp::Delete { path, expected }))
}

fn delete(world: &mut World, key: &str) {
    delete_as(world, &root(), key, None).unwrap();
}

fn look_up(world: &World, caller: &Caller, key: &str) -> Result<ObjectLookup> {
    let (view, read) = (View::Live, FileRead::Object(path(key)));
    match world.read(caller, Read::Files { view, read })? {
        ReadReply::Files(FileReply::Object(lookup)) => Ok(*lookup),
        other => panic!("{other:?}"),
    }
}

fn find(world: &World, key: &str) -> Option<FoundObject> {
    look_up(world, &root(), key).unwrap().found
}

fn set(world: &mut World, inode: InodeId, mode: Option<u16>, size: Option<u64>) {
    let set = SetAttr {
        mode,
        size,
        ..SetAttr::default()
    };
    world.op(&root(), Op::SetAttr { inode, set }).unwrap();
}

#[test]
fn an_object_is_read_with_its_values_and_a_write_invalidates_its_digest() {
    on_both(|world| {
        assert_eq!(refusal(put(world, "a")), Code::NotFound);
        assert_eq!(refusal(look_up(world, &root(), "a")), Code::NotFound);
        bucket(world);
        let attr = put(world, "d/e/f").unwrap();
        let found = find(world, "d/e/f").unwrap();
        assert_eq!((&found.attr, attr.mode), (&attr, 0o644));
        assert_eq!(stamped_digest(&attr, &found.stamp), Some(&b"digest"[..]));
        assert_eq!(found.metadata, b"metadata");
        assert_eq!(found.extents, Some(world.extents(attr.inode)));
        for key in ["d", "d/", "d/e/f/", "d/e/f/g", "x/y"] {
            assert_eq!(find(world, key), None, "{key}");
        }

        set(world, attr.inode, None, Some(2));
        let found = find(world, "d/e/f").unwrap();
        assert_eq!(stamped_digest(&found.attr, &found.stamp), None);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

#[test]
fn below_level_3_only_implicit_directories_are_removed_with_their_last_key() {
    on_both(|world| {
        let bucket = bucket(world);
        let own = world.mkdir(&root(), bucket, "own", 0o755).unwrap().inode;
        let keys = ["d/e/f", "d/g", "own/e/f", "marked/f", "snapped/f", "kept/f"];
        let files = keys.map(|key| put(world, key).unwrap());
        put(world, "marked/").unwrap();
        let (dir, name) = (files[4].parent, b"s".to_vec());
        world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap();
        let (dir, seconds) = (files[5].parent, Some(60));
        world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();

        delete(world, "d/e/f");
        assert_eq!(world.names(files[1].parent), ["g"]);
        // A directory with entries that was not put as an object stays as it is.
        delete(world, "own/");
        for key in keys {
            delete(world, key);
        }
        assert_eq!(world.names(bucket), ["kept", "marked", "own", "snapped"]);
        assert!(world.names(own).is_empty());

        put(world, "marked/f").unwrap();
        assert_eq!(find(world, "marked/").unwrap().metadata, b"metadata");
        delete(world, "marked/");
        assert!(find(world, "marked/").is_none() && find(world, "marked/f").is_some());
        delete(world, "marked/f");
        delete(world, "own/");
        assert_eq!(world.names(bucket), ["kept", "snapped"]);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

#[test]
fn a_key_never_replaces_or_follows_an_entry_of_another_type() {
    on_both(|world| {
        let bucket = bucket(world);
        let file = put(world, "d/f").unwrap();
        world.symlink(bucket, "link", "d");
        for (key, code) in [
            ("d", Code::IsDirectory),
            ("d/f/", Code::NotDirectory),
            ("d/f/g", Code::NotDirectory),
            ("link", Code::Exists),
            ("link/f", Code::Exists),
            ("new/../d/f", Code::Invalid),
            ("new//f", Code::Invalid),
        ] {
            assert_eq!(refusal(put(world, key)), code, "{key}");
        }
        for key in ["d", "d/f/", "link", "link/f"] {
            assert_eq!(find(world, key), None, "{key}");
            delete(world, key);
        }
        assert_eq!(world.names(bucket), ["d", "link"]);
        assert_eq!(find(world, "d/f").unwrap().attr, file);

        world.unlink(&root(), file.parent, "f").unwrap();
        assert_eq!(put(world, "d").unwrap().size, 4);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

#[test]
fn a_false_condition_changes_nothing() {
    on_both(|world| {
        let bucket = bucket(world);
        let put_if = |world: &mut World, expected| {
            let put = ObjectPut {
                expected: Some(expected),
                ..object("d/f")
            };
            world.attr_of(&root(), put.into())
        };
        assert_eq!(refusal(put_if(world, Expected::Exists)), Code::Changed);
        assert!(world.names(bucket).is_empty());
        let first = put_if(world, Expected::Absent).unwrap();
        assert_eq!(refusal(put_if(world, Expected::Absent)), Code::Changed);
        let unchanged = Expected::Unchanged(FileVersion::of(&first));
        let second = put_if(world, unchanged).unwrap();
        assert_eq!(refusal(put_if(world, unchanged)), Code::Changed);
        let deleted = delete_as(world, &root(), "d/f", Some(unchanged));
        assert_eq!(refusal(deleted), Code::Changed);
        assert_eq!(find(world, "d/f").unwrap().attr, second);
    });
}

#[test]
fn an_object_can_be_replaced_by_a_copy_of_itself() {
    on_both(|world| {
        bucket(world);
        let first = put(world, "f").unwrap();
        let extents = world.extents(first.inode).extents;
        let copy = ObjectPut {
            metadata: b"other".to_vec(),
            contents: Contents::Shared(SharedContents {
                view: View::Live,
                inode: first.inode,
                data_version: first.data_version,
            }),
            ..object("f")
        };
        world.attr_of(&root(), copy.into()).unwrap();
        let found = find(world, "f").unwrap();
        assert_eq!(found.metadata, b"other");
        assert_eq!(found.extents.unwrap().extents, extents);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

#[test]
fn permissions_apply_to_objects() {
    on_both(|world| {
        let (bucket, ann) = (bucket(world), user(1000, &[1000]));
        let file = put(world, "d/f").unwrap();
        set(world, file.inode, Some(0o600), None);
        let lookup = look_up(world, &ann, "d/f").unwrap();
        let found = lookup.found.unwrap();
        assert!(!lookup.may_add && !found.is_readable && found.extents.is_none());
        assert!(found.stamp.is_empty() && found.metadata.is_empty());
        for key in ["d/", "d/f", "new/f"] {
            let denied = world.op(&ann, object(key).into());
            assert_eq!(refusal(denied), Code::AccessDenied, "{key}");
        }
        let denied = delete_as(world, &ann, "d/f", None);
        assert_eq!(refusal(denied), Code::AccessDenied);

        // She may now delete the file, but not its directory.
        set(world, file.parent, Some(0o777), None);
        delete_as(world, &ann, "d/f", None).unwrap();
        assert_eq!(world.names(bucket), ["d"]);
        assert!(world.names(file.parent).is_empty());
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    });
}

fn at_level(level: u32) -> (World, InodeId) {
    let mut world = World::in_memory();
    world.act(Action::RaiseFeatureLevel(level)).unwrap();
    let bucket = bucket(&mut world);
    (world, bucket)
}

/// Sets a list that names a user and leaves the mode 755 as it is.
fn set_acl(inode: InodeId, name: &[u8]) -> Op {
    let mut entries = Acl::of_mode(0o755).entries().to_vec();
    let extra = [(Whose::User(Uid(7)), 0), (Whose::Mask, 5)];
    entries.extend(extra.map(|(whose, may)| Entry { whose, may }));
    set_xattr(inode, name, &Acl::from_entries(entries).unwrap().to_bytes())
}

fn set_xattr(inode: InodeId, name: &[u8], value: &[u8]) -> Op {
    Op::SetXattr {
        inode,
        name: name.to_vec(),
        value: value.to_vec(),
        mode: XattrMode::Set,
    }
}

#[test]
fn from_level_3_a_directory_with_anything_of_its_own_stays() {
    fn set_attr(inode: InodeId, mode: Option<u16>, uid: Option<Uid>, gid: Option<Gid>) -> Op {
        let set = SetAttr {
            mode,
            uid,
            gid,
            ..SetAttr::default()
        };
        Op::SetAttr { inode, set }
    }
    let changes: [fn(InodeId) -> Op; 7] = [
        |dir| set_attr(dir, Some(0o700), None, None),
        |dir| set_attr(dir, None, Some(Uid(7)), None),
        |dir| set_attr(dir, None, None, Some(Gid(7))),
        |dir| set_acl(dir, ACCESS),
        |dir| set_acl(dir, DEFAULT),
        |dir| set_xattr(dir, b"user.note", b""),
        |dir| set_xattr(dir, PLACEMENT_XATTR, PLACEMENT_SPREAD),
    ];
    for change in changes {
        for level in [2, 3] {
            let (mut world, bucket) = at_level(level);
            let dir = put(&mut world, "d/f").unwrap().parent;
            world.op(&root(), change(dir)).unwrap();
            delete(&mut world, "d/f");
            let stays = world.lookup(bucket, "d").is_ok();
            assert_eq!(stays, level == 3, "{:?}", change(dir));
            assert_eq!(find(&world, "d/"), None);
            assert_eq!(faults(&*world.kv), Vec::<String>::new());
        }
    }
}

#[test]
fn deleting_the_key_of_a_directory_with_settings_only_hides_it() {
    let (mut world, bucket) = at_level(3);
    let dir = world.mkdir(&root(), bucket, "d", 0o755).unwrap().inode;
    let seconds = Some(60);
    world.op(&root(), Op::SetUndelete { dir, seconds }).unwrap();
    let denied = delete_as(&mut world, &user(1000, &[1000]), "d/", None);
    assert_eq!(refusal(denied), Code::AccessDenied);
    assert!(find(&world, "d/").is_some());
    delete(&mut world, "d/");
    assert_eq!(find(&world, "d/"), None);
    assert_eq!(refusal(put(&mut world, "d")), Code::IsDirectory);
    assert_eq!(world.lookup(bucket, "d").unwrap().inode, dir);
}

#[test]
fn from_level_3_plain_directories_are_pruned_regardless_of_creator() {
    for level in [2, 3] {
        let (mut world, bucket) = at_level(level);
        // An inherited list is not a directory's own.
        world.op(&root(), set_acl(bucket, DEFAULT)).unwrap();
        let top = world.mkdir(&root(), bucket, "d", 0o755).unwrap().inode;
        world.mkdir(&root(), top, "empty", 0o755).unwrap();
        world.put(top, "f", b"text");
        assert_eq!(find(&world, "d/empty/").is_some(), level == 3);
        assert_eq!(refusal(put(&mut world, "d/empty")), Code::IsDirectory);
        delete(&mut world, "d/f");
        delete(&mut world, "d/empty/");
        assert_eq!(world.names(bucket).is_empty(), level == 3);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }
}

#[test]
fn from_level_4_the_writers_of_a_bucket_write_at_every_depth() {
    let (ann, bob, reader) = (user(1, &[1, 9]), user(2, &[2, 9]), user(3, &[3]));
    for (level, mode) in [(3, 0o775), (4, 0o775), (4, 0o2775), (4, 0o3775)] {
        let (mut world, inode) = at_level(level);
        let set = SetAttr {
            mode: Some(mode),
            gid: Some(Gid(9)),
            ..SetAttr::default()
        };
        world.op(&root(), Op::SetAttr { inode, set }).unwrap();
        world.op(&ann, object("d/e/ann").into()).unwrap();
        assert_eq!(
            refusal(world.op(&reader, object("d/e/f").into())),
            Code::AccessDenied
        );
        assert_eq!(world.op(&bob, object("d/e/bob").into()).is_ok(), level == 4);
        delete_as(&mut world, &bob, "d/e/bob", None).unwrap();
        let may_delete = level == 4 && mode & 0o1000 == 0;
        assert_eq!(
            delete_as(&mut world, &bob, "d/e/ann", None).is_ok(),
            may_delete
        );
        assert_eq!(world.names(inode).is_empty(), may_delete);
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }
}
