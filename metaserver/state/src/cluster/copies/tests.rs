use super::*;
use crate::cluster::map_state::keys as secrets;
use crate::cluster::map_state::split::Split;
use crate::cluster::{accounts, rotation};
use crate::contents::gc;
use crate::engine::callers;
use crate::format::reply::Reply;
use crate::machine::command::Action;
use crate::testing::data::{POOL, commit, new_disk, registration};
use crate::testing::{World, refusal, root};
use quarry_common::ids::{ChunkId, Gid, InodeId, KeyNumber, ServerId, Uid};
use quarry_common::time::Nanos;
use quarry_common::token::Key;
use quarry_common::wire::meta::account::AccountChange;
use quarry_common::wire::meta::{Op, User};
use quarry_metaserver_store::Memory;

const SHARD: ShardId = ShardId(1);

/// Shard 0 with three disks, and a shard that is in its table but has not started.
fn two_shards() -> (World, World) {
    let mut first = World::in_memory();
    first.act(Action::RaiseFeatureLevel(2)).unwrap();
    first.add_disks(3);
    let add = shard_table::Change::Add {
        shard: SHARD,
        on: vec![ServerId(1)],
    };
    first.act(Action::Shards(add)).unwrap();
    (first, World::over(Box::new(Memory::new()), None))
}

fn activate(first: &mut World) {
    let activate = shard_table::Change::Activate(SHARD);
    first.act(Action::Shards(activate)).unwrap();
}

fn pages(first: &World, other: &World) -> Vec<Page> {
    let update = Update::since(&*first.kv, stamp(&*other.kv).unwrap()).unwrap();
    update.map_or(Vec::new(), |update| update.pages().to_vec())
}

fn take(other: &mut World, page: Page) -> Result<Reply> {
    other.act(Action::Copies(Change::Page { shard: SHARD, page }))
}

/// Updates the copy, and checks that it shows what shard 0 does.
fn copy(first: &World, other: &mut World) {
    for page in pages(first, other) {
        take(other, page).unwrap();
    }
    assert_eq!(pages(first, other), []);
    assert_eq!(other.map(), first.map());
    let (first, other): (&dyn KvRead, &dyn KvRead) = (&*first.kv, &*other.kv);
    assert_eq!(accounts::all(other), accounts::all(first));
    assert_eq!(rotation::signing_key(other), rotation::signing_key(first));
    assert_eq!(level::load(other), level::load(first));
    assert_eq!(shard_table::count(other), shard_table::count(first));
    let keys = |state: &dyn KvRead| secrets::keys_of(state, ServerId(2)).unwrap();
    assert_eq!(keys(other), keys(first));
}

fn open_session(world: &mut World) {
    let open = Action::OpenSession {
        user: "ann".to_owned(),
        certificate: [5; 32],
    };
    let Ok(Reply::Session(session)) = world.act(open) else {
        panic!("no session was opened");
    };
    world.session = session;
}

/// Two shards that may both grant chunk ids.
fn serving() -> (World, World) {
    let (mut first, mut other) = two_shards();
    activate(&mut first);
    first.act(Action::Copies(Change::UsePool(POOL))).unwrap();
    copy(&first, &mut other);
    open_session(&mut other);
    (first, other)
}

#[test]
fn a_removed_pool_leaves_no_rows_in_a_copy() {
    use crate::cluster::map_state::pool_changes::{Change, Step};
    let (mut first, mut other) = serving();
    first.act(registration(4, vec![new_disk("/disk")])).unwrap();
    let pool = first.add_erasure_pool();
    first.act(Action::RaiseFeatureLevel(3)).unwrap();
    first.act(Action::Pools(Change::Close(pool))).unwrap();
    copy(&first, &mut other);
    let (topology, step) = (first.map().topology.changed_at, Step::Remove);
    first
        .act(Action::Pools(Change::Advance {
            topology,
            pool,
            step,
        }))
        .unwrap();
    copy(&first, &mut other);
    assert_eq!(other.map().rows.len(), 1);
}

fn split(first: &mut World) {
    let from = first.map().topology.pools[&POOL].pg_count;
    first
        .act(Action::Split(Split { pool: POOL, from }))
        .unwrap();
}

#[test]
fn a_copy_follows_the_map_the_accounts_and_the_keys() {
    let (mut first, mut other) = two_shards();
    assert_eq!(has_copy(&*other.kv), Ok(false));
    copy(&first, &mut other);
    assert_eq!(has_copy(&*other.kv), Ok(true));
    let bob = User {
        name: "bob".to_owned(),
        uid: Uid(2_000),
        gids: vec![Gid(2_000)],
        admin: false,
    };
    let remove = accounts::Change::Request {
        request: 1,
        by: "ann".to_owned(),
        clock: Nanos(1),
        change: AccountChange::RemoveUser("bob".to_owned()),
    };
    let capability = Key {
        number: KeyNumber(2),
        secret: [2; 32],
    };
    let receipts = (1..=4).map(|id| (ServerId(id), [9; 32])).collect();
    let keys = rotation::Change::Add {
        capability,
        receipts,
    };
    for action in [
        Action::AddUser(bob),
        registration(4, vec![new_disk("/disk")]),
        Action::Rotate(keys),
        Action::Rotate(rotation::Change::Activate(KeyNumber(2))),
        Action::Split(Split {
            pool: POOL,
            from: 64,
        }),
        Action::Shards(shard_table::Change::Activate(SHARD)),
        Action::Account(remove),
    ] {
        first.act(action).unwrap();
        assert_ne!(pages(&first, &other), []);
        copy(&first, &mut other);
    }
    assert_eq!(callers::user(&*other.kv, "bob"), Ok(None));
}

#[test]
fn an_update_holds_only_the_rows_that_changed() {
    let (mut first, mut other) = serving();
    let disks = first.map().rows[&POOL][5]
        .chain()
        .take(2)
        .map(Some)
        .collect::<Vec<_>>();
    let place = Action::Place {
        epoch: first.map().epoch,
        pool: POOL,
        rows: vec![(PgId(5), [disks, vec![None]].concat())],
    };
    first.act(place).unwrap();
    assert_eq!(pages(&first, &other)[0].edits.len(), 1);
    copy(&first, &mut other);
}

#[test]
fn a_long_update_shows_nothing_until_its_last_page() {
    let (mut first, mut other) = serving();
    let before = other.map();
    for _ in 0..9 {
        split(&mut first);
    }
    let mut pages = pages(&first, &other);
    let last = pages.pop().unwrap();
    assert!(!pages.is_empty(), "32,768 rows fit into one page");
    assert_eq!(refusal(take(&mut other, last.clone())), Code::Changed);
    for page in pages {
        take(&mut other, page).unwrap();
        assert_eq!(other.map(), before);
    }
    take(&mut other, last).unwrap();
    assert!(other.map() == first.map());
    let pending = read_all(&*other.kv, Family::System, PENDING_PAGES, |_, _| Ok(()));
    assert_eq!(pending, Ok(Vec::new()));
}

#[test]
fn a_late_update_does_not_take_the_copy_back() {
    let (mut first, mut other) = serving();
    split(&mut first);
    let late = pages(&first, &other).remove(0);
    split(&mut first);
    copy(&first, &mut other);
    assert_eq!(refusal(take(&mut other, late)), Code::Changed);
    assert_eq!(other.map(), first.map());
}

#[test]
fn a_shard_grants_ids_only_once_its_copy_shows_it_active_and_the_pool_in_use() {
    let use_pool: fn(&mut World) = |first| {
        first.act(Action::Copies(Change::UsePool(POOL))).unwrap();
    };
    for steps in [[activate, use_pool], [use_pool, activate]] {
        let (mut first, mut other) = two_shards();
        copy(&first, &mut other);
        open_session(&mut other);
        for step in steps {
            step(&mut first);
            let (pool, count) = (POOL, 1);
            let refused = other.op(&root(), Op::GrantRange { pool, count });
            assert_eq!(refused.unwrap_err().code, Code::Overloaded);
            copy(&first, &mut other);
        }
        assert_eq!(other.grant(1).first.shard(), SHARD);
    }
}

#[test]
fn no_shard_deletes_a_chunk_of_another() {
    let (mut first, mut other) = serving();
    let near = first.grant(1).first;
    let file = first.put(InodeId::ROOT, "file", b"");
    let receipt = first.receipt(near, 5);
    first
        .op(&root(), commit(file.inode, 0, 5, receipt))
        .unwrap();
    let far = other.grant(1).first;
    assert_eq!(near.sequence(), far.sequence());
    let end = Action::EndSession {
        session: other.session,
        lost: false,
    };
    other.act(end).unwrap();
    let doom = Action::Doom(vec![(POOL, near), (POOL, far)]);
    assert_eq!(first.act(doom.clone()), Ok(Reply::Doomed(0)));
    assert_eq!(other.act(doom), Ok(Reply::Doomed(1)));
    let (map, open) = (
        other.map(),
        crate::sessions::session::OpenRanges::of(&*other.kv),
    );
    let status = |chunk: ChunkId| gc::chunk_status(&map.topology, &open, POOL, chunk);
    assert_eq!(status(near), Ok(gc::ChunkStatus::NotGivenOut));
    assert_eq!(status(far), Ok(gc::ChunkStatus::Doomed));
}

#[test]
fn a_restored_shard_skips_its_ids_and_needs_a_new_copy() {
    let (mut first, mut other) = serving();
    split(&mut first);
    let granted = other.grant(1).first;
    let (version, salt) = (Version(5_000_000), 0);
    let restore = recovery::Restore {
        incarnation: quarry_common::wire::meta::recovery::Incarnation {
            number: 1,
            restored_at: Nanos(1),
        },
        state_at: Nanos(1),
        version,
        metaserver: (ServerId(101), "127.0.0.1:7410".to_owned()),
        secret: [3; 32],
        salt,
    };
    let restore = recovery::Change::Restore(restore);
    first.act(Action::Recovery(restore)).unwrap();
    let restore = Change::Restore {
        incarnation: 1,
        version,
        salt,
    };
    other.act(Action::Copies(restore)).unwrap();
    assert_eq!(has_copy(&*other.kv), Ok(false));
    let mut last = granted;
    for number in 1..=2 {
        let renumber = recovery::Change::Renumber(number);
        first.act(Action::Recovery(renumber)).unwrap();
        copy(&first, &mut other);
        assert_eq!(recovery::is_held(&*other.kv), Ok(true));
        open_session(&mut other);
        let next = other.grant(1).first;
        assert!(next.0 >= last.0 + (1 << 40), "{next} follows {last}");
        last = next;
    }
}
