use crate::format::keys;
use crate::format::records::{Flags, InodeRecord, Record};
use crate::read::{self, PathEnd};
use crate::testing::{World, no_capability, refusal, root, user};
use bytes::Bytes;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::border::Border;
use quarry_common::wire::meta::files::FileRead;
use quarry_common::wire::meta::key_listing::KeyQuery;
use quarry_common::wire::meta::object::ObjectPath;
use quarry_common::wire::meta::{Caller, GatewayRead, Read, ReadReply, RenameMode, View};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead, Visit};
use std::ops::Bound;

const ROOT: InodeId = InodeId::ROOT;

/// Assigns inodes to shards.
type Placement<'a> = &'a (dyn Fn(InodeId) -> u64 + Send + Sync);

/// One shard's view of a whole namespace, in which the inodes of the other shards are shadows.
struct Shard<'a> {
    whole: &'a dyn KvRead,
    placement: Placement<'a>,
    number: u64,
}

impl<'a> Shard<'a> {
    fn of(whole: &'a dyn KvRead, placement: Placement<'a>, inode: InodeId) -> Shard<'a> {
        Shard {
            whole,
            placement,
            number: placement(inode),
        }
    }
}

impl KvRead for Shard<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.whole.get(family, key)?;
        let has_inode = matches!(family, Family::Inodes | Family::Dentries | Family::Xattrs);
        if !has_inode || (self.placement)(keys::parse_inode(&key[..8])?) == self.number {
            return Ok(value);
        }
        assert_eq!(family, Family::Inodes, "a shard has read another's records");
        let mut record = InodeRecord::from_bytes(&value.unwrap())?;
        record.flags.set(Flags::SHADOW, true);
        Ok(Some(record.to_bytes().into()))
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.whole.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.whole.last_before(family, low, high)
    }
}

/// Answers a read like a client, shard after shard.
fn follow(
    world: &World,
    placement: Placement<'_>,
    caller: &Caller,
    mut what: Read,
) -> Result<ReadReply> {
    loop {
        let shard = Shard::of(&*world.kv, placement, what.main_inode().unwrap());
        match read::read(&shard, caller, &what, &no_capability)? {
            ReadReply::Border(border) => match *border {
                Border::Path(cursor) => what = cursor.into_read(View::Live),
                other => return Ok(ReadReply::Border(Box::new(other))),
            },
            reply => return Ok(reply),
        }
    }
}

/// Returns `/a/b`.
fn tree(world: &mut World) -> InodeId {
    let a = world.mkdir(&root(), ROOT, "a", 0o755).unwrap().inode;
    let b = world.mkdir(&root(), a, "b", 0o755).unwrap().inode;
    world.put(b, "file", b"text");
    let closed = world.mkdir(&root(), a, "closed", 0o700).unwrap().inode;
    world.mkdir(&root(), closed, "empty", 0o755).unwrap();
    world.symlink(ROOT, "link", "a/b");
    world.symlink(a, "up", "../a/b/file");
    world.symlink(b, "abs", "/a/");
    world.symlink(b, "loop", "../b/loop");
    world.symlink(b, "gone", "none");
    b
}

fn reads_of(base: InodeId, path: &str) -> Vec<Read> {
    let (view, path) = (View::Live, path.as_bytes());
    let resolve = |follow| Read::Resolve {
        view,
        base,
        path: path.to_vec(),
        follow,
    };
    let files = |read| Read::Files { view, read };
    let object = |bucket: &[u8], key: &[u8]| {
        let (bucket, key) = (bucket.to_vec(), key.to_vec());
        files(FileRead::Object(ObjectPath { base, bucket, key }))
    };
    // No name has this prefix, so the page has only the directory itself.
    let keys = |path: &[u8], below: &[u8]| Read::Gateway {
        view,
        read: GatewayRead::Keys(Box::new(KeyQuery {
            base,
            path: path.to_vec(),
            below: below.to_vec(),
            name_prefix: b"none".to_vec(),
            from: Vec::new(),
            is_recursive: true,
            limit: 9,
            xattr: b"user.tag".to_vec(),
        })),
    };
    let (parent, name) = (base, path.to_vec());
    vec![
        resolve(true),
        resolve(false),
        Read::ResolveParent {
            view,
            base,
            path: path.to_vec(),
        },
        Read::Lookup { view, parent, name },
        files(FileRead::Resolve {
            base,
            path: path.to_vec(),
        }),
        object(b"", path),
        object(path, b"file"),
        keys(path, b""),
        keys(b"", path),
    ]
}

#[test]
fn a_walk_ends_as_in_one_shard_wherever_the_borders_are() {
    let mut world = World::in_memory();
    let b = tree(&mut world);
    let paths = "/ . .. ../.. a a/ a/b a/b/ a/b/file a/b/file/ a/b/file/x a/b/new a/b/new/x /a/b/../b/. link link/ \
                 link/file link/.. a/up a/up/ /link/abs /link/abs/b/file a/b/loop a/b/gone a/closed/empty a/closed/.. \
                 file abs abs/up gone";
    let callers = [root(), user(1000, &[1000])];
    let mut answered = 0;
    for path in paths.split_whitespace().chain([""]) {
        for what in [reads_of(ROOT, path), reads_of(b, path)].concat() {
            for caller in &callers {
                let expected = world.read(caller, what.clone()).map_err(|error| error.code);
                answered += usize::from(expected.is_ok());
                // The first of these gives each inode a shard of its own.
                for (run, shards) in [(1, u64::MAX), (1, 2), (2, 2), (3, 2), (2, 3)] {
                    let placement = move |inode: InodeId| inode.0 / run % shards;
                    let found = follow(&world, &placement, caller, what.clone());
                    assert_eq!(found.map_err(|error| error.code), expected, "{what:?}");
                }
            }
        }
    }
    assert!(answered > 200, "{answered}");
}

#[test]
fn the_limit_on_symbolic_links_covers_all_shards() {
    let mut world = World::in_memory();
    world.create(&root(), ROOT, "0", 0o644).unwrap();
    for link in 1..=41 {
        world.symlink(ROOT, &link.to_string(), &(link - 1).to_string());
    }
    let resolve = |path| {
        follow(
            &world,
            &|inode| inode.0,
            &root(),
            reads_of(ROOT, path).remove(0),
        )
    };
    assert!(resolve("40").is_ok());
    assert_eq!(refusal(resolve("41")), Code::TooManySymlinks);
}

#[test]
fn a_walk_does_not_continue_through_an_entry_that_was_renamed() {
    let mut world = World::in_memory();
    tree(&mut world);
    let placement = |inode: InodeId| inode.0;
    let what = reads_of(ROOT, "a/b").remove(0);
    let reply = read::read(
        &Shard::of(&*world.kv, &placement, ROOT),
        &root(),
        &what,
        &no_capability,
    );
    let Ok(ReadReply::Border(border)) = reply else {
        panic!("{reply:?}")
    };
    let Border::Path(cursor) = *border else {
        panic!("no cursor")
    };
    let rest = cursor.into_read(View::Live);
    assert!(follow(&world, &placement, &root(), rest.clone()).is_ok());
    world
        .rename(&root(), (ROOT, "a"), (ROOT, "other"), RenameMode::Replace)
        .unwrap();
    assert_eq!(
        refusal(follow(&world, &placement, &root(), rest)),
        Code::Stale
    );
}

#[test]
fn a_shadow_answers_neither_a_client_nor_the_state_machine() {
    let mut world = World::in_memory();
    let b = tree(&mut world);
    let placement = |inode: InodeId| u64::from(inode == b);
    let shard = Shard::of(&*world.kv, &placement, ROOT);
    let (view, inodes) = (View::Live, vec![ROOT, b]);
    assert_eq!(read::attrs(&shard, &inodes).unwrap().len(), 1);
    let stat = read::read(
        &shard,
        &root(),
        &Read::Stat { view, inodes },
        &no_capability,
    );
    assert_eq!(refusal(stat), Code::CrossDevice);
    let walked = read::resolve(&shard, &root(), b"/a/b/new", PathEnd::Name);
    assert_eq!(refusal(walked), Code::CrossDevice);
}
