use super::*;
use crate::testing::{World, on_both, refusal, root, user};
use quarry_common::wire::meta::{
    Caller, GatewayAnswer, GatewayRead, Op, Read, ReadReply, View, XattrMode,
};

const ROOT: InodeId = InodeId::ROOT;
const XATTR: &[u8] = b"user.tag";

fn query(base: InodeId, from: &str, limit: u32) -> KeyQuery {
    KeyQuery {
        base,
        path: Vec::new(),
        below: Vec::new(),
        name_prefix: Vec::new(),
        from: from.into(),
        is_recursive: true,
        limit,
        xattr: XATTR.to_vec(),
    }
}

fn request(query: KeyQuery) -> Read {
    Read::Gateway {
        view: View::Live,
        read: GatewayRead::Keys(Box::new(query)),
    }
}

fn page(world: &World, caller: &Caller, query: KeyQuery) -> Result<KeyPage> {
    match world.read(caller, request(query))? {
        ReadReply::Gateway(GatewayAnswer::Keys(page)) => Ok(*page),
        other => panic!("{other:?}"),
    }
}

fn all_keys(world: &World, mut query: KeyQuery) -> Vec<String> {
    let mut keys = Vec::new();
    loop {
        let page = page(world, &root(), query.clone()).unwrap();
        assert!(page.entries.len() <= query.limit as usize);
        let entries = page.entries.into_iter();
        keys.extend(entries.map(|entry| String::from_utf8(entry.key).unwrap()));
        let Some(next) = page.next else {
            return keys;
        };
        assert!(next > query.from);
        query.from = next;
    }
}

fn mkdir(world: &mut World, parent: InodeId, name: &str, mode: u16) -> InodeId {
    world.mkdir(&root(), parent, name, mode).unwrap().inode
}

/// Fills a directory with entries whose names and keys sort differently, and returns their keys.
fn fill(world: &mut World, dir: InodeId, levels: u32) -> Vec<String> {
    let mut keys = Vec::new();
    for name in ["+", "a+", "a.b-", "a.c", "a0", "ab"] {
        world.put(dir, name, b"");
        keys.push(name.to_owned());
    }
    for name in ["a", "a.b", "a.b-c", "a1", "b"] {
        let below = mkdir(world, dir, name, 0o755);
        keys.push(format!("{name}/"));
        if levels > 1 && name.len() != 2 {
            let inner = fill(world, below, levels - 1);
            keys.extend(inner.iter().map(|key| format!("{name}/{key}")));
        }
    }
    world.symlink(dir, "a.link", "a");
    keys
}

#[test]
fn every_start_prefix_and_page_size_gives_the_keys_in_byte_order() {
    on_both(|world| {
        let top = mkdir(world, ROOT, "top", 0o755);
        let mut keys = fill(world, top, 2);
        keys.sort();
        let mut starts = keys.clone();
        starts.extend(["", "a", "a.", "a.b", "a/\0", "a//", "a+/x", "z"].map(String::from));
        for (from, limit) in starts.iter().zip([3, 1_000, 7].into_iter().cycle()) {
            for (prefix, is_recursive) in [("", true), ("", false), ("a.", true), ("a", false)] {
                let is_wanted = |key: &&String| {
                    let is_nested = key.trim_end_matches('/').contains('/');
                    *key >= from && key.starts_with(prefix) && (is_recursive || !is_nested)
                };
                let expected: Vec<String> = keys.iter().filter(is_wanted).cloned().collect();
                let query = KeyQuery {
                    name_prefix: prefix.into(),
                    is_recursive,
                    ..query(top, from, limit)
                };
                assert_eq!(all_keys(world, query.clone()), expected, "{query:?}");
            }
        }
    });
}

#[test]
fn only_the_path_follows_symbolic_links() {
    let mut world = World::in_memory();
    let top = mkdir(&mut world, ROOT, "top", 0o755);
    world.put(top, "file", b"");
    world.symlink(ROOT, "link", "top");
    let at = |path: &str, below: &str| KeyQuery {
        path: path.into(),
        below: below.into(),
        ..query(ROOT, "", 10)
    };
    assert_eq!(all_keys(&world, at("/link", "")), ["file"]);
    assert_eq!(all_keys(&world, at("/", "top/")), ["file"]);
    for below in ["link", "top/file", "top/.."] {
        assert_eq!(
            refusal(page(&world, &root(), at("/", below))),
            Code::NotFound
        );
    }
}

#[test]
fn a_page_does_not_read_the_entries_before_it() {
    let mut world = World::in_memory();
    let top = mkdir(&mut world, ROOT, "top", 0o755);
    mkdir(&mut world, top, "a", 0o755);
    for number in 0..300 {
        world.put(top, &format!("a.{number:03}"), b"");
    }
    let keys = all_keys(&world, query(top, "", 100));
    assert_eq!((keys.len(), keys[300].as_str()), (301, "a/"));
    for from in ["", "a.150", "a/"] {
        let (visits, _) = world.read_visits(request(query(top, from, 2)));
        assert!(visits < 100, "{visits} records for a page from '{from}'");
    }
}

#[test]
fn permissions_hide_subtrees_and_extended_attributes() {
    let mut world = World::in_memory();
    let top = mkdir(&mut world, ROOT, "top", 0o755);
    let closed = mkdir(&mut world, top, "closed", 0o744);
    world.put(closed, "secret", b"");
    for (name, mode) in [("private", 0o600), ("public", 0o644)] {
        let op = Op::SetXattr {
            inode: world.create(&root(), top, name, mode).unwrap().inode,
            name: XATTR.to_vec(),
            value: b"value".to_vec(),
            mode: XattrMode::Set,
        };
        world.op(&root(), op).unwrap();
    }
    let ann = user(1000, &[1000]);
    let entries = page(&world, &ann, query(top, "", 10)).unwrap().entries;
    let seen: Vec<(&[u8], bool, bool)> = entries
        .iter()
        .map(|entry| (entry.key.as_slice(), entry.is_denied, entry.xattr.is_some()))
        .collect();
    let expected: [(&[u8], bool, bool); 3] = [
        (b"closed/", true, false),
        (b"private", false, false),
        (b"public", false, true),
    ];
    assert_eq!(seen, expected);
    for denied in [query(closed, "", 10), query(top, "closed/a", 10)] {
        assert_eq!(refusal(page(&world, &ann, denied)), Code::AccessDenied);
    }
}
