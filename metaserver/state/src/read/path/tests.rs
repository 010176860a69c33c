use crate::testing::{World, on_both, refusal, root, user};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Read, ReadReply, Resolved, View};
use quarry_common::{Code, Result};

const ROOT: InodeId = InodeId::ROOT;

fn resolved(reply: Result<ReadReply>) -> Result<Resolved> {
    match reply? {
        ReadReply::Resolved(resolved) => Ok(resolved),
        other => panic!("{other:?}"),
    }
}

fn resolve(world: &World, base: InodeId, path: &str, follow: bool) -> Result<Resolved> {
    let path = path.as_bytes().to_vec();
    resolved(world.read(
        &root(),
        Read::Resolve {
            view: View::Live,
            base,
            path,
            follow,
        },
    ))
}

fn parent(world: &World, path: &str) -> Result<Resolved> {
    let path = path.as_bytes().to_vec();
    resolved(world.read(
        &root(),
        Read::ResolveParent {
            view: View::Live,
            base: ROOT,
            path,
        },
    ))
}

/// `/a/b/file`, `/link -> a/b`, `/a/up -> ../a/b/file`, `/abs -> /a`, `/loop -> loop`, `/gone -> none`
fn tree(world: &mut World) -> [InodeId; 3] {
    let a = world.mkdir(&root(), ROOT, "a", 0o755).unwrap().inode;
    let b = world.mkdir(&root(), a, "b", 0o755).unwrap().inode;
    let file = world.create(&root(), b, "file", 0o644).unwrap().inode;
    world.symlink(ROOT, "link", "a/b");
    world.symlink(a, "up", "../a/b/file");
    world.symlink(ROOT, "abs", "/a/");
    world.symlink(ROOT, "loop", "loop");
    world.symlink(ROOT, "gone", "none");
    [a, b, file]
}

#[test]
fn paths_lead_where_posix_says() {
    on_both(|world| {
        let [a, b, file] = tree(world);
        for (base, path, inode, parent, name) in [
            (ROOT, "/", ROOT, ROOT, ""),
            (ROOT, "", ROOT, ROOT, ""),
            (b, "", b, a, "b"),
            (b, "/a", a, ROOT, "a"),
            (ROOT, "a//b/./file", file, b, "file"),
            (ROOT, "/a/b/", b, a, "b"),
            (b, "../..", ROOT, ROOT, ""),
            (ROOT, "/../../a", a, ROOT, "a"),
            (b, "..", a, ROOT, "a"),
            (b, ".", b, a, "b"),
            (ROOT, "link/file", file, b, "file"),
            (ROOT, "link/../b", b, a, "b"),
            (ROOT, "link/", b, a, "b"),
            (ROOT, "a/up", file, b, "file"),
            (ROOT, "abs/b", b, a, "b"),
            (b, "/abs", a, ROOT, "a"),
        ] {
            let found = resolve(world, base, path, true).unwrap();
            assert_eq!(found.attr.unwrap().inode, inode, "{path}");
            assert_eq!(
                (found.parent.inode, &found.name[..]),
                (parent, name.as_bytes()),
                "{path}"
            );
        }
        let link = resolve(world, ROOT, "link", false).unwrap();
        assert_eq!((link.parent.inode, &link.name[..]), (ROOT, &b"link"[..]));
        assert_eq!(
            resolve(world, ROOT, "link/", false)
                .unwrap()
                .attr
                .unwrap()
                .inode,
            b
        );
    });
}

#[test]
fn paths_that_lead_nowhere_are_refused() {
    on_both(|world| {
        tree(world);
        for (path, code) in [
            ("none", Code::NotFound),
            ("none/a", Code::NotFound),
            ("gone", Code::NotFound),
            ("a/b/file/", Code::NotDirectory),
            ("a/b/file/x", Code::NotDirectory),
            ("a/b/file/..", Code::NotDirectory),
            ("a/up/", Code::NotDirectory),
            ("loop", Code::TooManySymlinks),
            ("a\0b", Code::Invalid),
            (&"x".repeat(256), Code::NameTooLong),
            (&"a/../".repeat(900), Code::NameTooLong),
        ] {
            assert_eq!(refusal(resolve(world, ROOT, path, true)), code, "{path}");
        }
        let error = resolve(world, ROOT, "/a/x/y", true).unwrap_err();
        assert_eq!(error.text, "'/a/x/y': there is no 'x' in directory 'a'");
    });
}

#[test]
fn forty_symbolic_links_are_followed_and_no_more() {
    let mut world = World::in_memory();
    world.create(&root(), ROOT, "0", 0o644).unwrap();
    for link in 1..=41 {
        world.symlink(ROOT, &link.to_string(), &(link - 1).to_string());
    }
    assert!(resolve(&world, ROOT, "40", true).is_ok());
    assert_eq!(
        refusal(resolve(&world, ROOT, "41", true)),
        Code::TooManySymlinks
    );
}

#[test]
fn the_parent_of_a_new_name_is_found_whether_the_name_exists_or_not() {
    on_both(|world| {
        let [_, b, file] = tree(world);
        for (path, inode, name) in [
            ("link/new", None, "new"),
            ("link/new/", None, "new"),
            ("/a/b/file", Some(file), "file"),
        ] {
            let found = parent(world, path).unwrap();
            assert_eq!(
                (found.parent.inode, &found.name[..]),
                (b, name.as_bytes()),
                "{path}"
            );
            assert_eq!(found.attr.map(|attr| attr.inode), inode, "{path}");
        }
        // The link itself, not what it leads to.
        let link = parent(world, "gone").unwrap();
        assert_eq!((link.parent.inode, &link.name[..]), (ROOT, &b"gone"[..]));
        assert_eq!(parent(world, "/").unwrap().name, b"");
        assert_eq!(refusal(parent(world, "a/..")), Code::Invalid);
        assert_eq!(refusal(parent(world, "none/x")), Code::NotFound);
        assert_eq!(refusal(parent(world, "a/b/file/")), Code::NotDirectory);
    });
}

#[test]
fn every_directory_on_the_way_must_be_searchable() {
    on_both(|world| {
        let closed = world.mkdir(&root(), ROOT, "closed", 0o600).unwrap().inode;
        world.mkdir(&root(), closed, "in", 0o777).unwrap();
        let ann = user(1000, &[1000]);
        let walk = |path: &str| {
            let path = path.as_bytes().to_vec();
            resolved(world.read(
                &ann,
                Read::Resolve {
                    view: View::Live,
                    base: ROOT,
                    path,
                    follow: true,
                },
            ))
        };
        assert!(walk("closed").is_ok());
        for path in ["closed/in", "closed/none", "closed/..", "closed/."] {
            assert_eq!(refusal(walk(path)), Code::AccessDenied, "{path}");
        }
    });
}
