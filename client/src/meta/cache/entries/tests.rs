//! Tests of the cached attributes and directory entries.

use super::*;
use std::time::Duration;

const DIR: InodeId = InodeId(1);
const FILE: InodeId = InodeId(7);

fn attr(version: u64) -> Attr {
    Attr {
        inode: FILE,
        mode: 0o644,
        links: 1,
        parent: DIR,
        data_version: Version(version),
        modified_at: Version(version),
        ..Attr::default()
    }
}

fn inode() -> Changes {
    Changes {
        inodes: vec![FILE],
        names: Vec::new(),
    }
}

fn names(names: &[&str]) -> Changes {
    let names = names.iter().map(|name| (DIR, name.as_bytes().to_vec()));
    Changes {
        inodes: Vec::new(),
        names: names.collect(),
    }
}

fn here(here: Changes) -> Watched {
    Watched {
        here,
        ..Watched::default()
    }
}

struct World {
    known: MetadataCache,
    now: Instant,
}

impl World {
    fn new() -> World {
        let (mut known, now) = (MetadataCache::default(), Instant::now());
        assert_eq!(known.generation(now), None, "there is no watch");
        known.handle_opened(now + Duration::from_secs(1));
        World { known, now }
    }

    fn generation(&self) -> CacheGeneration {
        self.known.generation(self.now).unwrap()
    }

    fn version(&self) -> Option<u64> {
        let attr = self.known.attr(FILE, self.now);
        attr.map(|attr| attr.data_version.0)
    }

    fn leads_to(&self, name: &str) -> Option<Option<u64>> {
        let found = self.known.name(DIR, name.as_bytes(), self.now);
        found.map(|inode| inode.map(|inode| inode.0))
    }

    fn answer(
        &mut self,
        sent_at: CacheGeneration,
        shown: &[Shown<'_>],
        watched: &Watched,
    ) -> Vec<OwnChange> {
        self.known.handle_reply(Some(sent_at), shown, watched).0
    }
}

#[test]
fn only_the_inodes_and_names_of_the_own_shard_are_cached() {
    let mut world = World::new();
    let remote = Attr {
        inode: InodeId::new(ShardId(1).slot(), 9),
        ..attr(1)
    };
    let shown = [
        Shown::Name(DIR, b"remote", Some(remote.inode)),
        Shown::Inode(remote.inode, Some(&remote)),
        Shown::Name(remote.inode, b"below", None),
    ];
    let sent_at = world.generation();
    world.answer(sent_at, &shown, &Watched::default());
    let (known, now) = (&world.known, world.now);
    assert_eq!(world.leads_to("remote"), Some(Some(remote.inode.0)));
    assert_eq!(known.attr(remote.inode, now), None);
    assert_eq!(known.name(remote.inode, b"below", now), None);
    assert_eq!(known.is_unchanged(sent_at, remote.inode, now), None);

    let mut other = MetadataCache::of_shard(ShardId(1));
    other.handle_opened(now + Duration::from_secs(1));
    assert_eq!(other.is_unchanged(sent_at, remote.inode, now), None);
    let own = other.generation(now).unwrap();
    assert_eq!(other.is_unchanged(own, remote.inode, now), Some(true));
}

#[test]
fn a_reply_that_was_in_flight_during_an_invalidation_is_not_cached() {
    let mut world = World::new();
    let attr = attr(1);
    let shown = [
        Shown::Inode(FILE, Some(&attr)),
        Shown::Name(DIR, b"a", Some(FILE)),
        Shown::Name(DIR, b"b", None),
    ];
    let sent_at = world.generation();
    world.known.handle_changed(&inode());
    world.answer(sent_at, &shown, &Watched::default());
    assert_eq!(world.version(), None);
    assert_eq!(world.leads_to("a"), Some(Some(7)));
    assert_eq!(world.leads_to("b"), Some(None), "there is none");
    assert_eq!(world.leads_to("c"), None);
    let sent_at = world.generation();
    assert_eq!(
        world.known.is_unchanged(sent_at, FILE, world.now),
        Some(true)
    );
    let since = Watched {
        since: names(&["a"]),
        ..Watched::default()
    };
    world.answer(sent_at, &shown, &since);
    assert_eq!(world.version(), Some(1));
    assert_eq!(world.leads_to("a"), None);
    world.known.handle_changed(&names(&["b"]));
    assert_eq!(world.leads_to("b"), None);
}

#[test]
fn nothing_is_cached_after_the_lease_or_without_a_stream() {
    let mut world = World::new();
    let attr = attr(1);
    let shown = [
        Shown::Inode(FILE, Some(&attr)),
        Shown::Name(DIR, b"a", Some(FILE)),
    ];
    let sent_at = world.generation();
    world.answer(sent_at, &shown, &Watched::default());
    world.now += Duration::from_secs(1);
    assert_eq!((world.version(), world.leads_to("a")), (None, None));
    world.known.handle_alive(world.now + Duration::from_secs(1));
    assert_eq!(world.version(), Some(1));
    let names = world.known.handle_lost();
    assert_eq!(names, [(DIR, vec![b"a"[..].into()])]);
    world.known.handle_alive(world.now + Duration::from_secs(9));
    assert_eq!(world.known.generation(world.now), None, "an old word");
    world
        .known
        .handle_opened(world.now + Duration::from_secs(1));
    // The request was sent during the first stream.
    world.answer(sent_at, &shown, &Watched::default());
    assert_eq!((world.version(), world.leads_to("a")), (None, None));
    assert_eq!(world.known.is_unchanged(sent_at, FILE, world.now), None);
}

#[test]
fn the_cache_is_disabled_while_a_mutation_is_in_doubt() {
    let mut world = World::new();
    let attr = attr(1);
    let shown = [Shown::Inode(FILE, Some(&attr))];
    world.answer(world.generation(), &shown, &Watched::default());
    world.known.handle_in_doubt();
    world.known.handle_alive(world.now + Duration::from_secs(1));
    assert_eq!(
        (world.version(), world.known.generation(world.now)),
        (None, None)
    );
    world.known.handle_lost();
    let until = world.now + Duration::from_secs(1);
    world.known.handle_opened(until);
    world.answer(world.generation(), &shown, &Watched::default());
    assert_eq!(world.version(), Some(1));
}

#[test]
fn own_changes_stay_cached_from_version_to_version() {
    let mut world = World::new();
    let (first, second, third) = (attr(1), attr(2), attr(3));
    let sent_at = world.generation();
    world.answer(
        sent_at,
        &[Shown::Inode(FILE, Some(&first))],
        &Watched::default(),
    );
    let shown = [Shown::Inode(FILE, Some(&second))];
    let sent_at = world.generation();
    let own = world.answer(sent_at, &shown, &here(inode()));
    let contents = Some((Version(1), Version(2)));
    let change = OwnChange {
        inode: FILE,
        contents,
    };
    assert_eq!((own, world.version()), (vec![change], Some(2)));
    // Another client's change came first.
    let sent_at = world.generation();
    world.known.handle_changed(&inode());
    let shown = [Shown::Inode(FILE, Some(&third))];
    assert_eq!(world.answer(sent_at, &shown, &Watched::default()), []);
    assert_eq!(world.version(), None);
}

#[test]
fn changes_from_before_the_stream_opened_are_invalidated_too() {
    let mut world = World::new();
    let attr = attr(1);
    let sent_at = world.generation();
    world.answer(
        sent_at,
        &[Shown::Inode(FILE, Some(&attr))],
        &Watched::default(),
    );
    let (own, _) = world.known.handle_reply(None, &[], &here(inode()));
    assert_eq!((own.len(), world.version()), (1, None));
}

#[test]
fn a_renamed_entry_keeps_its_inode() {
    let mut world = World::new();
    let led = [
        Shown::Name(DIR, b"a", Some(InodeId(1))),
        Shown::Name(DIR, b"b", Some(InodeId(2))),
    ];
    let sent_at = world.generation();
    world.answer(sent_at, &led, &Watched::default());
    let [a, b, c] = [b"a", b"b", b"c"].map(|name| (DIR, &name[..]));
    let moved = |from, to| Shown::Moved { from, to };
    let exchanged = [moved(a, b), moved(b, a)];
    world.answer(world.generation(), &exchanged, &here(names(&["a", "b"])));
    assert_eq!(world.leads_to("a"), Some(Some(2)));
    assert_eq!(world.leads_to("b"), Some(Some(1)));
    world.answer(world.generation(), &[moved(a, c)], &here(names(&["a"])));
    assert_eq!(world.leads_to("a"), None);
    assert_eq!(world.leads_to("c"), Some(Some(2)));
    // Another client has replaced the source, and that invalidation is still in flight.
    let sent_at = world.generation();
    world.answer(sent_at, &[moved(c, a)], &here(names(&["a"])));
    assert_eq!(world.leads_to("a"), None);
    // Renaming an uncached name caches nothing.
    world.answer(world.generation(), &[moved(a, b)], &here(names(&["b"])));
    assert_eq!(world.leads_to("b"), None);
}

#[test]
fn evicted_names_are_reported() {
    let mut world = World::new();
    let mut gone = 0;
    for number in 0..3 * NAMES_MAX as u32 {
        let name = number.to_be_bytes();
        let (sent_at, shown) = (world.generation(), [Shown::Name(DIR, &name, None)]);
        let (_, names) = world
            .known
            .handle_reply(Some(sent_at), &shown, &Watched::default());
        gone += names.iter().map(|(_, names)| names.len()).sum::<usize>();
    }
    assert_eq!(gone, NAMES_MAX);
    let left = world.known.handle_lost();
    assert_eq!(
        left.iter().map(|(_, names)| names.len()).sum::<usize>(),
        2 * NAMES_MAX
    );
}

fn dir(size: u64) -> Attr {
    Attr {
        inode: DIR,
        kind: FileKind::Directory,
        size,
        ..attr(1)
    }
}

/// Reports that this client has changed the given names, after which the directory has `size` entries.
fn changed(changed: &[&str], size: u64) -> Watched {
    Watched {
        here: Changes {
            inodes: vec![DIR],
            ..names(changed)
        },
        after: vec![dir(size)],
        ..Watched::default()
    }
}

#[test]
fn a_directory_is_complete_while_all_its_names_are_cached() {
    let mut world = World::new();
    let is_complete = |world: &World| world.known.is_complete(DIR, world.now);
    assert!(!is_complete(&world));
    let (empty, file) = (dir(0), attr(1));
    let shown = [Shown::Inode(DIR, Some(&empty))];
    world.answer(world.generation(), &shown, &Watched::default());
    assert!(is_complete(&world));
    let made = [
        Shown::Name(DIR, b"a", Some(FILE)),
        Shown::Inode(FILE, Some(&file)),
    ];
    world.answer(world.generation(), &made, &changed(&[], 1));
    assert!(is_complete(&world));
    let [a, b] = [b"a", b"b"].map(|name| (DIR, &name[..]));
    let moved = [Shown::Moved { from: a, to: b }, Shown::Left(a.0, a.1)];
    world.answer(world.generation(), &moved, &changed(&["a"], 1));
    assert!(is_complete(&world));
    assert_eq!(world.leads_to("a"), Some(None));
    let entries = world.known.entries(DIR, 1, world.now).unwrap();
    assert_eq!(entries.len(), 1);
    assert_eq!((&entries[0].name[..], entries[0].inode), (b.1, FILE));
    assert_eq!(world.known.entries(DIR, 0, world.now), None, "too many");
    // Another client has created an entry, and that invalidation is still in flight.
    let removed = [Shown::Name(DIR, b"b", None)];
    world.answer(world.generation(), &removed, &changed(&["b"], 1));
    assert!(!is_complete(&world));
    world.answer(world.generation(), &made, &Watched::default());
    assert!(is_complete(&world), "that was all");
    // The reply omits the changed attributes, so no invalidation would report new names.
    let inodes = vec![DIR];
    let itself = Changes {
        inodes,
        ..names(&[])
    };
    world.answer(world.generation(), &[], &here(itself));
    assert!(!is_complete(&world));
}

#[test]
fn an_overtaken_rename_still_invalidates_its_source() {
    let mut world = World::new();
    let [a, b] = [b"a", b"b"].map(|name| (DIR, &name[..]));
    let led = [Shown::Name(DIR, b"a", Some(FILE))];
    world.answer(world.generation(), &led, &Watched::default());
    let moved = [Shown::Moved { from: a, to: b }, Shown::Left(a.0, a.1)];
    world.answer(world.generation(), &moved, &Watched::default());
    assert_eq!((world.leads_to("a"), world.leads_to("b")), (None, None));
}

#[test]
fn a_new_entry_at_the_source_of_a_rename_is_not_moved() {
    let [a, b] = [b"a", b"b"].map(|name| (DIR, &name[..]));
    let moved = [Shown::Moved { from: a, to: b }, Shown::Left(a.0, a.1)];
    let (old, new) = (InodeId(1), InodeId(2));
    for is_told in [true, false] {
        let mut world = World::new();
        let led = [Shown::Name(a.0, a.1, Some(old))];
        world.answer(world.generation(), &led, &Watched::default());
        // The entry is renamed, another client reuses its name, and a lookup of that overtakes the reply.
        let sent_at = world.generation();
        if is_told {
            world.known.handle_changed(&names(&["a"]));
        }
        let found = [Shown::Name(a.0, a.1, Some(new))];
        world.answer(world.generation(), &found, &Watched::default());
        let watched = Watched {
            here: names(&["a"]),
            since: if is_told { Changes::default() } else { names(&["a"]) },
            ..Watched::default()
        };
        world.answer(sent_at, &moved, &watched);
        assert_eq!(world.leads_to("b"), None, "{is_told}");
    }
}

#[test]
fn a_directory_is_not_complete_during_a_removal() {
    let mut world = World::new();
    let dir = |size| Attr {
        inode: DIR,
        kind: FileKind::Directory,
        size,
        ..Attr::default()
    };
    let (here, sent_at) = (dir(1), world.generation());
    let shown = [
        Shown::Inode(DIR, Some(&here)),
        Shown::Name(DIR, b"old", Some(FILE)),
    ];
    let nothing = Watched::default();
    world.known.handle_reply(Some(sent_at), &shown, &nothing);
    assert!(world.known.is_complete(DIR, world.now));
    // The entry was removed without an invalidation yet, and only the directory's attributes show a new one.
    world.known.begin_removal(&[DIR, DIR]);
    assert!(!world.known.is_complete(DIR, world.now));
    world.known.end_removal(&[DIR]);
    assert!(!world.known.is_complete(DIR, world.now));
    world.known.end_removal(&[DIR]);
    assert!(world.known.is_complete(DIR, world.now));
}

#[test]
fn a_lookup_that_overtakes_a_rename_does_not_tell_what_has_moved() {
    for (found, expected) in [
        (None, None),
        (Some(InodeId(8)), None),
        (Some(FILE), Some(Some(7))),
    ] {
        let (mut world, nothing) = (World::new(), Watched::default());
        let sent_at = world.generation();
        world.answer(sent_at, &[Shown::Name(DIR, b"a", Some(FILE))], &nothing);
        world.known.begin_removal(&[DIR]);
        world.answer(sent_at, &[Shown::Name(DIR, b"a", found)], &nothing);
        let (from, to) = ((DIR, &b"a"[..]), (DIR, &b"b"[..]));
        world.answer(sent_at, &[Shown::Moved { from, to }], &here(names(&["a"])));
        assert_eq!(world.leads_to("b"), expected);
    }
}

#[test]
fn a_reply_that_crosses_a_return_is_not_cached() {
    for others in [0, RELEASED_MAX, 3 * RELEASED_MAX] {
        let (mut world, attr) = (World::new(), attr(1));
        let shown = [
            Shown::Inode(FILE, Some(&attr)),
            Shown::Name(DIR, b"a", None),
        ];
        let before = world.generation();
        assert!(world.known.release(FILE, None) && world.known.release(DIR, Some(b"a")));
        for other in 0..others as u64 {
            world.known.release(InodeId(100 + other), None);
        }
        world.answer(before, &shown, &Watched::default());
        assert_eq!((world.version(), world.leads_to("a")), (None, None));
        let is_unchanged = |inode| world.known.is_unchanged(before, inode, world.now);
        assert_eq!(
            [FILE, DIR].map(is_unchanged),
            [false, others <= RELEASED_MAX].map(Some)
        );
        world.answer(world.generation(), &shown, &Watched::default());
        assert!(!world.known.release(FILE, None) && !world.known.release(DIR, Some(b"a")));
    }
}

#[test]
fn a_large_machine_caches_more_names() {
    let names = [Computer::SMALL, Computer::LARGE].map(|machine| Capacity::of(machine).0);
    assert_eq!(names, [1 << 17, 1 << 18]);
}

#[test]
fn a_cached_name_that_an_overtaken_reply_drops_is_reported_as_evicted() {
    let mut world = World::new();
    let shown = [b"old", b"new"].map(|name| Shown::Name(DIR, name, Some(FILE)));
    world.answer(world.generation(), &shown[..1], &Watched::default());
    let overtaken = Watched {
        since: names(&["old", "new"]),
        ..Watched::default()
    };
    let sent_at = Some(world.generation());
    let (_, evicted) = world.known.handle_reply(sent_at, &shown, &overtaken);
    assert_eq!(world.known.handle_lost(), Names::new());
    assert_eq!(evicted, [(DIR, vec![Box::from(&b"old"[..])])]);
}
