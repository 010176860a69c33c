//! Tests of which clients are notified of a change, and when the mutation is answered.

use super::reclaim::SWEEP_STEP;
use super::*;
use quarry_common::ids::{Gid, Uid, Version};
use quarry_common::limits::WATCHED_MAX;
use quarry_common::time::Nanos;
use quarry_metaserver_state::format::records::InodeRecord;
use std::time::Duration;

const DIR: InodeId = InodeId(1);

fn request(number: u64) -> Request {
    (SessionId(1), RequestNumber(number))
}

fn name(text: &str) -> Touched {
    Touched::Name(keys::dentry(DIR, text.as_bytes()).into())
}

fn shown(text: &str) -> Shown<'_> {
    Shown::Name(DIR, text.as_bytes(), None)
}

fn inode(number: u64) -> Shown<'static> {
    Shown::Inode(InodeId(number), None)
}

fn ran(number: u64, touched: &[Touched]) -> Vec<AppliedCommand> {
    vec![AppliedCommand {
        request: Some(request(number)),
        touched: touched.to_vec(),
    }]
}

fn changed(push: Option<Option<Push>>) -> (u64, Changes) {
    match push {
        Some(Some(Push::Changed { number, changes })) => (number, changes),
        other => panic!("{other:?}"),
    }
}

struct World {
    watches: InvalidationTable,
    now: Instant,
}

impl World {
    fn new() -> World {
        World {
            watches: InvalidationTable::default(),
            now: Instant::now(),
        }
    }

    fn open(&mut self) -> InvalidationStreamId {
        self.watches.open(Arc::default())
    }

    fn show(&mut self, watch: InvalidationStreamId, things: &[Shown<'_>]) {
        let point = self.watches.point();
        let since = self.watches.handle_shown(watch, point, things);
        assert_eq!(since, Some(Changes::default()));
    }

    /// Applies a mutation. Returns its receiver if the reply still has to wait.
    fn run(
        &mut self,
        watch: Option<InvalidationStreamId>,
        number: u64,
        touched: &[Touched],
    ) -> Option<InvalidationsAcked> {
        self.watches.begin(watch, request(number));
        self.watches.handle_ran(ran(number, touched), self.now);
        let told = self.watches.told(request(number));
        told.filter(|told| told.has_changed().is_ok())
    }
}

#[test]
fn a_mutation_waits_until_all_caching_clients_acknowledge_or_disconnect() {
    let mut world = World::new();
    let [one, two, other] = [(); 3].map(|()| world.open());
    world.show(one, &[inode(7), shown("a")]);
    world.show(two, &[inode(7)]);
    world.show(other, &[inode(8), shown("b")]);
    let told = world.run(None, 1, &[Touched::Inode(InodeId(7)), name("a")]);
    let told = told.expect("two clients need invalidations");
    let (number, changes) = changed(world.watches.next(one, world.now));
    let expected = Changes {
        inodes: vec![InodeId(7)],
        names: vec![(DIR, b"a".to_vec())],
    };
    assert_eq!(changes, expected);
    assert_eq!(world.watches.next(other, world.now), Some(None));
    let reply = PushReply::Told(number);
    assert!(world.watches.handle_reply(one, reply, world.now));
    assert!(told.has_changed().is_ok(), "one ack is outstanding");
    world.watches.end(two);
    assert!(told.has_changed().is_err());
    // After an invalidation, a client gets no further ones until it reads the item again.
    let again = world.run(None, 2, &[Touched::Inode(InodeId(7)), name("a")]);
    assert!(again.is_none());
}

#[test]
fn the_requesting_client_gets_its_invalidations_only_in_the_reply() {
    let mut world = World::new();
    let own = world.open();
    world.show(own, &[inode(7), shown("a")]);
    let touched = [Touched::Inode(InodeId(7)), name("a"), name("b")];
    assert!(world.run(Some(own), 1, &touched).is_none());
    assert_eq!(world.watches.next(own, world.now), Some(None));
    let watched = world.watches.finish(request(1), &[inode(7)]).unwrap();
    assert_eq!(watched.here.inodes, [InodeId(7)]);
    assert_eq!(watched.here.names, [(DIR, b"a".to_vec())]);
    assert!(watched.since.is_empty());
    // The items in the reply become interests again.
    assert!(world.run(None, 2, &[Touched::Inode(InodeId(7))]).is_some());
}

#[test]
fn a_mutation_waits_for_a_client_that_is_changing_the_same_item() {
    let mut world = World::new();
    let own = world.open();
    let touched = [Touched::Inode(InodeId(7)), name("a")];
    world.show(own, &[inode(7), shown("a")]);
    assert!(world.run(Some(own), 1, &touched).is_none());
    // The client has not received the reply to its own mutation, and still uses the old entries.
    let told = world.run(None, 2, &touched).expect("must invalidate");
    let watched = world.watches.finish(request(1), &[inode(7)]).unwrap();
    assert_eq!(watched.since.inodes, [InodeId(7)]);
    let (number, _) = changed(world.watches.next(own, world.now));
    assert!(told.has_changed().is_ok());
    assert!(
        world
            .watches
            .handle_reply(own, PushReply::Told(number), world.now)
    );
    assert!(told.has_changed().is_err());
    assert!(world.run(None, 3, &touched).is_none());
}

#[test]
fn a_second_mutation_waits_for_a_client_that_has_not_acknowledged_the_first() {
    let mut world = World::new();
    let watch = world.open();
    world.show(watch, &[inode(7)]);
    let touched = [Touched::Inode(InodeId(7))];
    let first = world.run(None, 1, &touched).unwrap();
    let (number, _) = changed(world.watches.next(watch, world.now));
    let second = world.run(None, 2, &touched).expect("it is still cached");
    let told = |number| PushReply::Told(number);
    assert!(world.watches.handle_reply(watch, told(number), world.now));
    assert!(first.has_changed().is_err() && second.has_changed().is_ok());
    let (number, _) = changed(world.watches.next(watch, world.now));
    assert!(world.watches.handle_reply(watch, told(number), world.now));
    assert!(second.has_changed().is_err());
    assert!(world.watches.unacked_keys.is_empty());
    assert!(world.run(None, 3, &touched).is_none());
}

#[test]
fn items_that_change_during_a_read_are_listed_in_its_reply() {
    let mut world = World::new();
    let watch = world.open();
    let point = world.watches.point();
    assert!(world.run(None, 1, &[Touched::Inode(InodeId(7))]).is_none());
    let things = [inode(7), inode(8)];
    let since = world.watches.handle_shown(watch, point, &things);
    assert_eq!(since.unwrap().inodes, [InodeId(7)]);
    // The list of recent changes overflows, so every item counts as changed.
    let many: Vec<Touched> = (100..100 + RECENT_MAX as u64)
        .map(|number| Touched::Inode(InodeId(number)))
        .collect();
    world.run(None, 2, &many);
    let since = world.watches.handle_shown(watch, point, &things);
    assert_eq!(since.unwrap().inodes, [InodeId(7), InodeId(8)]);
}

#[test]
fn a_concurrent_retry_also_waits_and_a_cached_reply_has_unknown_changes() {
    let mut world = World::new();
    let [own, other] = [(); 2].map(|()| world.open());
    world.show(other, &[inode(7)]);
    let first = world.run(Some(own), 1, &[Touched::Inode(InodeId(7))]);
    world.watches.begin(Some(own), request(1));
    let second = world.watches.told(request(1)).unwrap();
    assert!(second.has_changed().is_ok() && first.is_some());
    assert!(world.watches.finish(request(1), &[]).is_some());
    assert!(world.watches.finish(request(1), &[]).is_some());
    assert!(world.watches.in_flight.is_empty());
    // A retry that is answered from the reply cache.
    world.watches.begin(Some(own), request(1));
    assert!(world.watches.told(request(1)).is_none());
    assert_eq!(world.watches.finish(request(1), &[]), None);
}

#[test]
fn a_stream_that_pings_but_does_not_acknowledge_times_out() {
    let mut world = World::new();
    let watch = world.open();
    world.show(watch, &[inode(7)]);
    let told = world.run(None, 1, &[Touched::Inode(InodeId(7))]).unwrap();
    changed(world.watches.next(watch, world.now));
    let ping = PushReply::Ping(1);
    let soon = world.now + INVALIDATION_TIMEOUT;
    assert!(world.watches.handle_reply(watch, ping, soon));
    let late = soon + Duration::from_millis(1);
    assert!(!world.watches.handle_reply(watch, ping, late));
    world.watches.end_all();
    assert!(told.has_changed().is_err());
    assert_eq!(world.watches.next(watch, late), None);
    assert_ne!(world.open(), watch);
}

#[test]
fn interests_are_bounded_and_end_with_their_stream() {
    let mut world = World::new();
    let [kept, greedy] = [(); 2].map(|()| world.open());
    world.show(kept, &[inode(1)]);
    let things: Vec<Shown<'_>> = (0..=WATCHED_MAX as u64).map(inode).collect();
    let point = world.watches.point();
    let refused = world.watches.handle_shown(greedy, point, &things);
    assert_eq!(refused, None, "the client must drop its cache");
    let told = world.run(None, 1, &[Touched::Inode(InodeId(7))]);
    assert!(told.is_some(), "its lease has not expired");
    world.watches.end(greedy);
    assert_eq!(world.watches.live, 1);
    let shown = world.watches.handle_shown(greedy, point, &things[..1]);
    assert_eq!(shown, None);
}

#[test]
fn a_mutation_waits_until_the_previous_leaders_cache_leases_expire() {
    let mut world = World::new();
    world.watches.handle_lead();
    assert!(
        world.run(None, 1, &[]).is_none(),
        "no cacheable item changed"
    );
    let told = world.run(None, 2, &[Touched::Inode(InodeId(7))]);
    let told = told.expect("any client may have it cached");
    // The retry of a mutation that the previous leader applied.
    world.watches.begin(None, request(4));
    let again = world.watches.told(request(4)).unwrap();
    world.watches.handle_last_leader_over();
    assert!(told.has_changed().is_err(), "the wait is over");
    assert!(again.has_changed().is_err());
    assert!(world.watches.told(request(4)).is_none());
    assert!(world.run(None, 3, &[Touched::Inode(InodeId(7))]).is_none());
}

#[test]
fn an_access_time_change_notifies_all_clients_but_the_reader() {
    let mut world = World::new();
    let [reader, other] = [(); 2].map(|()| world.open());
    world.show(reader, &[inode(7)]);
    world.show(other, &[inode(7)]);
    let before = world.watches.point();
    world
        .watches
        .handle_read(Some(reader), &[InodeId(7)], world.now);
    assert_eq!(world.watches.next(reader, world.now), Some(None));
    let (_, changes) = changed(world.watches.next(other, world.now));
    assert_eq!(changes.inodes, [InodeId(7)]);
    // A reply that was built earlier has the old access time.
    let since = world.watches.handle_shown(other, before, &[inode(7)]);
    assert_eq!(since.unwrap().inodes, [InodeId(7)]);
    // The reader keeps its interest.
    assert!(world.run(None, 1, &[Touched::Inode(InodeId(7))]).is_some());
}

#[test]
fn a_retry_is_detected_while_an_earlier_attempt_is_in_flight() {
    let mut world = World::new();
    world.watches.begin(None, request(1));
    assert!(!world.watches.is_asked_again(request(1)));
    world.watches.begin(None, request(1));
    assert!(world.watches.is_asked_again(request(1)));
    world.watches.finish(request(1), &[]);
    assert!(!world.watches.is_asked_again(request(1)));
}

#[test]
fn directory_attributes_are_not_cached_while_invalidations_are_outstanding() {
    let mut world = World::new();
    let watch = world.open();
    world.show(watch, &[shown("a")]);
    world.run(None, 1, &[name("a")]).expect("must invalidate");
    let attr = |kind| {
        let (owner, group) = (Uid(0), Gid(0));
        let record = InodeRecord::new(kind, 0o700, owner, group, Version(1), Nanos(0));
        record.attr(DIR, None)
    };
    let (dir, file) = (attr(FileKind::Directory), attr(FileKind::File));
    let [dir, file] = [&dir, &file].map(|attr| [Shown::Inode(attr.inode, Some(attr))]);
    let point = world.watches.point();
    let not_kept = world.watches.handle_shown(watch, point, &dir).unwrap();
    assert_eq!(not_kept.inodes, [DIR]);
    world.show(watch, &file);
    let (number, _) = changed(world.watches.next(watch, world.now));
    let not_kept = world.watches.handle_shown(watch, point, &dir).unwrap();
    assert_eq!(not_kept.inodes, [DIR]);
    let heard = PushReply::Told(number);
    assert!(world.watches.handle_reply(watch, heard, world.now));
    world.show(watch, &dir);
}

/// A table with 5,000 clients that together fill a budget of 100 interests each.
fn full_table() -> (World, Vec<InvalidationStreamId>) {
    let mut world = World::new();
    world.watches.budget = Budget::new(5_000 * 100);
    let things: Vec<Shown<'_>> = (0..100).map(inode).collect();
    let streams: Vec<_> = (0..5_000).map(|_| world.open()).collect();
    for stream in &streams {
        world.show(*stream, &things);
    }
    (world, streams)
}

/// Shows a new client up to `wanted` inodes, and returns how many it had when its stream ended, if it did.
fn cached_by_a_busy_client(world: &mut World, wanted: u64) -> u64 {
    let busy = world.open();
    for first in (0..wanted).step_by(100) {
        let page: Vec<Shown<'_>> = (first..first + 100).map(inode).collect();
        let point = world.watches.point();
        if world.watches.handle_shown(busy, point, &page).is_none() {
            return first;
        }
        assert!(world.watches.live <= world.watches.budget.limit);
    }
    wanted
}

fn ping_until_idle(world: &mut World, streams: &[InvalidationStreamId]) {
    for now in [world.now, world.now + IDLE_AFTER] {
        for stream in streams {
            assert!(world.watches.handle_reply(*stream, PushReply::Ping(1), now));
        }
    }
}

#[test]
fn a_busy_client_takes_the_share_of_idle_clients_that_keep_their_streams() {
    let (mut world, streams) = full_table();
    ping_until_idle(&mut world, &streams);
    let active = streams[4_999];
    world.show(active, &[inode(0)]);
    assert_eq!(cached_by_a_busy_client(&mut world, 200_000), 200_000);
    let streams = &mut world.watches.watches;
    streams.retain(|_, stream| !stream.is_revoked);
    assert!(streams.contains_key(&active));
    assert!(streams.len() > 2_950, "only {} are left", streams.len());
}

#[test]
fn a_busy_client_takes_the_share_of_clients_that_suspended_their_streams() {
    let (mut world, streams) = full_table();
    for stream in streams {
        world.watches.end(stream);
    }
    assert!(world.watches.interests.len() <= RECENT_MAX);
    assert_eq!(cached_by_a_busy_client(&mut world, 200_000), 200_000);
}

#[test]
fn among_busy_clients_the_largest_cache_is_evicted() {
    let (mut world, _) = full_table();
    assert!(cached_by_a_busy_client(&mut world, 200_000) <= 100);
    let streams = world.watches.watches.values();
    assert!(streams.filter(|stream| !stream.is_revoked).count() >= 4_999);
}

#[test]
fn an_evicted_cache_gets_no_lease_and_delays_mutations_until_its_stream_ends() {
    let mut world = World::new();
    world.watches.budget = Budget::new(3);
    let [evicted, other] = [(); 2].map(|()| world.open());
    world.show(evicted, &[inode(1), inode(2), inode(3)]);
    let touched = |number| [Touched::Inode(InodeId(number))];
    let before = world.run(None, 1, &touched(1)).unwrap();
    world.show(evicted, &[inode(4)]);
    world.show(other, &[inode(5)]);
    world.watches.handle_alive(evicted, 1);
    assert_eq!(world.watches.next(evicted, world.now), None);
    let after = world.run(None, 2, &touched(2)).expect("it is still cached");
    assert!(before.has_changed().is_ok());
    assert!(world.run(None, 3, &touched(9)).is_none());
    world.watches.end(evicted);
    assert!(before.has_changed().is_err() && after.has_changed().is_err());
    assert_eq!((world.watches.live, world.watches.revoked), (1, 0));
}

#[test]
fn a_deposed_leader_delays_its_replies_until_its_cache_leases_expire() {
    let World { mut watches, now } = World::new();
    watches.handle_deposed(now);
    assert_eq!(watches.untracked_for(now), None, "nothing was cached");
    watches.open(Arc::default());
    for _ in 0..2 {
        watches.handle_deposed(now);
        assert!(watches.untracked_for(now) > Some(INVALIDATION_LEASE));
    }
    assert_eq!(watches.untracked_for(now + INVALIDATION_TIMEOUT), None);
}

#[test]
fn the_entries_of_an_ended_stream_are_swept_in_bounded_steps() {
    let mut world = World::new();
    let [kept, ended] = [(); 2].map(|()| world.open());
    world.show(kept, &[inode(1)]);
    world.show(ended, &Vec::from_iter((0..50_000).map(inode)));
    world.run(None, 1, &[Touched::Inode(InodeId(2))]);
    changed(world.watches.next(ended, world.now));
    world.run(None, 2, &[Touched::Inode(InodeId(3))]);
    let mut before = world.watches.interests.len();
    world.watches.end(ended);
    assert!(world.watches.unacked_keys.is_empty());
    while before > RECENT_MAX + 1 {
        let left = world.watches.interests.len();
        assert!((1..=SWEEP_STEP).contains(&(before - left)));
        before = left;
        world
            .watches
            .handle_reply(kept, PushReply::Ping(1), world.now);
    }
    assert!(world.run(None, 3, &[Touched::Inode(InodeId(1))]).is_some());
}

#[test]
fn the_sweep_keeps_up_with_clients_that_come_and_go() {
    let mut world = World::new();
    let things = Vec::from_iter((0..1_000).map(inode));
    let mut streams = VecDeque::new();
    for _ in 0..400 {
        let stream = world.open();
        world.show(stream, &things);
        streams.push_back(stream);
        if streams.len() > 100 {
            world.watches.end(streams.pop_front().unwrap());
        }
        assert!(world.watches.interests.len() < 115_000 + RECENT_MAX);
    }
}

#[test]
fn a_shard_gives_back_its_borrowed_budget_at_a_ping_or_with_the_leadership() {
    let (mut one, mut two) = (World::new(), World::new());
    one.watches.budget = Budget::new(4);
    two.watches.budget = one.watches.share_budget();
    let (large, small) = (one.open(), two.open());
    one.show(large, &[1, 2, 3, 4].map(inode));
    two.show(small, &[inode(5)]);
    one.watches.handle_reply(large, PushReply::Ping(1), one.now);
    assert_eq!((one.watches.live, two.watches.live), (0, 1));
    two.watches.end_all();
    assert_eq!([one, two].map(|of| of.watches.budget.allowance()), [4, 4]);
}

fn names(texts: &[&str]) -> Changes {
    let names = texts.iter().map(|text| (DIR, text.as_bytes().to_vec()));
    Changes {
        inodes: Vec::new(),
        names: names.collect(),
    }
}

#[test]
fn a_return_spares_items_that_were_kept_or_shown_again() {
    let mut world = World::new();
    let (stream, all) = (world.open(), ["returned", "kept", "crossed", "changed"]);
    world.show(stream, &all.map(shown));
    world.watches.handle_offer(stream, 7, &names(&all));
    world.show(stream, &[shown("crossed")]);
    assert!(world.run(None, 1, &[name("changed")]).is_some());
    world.watches.handle_confirmed(stream, 7, &names(&["kept"]));
    assert_eq!(world.watches.live, 2 + 1, "two names and their directory");
    let waits = all.map(|text| world.run(None, 2, &[name(text)]).is_some());
    assert_eq!(waits, [false, true, true, true]);
}

#[test]
fn a_late_or_repeated_step_of_a_return_ends_no_interest() {
    let mut world = World::new();
    let [stream, next] = [(); 2].map(|()| world.open());
    world.watches.handle_offer(stream, 7, &names(&["a"]));
    world.show(stream, &[shown("a")]);
    world.show(next, &[shown("a")]);
    world.watches.handle_offer(stream, 8, &names(&["a"]));
    world.watches.handle_confirmed(stream, 7, &names(&[]));
    world.watches.handle_confirmed(next, 8, &names(&[]));
    assert_eq!(
        world.watches.live,
        2 * 2,
        "each has a name and its directory"
    );
}

#[test]
#[ignore = "a measurement, which needs a process of its own"]
fn bytes_per_registration() {
    let resident = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "RssAnon:");
        words.nth(1).unwrap().parse::<usize>().unwrap() << 10
    };
    let (mut world, before) = (World::new(), resident());
    for mount in 0..300 {
        let stream = world.open();
        for file in mount * 3_000..(mount + 1) * 3_000 {
            world.show(stream, &[inode(file), shown(&file.to_string())]);
        }
    }
    let count = world.watches.live;
    println!(
        "{count} registrations of {} bytes",
        (resident() - before) / count
    );
}

#[test]
fn a_chain_of_renames_waits_for_the_first_and_other_names_do_not() {
    let mut world = World::new();
    let slow = world.open();
    world.show(slow, &[shown("0")]);
    let mut last = None;
    for from in 0..20_000_u64 {
        last = world.run(
            None,
            from,
            &[from, from + 1].map(|at| name(&at.to_string())),
        );
    }
    let last = last.expect("the first name is still cached");
    assert!(world.run(None, 20_000, &[name("a"), name("b")]).is_none());
    let (number, changes) = changed(world.watches.next(slow, world.now));
    assert_eq!(changes.names, [(DIR, b"0".to_vec())]);
    world
        .watches
        .handle_reply(slow, PushReply::Told(number), world.now);
    assert!(last.has_changed().is_err());
}

#[test]
fn an_eviction_names_only_cached_items_and_keeps_them_registered() {
    let mut world = World::new();
    let (client, touched) = (world.open(), [name("a"), name("b")]);
    world.show(client, &[shown("a")]);
    let acked = world.watches.handle_prepared(&touched, world.now).unwrap();
    let Some(Some(Push::Evict(items))) = world.watches.next(client, world.now) else {
        panic!("no eviction was sent");
    };
    assert_eq!(items.names, [(DIR, b"a".to_vec())]);
    assert!(acked.has_changed().is_ok());
    let late = world.now + 2 * INVALIDATION_TIMEOUT;
    assert!(!world.watches.handle_reply(client, PushReply::Ping(1), late));
    assert!(world.watches.handle_reply(client, PushReply::Evicted, late));
    assert!(acked.has_changed().is_err());
    assert!(world.run(None, 1, &touched).is_some());
}

#[test]
fn an_item_stays_registered_when_its_authors_replies_are_reordered() {
    let mut world = World::new();
    let (author, touched) = (world.open(), [Touched::Inode(InodeId(7))]);
    world.show(author, &[inode(7)]);
    for number in [1, 2] {
        world.run(Some(author), number, &touched);
    }
    for number in [2, 1] {
        world.watches.finish(request(number), &[inode(7)]).unwrap();
    }
    assert!(world.run(None, 3, &touched).is_some());
}

#[test]
fn an_adoption_takes_missing_names_from_others_and_leaves_the_holders_cache() {
    let mut world = World::new();
    let [holder, other, old] = [(); 3].map(|()| world.open());
    world.watches.handle_old_client(old);
    for stream in [holder, other] {
        world.show(stream, &[shown("missing"), inode(7)]);
    }
    let (files, now, before) = ([InodeId(7)], world.now, world.watches.point());
    world.watches.begin(Some(holder), request(1));
    let acked = world
        .watches
        .evict_elsewhere(request(1), (DIR, &files), now);
    assert_eq!(world.watches.next(holder, now), Some(None));
    let (number, changes) = changed(world.watches.next(other, now));
    assert_eq!(changes.inodes, files);
    assert_eq!(changes.names, [(DIR, ALL_NAMES.to_vec())]);
    assert!(acked.has_changed().is_ok());
    world
        .watches
        .handle_reply(other, PushReply::Told(number), now);
    assert!(acked.has_changed().is_err());

    let late = world.watches.handle_shown(other, before, &[shown("late")]);
    assert_eq!(
        late,
        Some(names(&["late"])),
        "a read from before must not be cached"
    );
    assert!(!world.watches.is_cached_elsewhere(request(1), DIR, &files));
    world.show(old, &[shown("missing")]);
    assert!(world.watches.is_cached_by_old_client(request(1), DIR));
    let acked = world
        .watches
        .evict_elsewhere(request(1), (DIR, &files), now);
    assert_eq!(world.watches.next(old, now), None);
    assert!(acked.has_changed().is_ok());
    world.watches.end(old);
    assert!(acked.has_changed().is_err());
}
