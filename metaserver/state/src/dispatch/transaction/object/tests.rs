//! Tests of the commands and the read for objects.

use crate::testing::consistency::faults;
use crate::testing::{World, inline, on_both, refusal, root, user};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::files::{FileRead, FileReply, SharedContents};
use quarry_common::wire::meta::object::{
    FoundObject, ObjectLookup, ObjectOp, ObjectPath, ObjectPut, stamped_digest,
};
use quarry_common::wire::meta::{
    Attr, Caller, Contents, Expected, FileVersion, Op, OpReply, Read, ReadReply, SetAttr, View,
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
    let (size, extents) = match key.ends_with('/') {
        true => (0, Vec::new()),
        false => (4, vec![inline(0, b"text")]),
    };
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
fn only_implicit_directories_are_removed_with_their_last_key() {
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
