//! Tests backups of synthetic directories on an in-memory store, with a failure injected at every call, damaged
//! objects, and concurrent runs.

mod foreign;
mod known_damage;
mod limits;
mod retention;
pub(crate) mod trees;

use self::trees::{HOLE_LEN, Tree, back_up, old_entries, read_back, read_from, tree};
use super::blobs::Blobs;
use super::catalogue::Catalogue;
use super::gc::{Directory, PrunePolicy, prune};
use super::reachability::Reachability;
use super::run::Run;
use super::stream::Stream;
use super::writer::{Kind, Writer};
use super::{BACKUPS, CONFIGURATIONS, GARBAGE, INDEX, PACKS, Repository};
use crate::format::contents::Contents;
use crate::format::entry::Node;
use crate::format::ids::{BackupId, PackId};
use crate::format::manifest::MANIFEST_VERSION;
use crate::format::running::{GARBAGE_VERSION, Garbage, Task};
use crate::store::memory::Memory;
use crate::verify::verify;
use quarry_common::error::Code;
use quarry_common::ids::{ClusterId, InodeId, Version};
use quarry_common::time::Nanos;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

async fn new(password: Option<&[u8]>) -> (Memory, Arc<Repository>) {
    let memory = Memory::empty();
    let repository = Repository::init(Arc::new(memory.clone()), password).await;
    (memory, Arc::new(repository.unwrap()))
}

fn names(memory: &Memory, folder: &str) -> Vec<String> {
    let objects = memory.objects().into_keys();
    objects.filter(|name| name.starts_with(folder)).collect()
}

#[tokio::test]
async fn a_second_backup_adds_what_changed_and_both_read_back() {
    let (memory, repository) = new(Some(b"password")).await;
    let mut changed = tree(1, 8, 20_000);
    let (first, added) = back_up(&repository, &changed).await.unwrap();
    assert!(added > 8 * 4 * 20_000);
    let before = changed.clone();
    changed
        .get_mut("3")
        .unwrap()
        .insert("new".into(), b"few bytes".repeat(90));
    let (second, added) = back_up(&repository, &changed).await.unwrap();
    assert!(added < 20_000, "{added}");
    assert_eq!(read_back(&repository, &first).await.unwrap(), before);
    assert_eq!(read_back(&repository, &second).await.unwrap(), changed);
    assert_eq!(repository.ids().await.unwrap(), [first, second]);

    let store = Arc::new(memory.clone());
    let opened = Repository::open(store.clone(), || Ok(b"other".to_vec())).await;
    assert_eq!(opened.err().unwrap().code, Code::AccessDenied);
    memory.damage(CONFIGURATIONS[0], |bytes| bytes.truncate(9));
    let opened = Repository::open(store.clone(), || Ok(b"password".to_vec())).await;
    assert_eq!(opened.unwrap().id, repository.id);
    let made = Repository::init(store, None).await;
    assert_eq!(made.err().unwrap().code, Code::Exists);
}

#[tokio::test]
async fn an_interrupted_backup_is_invisible_and_the_next_one_succeeds() {
    let tree = tree(2, 8, 20_000);
    let mut least = u64::MAX;
    for calls in 0.. {
        let (memory, repository) = new(None).await;
        memory.fail_after(Some(calls));
        let interrupted = back_up(&repository, &tree).await;
        memory.fail_after(None);
        if let Ok((_, whole)) = interrupted {
            assert!(
                calls > 10 && least < whole / 4,
                "{calls} calls, {least} of {whole}"
            );
            return;
        }
        // The last call may have taken effect although its response was lost.
        let there = repository.ids().await.unwrap();
        assert!(there.is_empty(), "after {calls} calls: {there:?}");
        let (id, added) = back_up(&repository, &tree).await.unwrap();
        assert_eq!(read_back(&repository, &id).await.unwrap(), tree);
        least = least.min(added);
    }
}

#[tokio::test]
async fn a_prune_that_was_interrupted_at_any_call_has_lost_nothing() {
    let mut kept = tree(3, 8, 20_000);
    let first = kept.clone();
    // Most of each pack is garbage.
    for files in kept.values_mut() {
        files.retain(|name, _| name == "3");
    }
    for calls in 0.. {
        let (memory, repository) = new(None).await;
        let (forgotten, _) = back_up(&repository, &first).await.unwrap();
        let (id, _) = back_up(&repository, &kept).await.unwrap();
        memory.pass(1);
        repository.forget(vec![forgotten]).await.unwrap();
        let before = names(&memory, PACKS).len();
        memory.fail_after(Some(calls));
        let interrupted = prune(&repository, None, true).await;
        memory.fail_after(None);
        assert_eq!(
            read_back(&repository, &id).await.unwrap(),
            kept,
            "after {calls} calls"
        );
        // The prune's process is still alive, so its announcement counts until it expires.
        memory.pass(25);
        let last = prune(&repository, None, true).await.unwrap();
        assert_eq!(last.waiting, 0);
        assert_eq!(
            read_back(&repository, &id).await.unwrap(),
            kept,
            "after {calls} calls"
        );
        assert!(
            verify(&repository, true, &Arc::default())
                .await
                .unwrap()
                .is_clean()
        );
        assert!(names(&memory, PACKS).len() < before && names(&memory, GARBAGE).is_empty());
        if interrupted.is_ok() {
            assert!(calls > 20);
            return;
        }
    }
}

/// A prune does not wait for readers, and moves the blobs that they need.
#[tokio::test]
async fn a_restore_finds_what_a_prune_has_moved_and_looks_for_it_once() {
    let (memory, repository) = new(None).await;
    let mut kept = tree(11, 8, 20_000);
    let (forgotten, _) = back_up(&repository, &kept).await.unwrap();
    for files in kept.values_mut() {
        files.retain(|name, _| name == "3");
    }
    let (id, _) = back_up(&repository, &kept).await.unwrap();
    memory.pass(1);
    repository.forget(vec![forgotten.clone()]).await.unwrap();
    let [blobs, others] = [Blobs::load(&repository), Blobs::load(&repository)];
    let (blobs, others) = (Arc::new(blobs.await.unwrap()), others.await.unwrap());
    let root = repository.manifest(&forgotten).await.unwrap().root;
    let before = names(&memory, PACKS);
    prune(&repository, None, true).await.unwrap();
    let after = names(&memory, PACKS);
    assert!(before.iter().filter(|pack| !after.contains(pack)).count() > 1);

    Catalogue::load(&repository).await.unwrap();
    memory.lists();
    Catalogue::load(&repository).await.unwrap();
    let once = memory.lists();
    let read = read_from(&blobs, &repository, &id).await.unwrap();
    assert!(read == kept, "something is not there any more");
    assert_eq!(memory.lists(), once);
    // A blob that no pack holds is lost, and does not reload the index each time.
    for _ in 0..3 {
        let mut reachability = Reachability::default();
        let lost = reachability.add(&others, &root).await.unwrap();
        assert!(!lost.is_empty());
    }
    assert_eq!(memory.lists(), once);
}

/// The pack that begins with the file `0/0` of a backup.
async fn first_pack(repository: &Arc<Repository>, id: &BackupId) -> String {
    first_blob(repository, id).await.0
}

/// The location of the first blob that the entry of the file `0/0` refers to.
async fn first_blob(repository: &Arc<Repository>, id: &BackupId) -> (String, Range<u64>) {
    let blobs = Blobs::load(repository).await.unwrap();
    let root = repository.manifest(id).await.unwrap().root;
    let folders = old_entries(&blobs, Some(&root)).await.unwrap();
    let files = old_entries(&blobs, folders.get(&b"0"[..])).await.unwrap();
    let Node::File {
        contents: Contents::Spans { spans, .. },
        ..
    } = &files[&b"0"[..]].node
    else {
        panic!("{files:?}");
    };
    let (pack, place) = blobs.index().find(&spans[0].blob().unwrap()).unwrap();
    let start = u64::from(place.offset);
    let range = start..start + u64::from(place.stored_len);
    (format!("{PACKS}/{pack}"), range)
}

/// A file with so many holes that a list of its parts is stored.
#[tokio::test]
async fn nothing_is_deleted_while_the_parts_of_a_long_file_are_unknown() {
    let (memory, repository) = new(None).await;
    let mut random = SmallRng::seed_from_u64(12);
    let mut long = vec![0; 600 * HOLE_LEN];
    for part in long.chunks_mut(2 * HOLE_LEN) {
        random.fill_bytes(&mut part[..HOLE_LEN]);
    }
    let tree = Tree::from([("0".into(), BTreeMap::from([("0".into(), long)]))]);
    let (id, _) = back_up(&repository, &tree).await.unwrap();
    let (pack, list) = first_blob(&repository, &id).await;
    memory.pass(1);
    memory.spoil(Some((pack.clone(), list.clone())));
    let refused = prune(&repository, None, true).await.unwrap_err();
    assert!(refused.text.contains(id.as_str()), "{refused}");
    memory.spoil(None);
    prune(&repository, None, true).await.unwrap();
    assert_eq!(read_back(&repository, &id).await.unwrap(), tree);

    // The next backup stores a permanently lost list again.
    memory.damage(&pack, |bytes| bytes[list.start as usize] ^= 1);
    prune(&repository, None, true).await.unwrap_err();
    let found = verify(&repository, true, &Arc::default()).await.unwrap();
    assert_eq!(found.lost[0].1.paths, [b"0/0"]);
    back_up(&repository, &tree).await.unwrap();
    memory.pass(1);
    prune(&repository, None, true).await.unwrap();
    assert_eq!(read_back(&repository, &id).await.unwrap(), tree);
    let found = verify(&repository, true, &Arc::default()).await.unwrap();
    assert!(found.is_clean(), "{found:?}");
}

/// A run that was active when the pack was listed needs it.
#[tokio::test]
async fn a_pack_whose_list_could_not_be_read_once_is_copied_before_it_goes() {
    let (memory, repository) = new(None).await;
    let tree = tree(13, 2, 5_000);
    let (id, _) = back_up(&repository, &tree).await.unwrap();
    let pack = first_pack(&repository, &id).await;
    let garbage = Garbage {
        backups: Vec::new(),
        packs: vec![PackId::parse(pack.rsplit('/').next().unwrap()).unwrap()],
    };
    let name = format!("{GARBAGE}/{}", BackupId::new(Nanos::now()));
    let written = repository.write(&name, GARBAGE_VERSION, &garbage).await;
    written.unwrap();
    for index in names(&memory, INDEX) {
        memory.remove_behind(&index);
    }
    memory.pass(1);
    let len = memory.objects()[&pack].len() as u64;
    memory.spoil_once(&pack, len - 1..len);
    prune(&repository, None, true).await.unwrap();
    assert!(!names(&memory, PACKS).contains(&pack));
    assert_eq!(read_back(&repository, &id).await.unwrap(), tree);
}

#[tokio::test]
async fn a_verify_beside_a_prune_finds_no_damage() {
    for seed in 0..60 {
        let (memory, repository) = new(None).await;
        let mut kept = tree(14, 4, 20_000);
        let (forgotten, _) = back_up(&repository, &kept).await.unwrap();
        // The tree packs are mostly garbage too.
        kept.retain(|folder, _| folder == "3");
        back_up(&repository, &kept).await.unwrap();
        repository.forget(vec![forgotten]).await.unwrap();
        memory.pass(1);
        memory.shuffle(seed);
        let verifying = async {
            for _ in 0..seed * 20 {
                tokio::task::yield_now().await;
            }
            verify(&repository, seed % 2 == 0, &Arc::default()).await
        };
        let (found, pruned) = tokio::join!(verifying, prune(&repository, None, true));
        assert!(pruned.unwrap().removed > 0);
        let found = found.unwrap();
        assert!(found.is_clean(), "seed {seed}: {found:?}");
    }
}

#[tokio::test]
async fn a_run_ends_although_the_store_hangs() {
    let (memory, repository) = new(None).await;
    let run = Run::begin(&repository, Task::Create).await.unwrap();
    memory.fall_silent();
    let ended = tokio::time::timeout(Duration::from_secs(20), run.end());
    ended.await.unwrap();
}

#[tokio::test]
async fn damage_is_reported_stays_local_and_is_repaired_by_the_next_backup() {
    type Harm = fn(&Memory, &str);
    let harms: [Harm; 3] = [
        |memory, pack| memory.damage(pack, |bytes| bytes[1_000] ^= 1),
        |memory, pack| memory.damage(pack, |bytes| bytes.truncate(10_000)),
        |memory, pack| memory.remove_behind(pack),
    ];
    for (number, harm) in harms.into_iter().enumerate() {
        for is_pruned_first in [false, true] {
            let (memory, repository) = new(None).await;
            let tree = tree(4, 8, 20_000);
            let (id, _) = back_up(&repository, &tree).await.unwrap();
            let pack = first_pack(&repository, &id).await;
            harm(&memory, &pack);
            let found = verify(&repository, true, &Arc::default()).await.unwrap();
            assert!(found.damaged.contains_key(&pack), "{number}: {found:?}");
            let lost = &found.lost[0].1;
            assert!(
                lost.paths.contains(&b"0/0".to_vec()) && lost.files < 5,
                "{found:?}"
            );
            let left = read_back(&repository, &id).await.unwrap();
            let left: usize = left.values().map(BTreeMap::len).sum();
            assert_eq!(left as u64 + lost.files, 32, "{number}");

            memory.pass(1);
            if is_pruned_first {
                prune(&repository, None, true).await.unwrap();
                memory.pass(1);
            }
            let (_, added) = back_up(&repository, &tree).await.unwrap();
            assert!(added < 160_000, "{added}");
            assert_eq!(read_back(&repository, &id).await.unwrap(), tree, "{number}");
            memory.pass(1);
            prune(&repository, None, true).await.unwrap();
            let found = verify(&repository, true, &Arc::default()).await.unwrap();
            assert!(found.is_clean(), "{number}: {found:?}");
            let (_, added) = back_up(&repository, &tree).await.unwrap();
            assert!(added < 2_000, "{added}");
        }
    }
}

#[tokio::test]
async fn a_bad_sector_costs_what_is_on_it_and_nothing_once_it_can_be_read() {
    let (memory, repository) = new(None).await;
    let tree = tree(7, 4, 20_000);
    let (id, _) = back_up(&repository, &tree).await.unwrap();
    let pack = first_pack(&repository, &id).await;
    memory.spoil(Some((pack.clone(), 1_000..1_001)));
    let mut left = tree.clone();
    left.get_mut("0").unwrap().remove("0");
    assert_eq!(read_back(&repository, &id).await.unwrap(), left);
    let found = verify(&repository, true, &Arc::default()).await.unwrap();
    assert!(found.damaged.contains_key(&pack), "{found:?}");
    assert_eq!(found.lost[0].1.paths, [b"0/0"]);

    memory.spoil(None);
    memory.pass(1);
    prune(&repository, None, true).await.unwrap();
    assert_eq!(read_back(&repository, &id).await.unwrap(), tree);
    let found = verify(&repository, true, &Arc::default()).await.unwrap();
    assert!(found.is_clean(), "{found:?}");
}

#[tokio::test]
async fn a_full_store_deletes_dead_packs_first_and_repacks_afterwards() {
    let (memory, repository) = new(None).await;
    let mut kept = tree(8, 8, 20_000);
    let (forgotten, _) = back_up(&repository, &kept).await.unwrap();
    // Half of the packs are all garbage, and a quarter of each other pack is live.
    kept.retain(|folder, _| folder.as_str() >= "4");
    for files in kept.values_mut() {
        files.retain(|name, _| name == "3");
    }
    let (id, _) = back_up(&repository, &kept).await.unwrap();
    repository.forget(vec![forgotten]).await.unwrap();
    memory.pass(1);
    memory.fill_up(20_000);
    for _ in 0..2 {
        let pruned = prune(&repository, None, true).await.unwrap();
        assert!(pruned.removed >= 4 * 80_000, "{pruned:?}");
        assert_eq!(read_back(&repository, &id).await.unwrap(), kept);
        memory.pass(1);
    }
    let found = verify(&repository, true, &Arc::default()).await.unwrap();
    assert!(found.is_clean(), "{found:?}");
}

/// Deleting garbage frees space for the new index, even if the prune is interrupted at any call.
#[tokio::test]
async fn a_store_too_full_for_an_index_can_be_pruned() {
    let kept = tree(15, 24, 300);
    for calls in 0.. {
        let (memory, repository) = new(None).await;
        let (forgotten, _) = back_up(&repository, &tree(16, 2, 20_000)).await.unwrap();
        let (id, _) = back_up(&repository, &kept).await.unwrap();
        repository.forget(vec![forgotten]).await.unwrap();
        memory.pass(1);
        memory.fill_up(2_000);
        memory.fail_after(Some(calls));
        let interrupted = prune(&repository, None, true).await;
        memory.fail_after(None);
        let read = read_back(&repository, &id).await.unwrap();
        assert!(read == kept, "after {calls} calls");
        memory.pass(25);
        let last = prune(&repository, None, true).await.unwrap();
        assert_eq!(last.waiting, 0);
        let found = verify(&repository, true, &Arc::default()).await.unwrap();
        assert!(found.is_clean() && found.bytes < 80_000, "{found:?}");
        let catalogue = Catalogue::load(&repository).await.unwrap();
        assert!(catalogue.missing.is_empty() && catalogue.indexes.len() == 1);
        if let Ok(pruned) = interrupted {
            assert!(pruned.removed > 8 * 20_000 && calls > 20, "{pruned:?}");
            return;
        }
    }
}

/// Creates a backup with the given snapshot time and start time.
async fn back_up_at(repository: &Arc<Repository>, snapshot: Nanos, begun: Nanos) -> BackupId {
    let (id, _) = back_up(repository, &tree(9, 1, 1_000)).await.unwrap();
    let mut manifest = repository.manifest(&id).await.unwrap();
    manifest.snapshot.at = Version(snapshot.micros());
    manifest.begun = begun;
    let name = format!("{BACKUPS}/{id}");
    let written = repository.write(&name, MANIFEST_VERSION, &manifest).await;
    written.unwrap();
    id
}

fn two_days(only: Option<Directory>) -> PrunePolicy {
    PrunePolicy {
        retention: "2d".parse().unwrap(),
        only,
    }
}

const DAY: i64 = 24 * 3_600 * 1_000_000_000;

#[tokio::test]
async fn backups_are_kept_by_the_time_of_their_snapshots() {
    let (_, repository) = new(None).await;
    let mut ids = Vec::new();
    for day in 1..4 {
        ids.push(back_up_at(&repository, Nanos(day * DAY), Nanos::now()).await);
    }
    let keep = two_days(None);
    let pruned = prune(&repository, Some(&keep), false).await.unwrap();
    assert_eq!(pruned.forgotten, ids[..1]);
}

/// Retention is separate for the same path in another cluster, an earlier directory at the path, and other directories.
#[tokio::test]
async fn the_rule_of_one_directory_leaves_the_backups_of_others() {
    let (_, repository) = new(None).await;
    let [first, other] = [7, 8].map(|byte| ClusterId([byte; 16]));
    let mut ids = BTreeMap::new();
    for day in 1..4 {
        // The directory that had the path before has the number 2.
        for (later, of) in [
            (0, (first, 2, "/a")),
            (1_000, (first, 1, "/a")),
            (0, (first, 3, "/b")),
            (0, (other, 1, "/a")),
        ] {
            let taken = Nanos(day * DAY + later);
            let id = back_up_at(&repository, taken, Nanos::now()).await;
            let mut manifest = repository.manifest(&id).await.unwrap();
            (manifest.cluster, manifest.root.inode) = (of.0, InodeId(of.1));
            manifest.path = of.2.into();
            let name = format!("{BACKUPS}/{id}");
            let written = repository.write(&name, MANIFEST_VERSION, &manifest).await;
            written.unwrap();
            ids.insert((of, day), id);
        }
    }
    let dir = |path: &str| Directory {
        cluster: first,
        path: path.into(),
    };
    let keep = two_days(Some(dir("/a")));
    let pruned = prune(&repository, Some(&keep), false).await.unwrap();
    assert_eq!(pruned.forgotten, [ids[&((first, 1, "/a"), 1)].clone()]);
    let keep = two_days(Some(dir("/c")));
    let refused = prune(&repository, Some(&keep), false).await.unwrap_err();
    assert_eq!(refused.code, Code::NotFound);
    let pruned = prune(&repository, Some(&two_days(None)), false).await;
    assert_eq!(pruned.unwrap().forgotten.len(), 3, "of each of the others");
}

/// The backup host's clock has been ten days behind for three days.
#[tokio::test]
async fn the_newest_backups_are_kept_though_a_clock_was_behind() {
    let (_, repository) = new(None).await;
    let now = Nanos::now();
    let before = |days: i64| Nanos(now.0 - days * DAY);
    let mut ids = Vec::new();
    for (day, behind) in [(5, 0), (4, 0), (3, 0), (2, 10), (1, 10), (0, 10)] {
        ids.push(back_up_at(&repository, before(day), before(day + behind)).await);
    }
    let keep = two_days(None);
    let pruned = prune(&repository, Some(&keep), false).await.unwrap();
    assert_eq!(pruned.forgotten, ids[..4]);
}

/// The cluster's clock was a year ahead, and the backup host's clock was ten days behind today.
#[tokio::test]
async fn the_newest_backup_stays_whatever_the_clocks_said() {
    let (_, repository) = new(None).await;
    let now = Nanos::now();
    let before = |days: i64| Nanos(now.0 - days * DAY);
    let mut ids = Vec::new();
    for day in [3, 2, 1, 10] {
        let ahead = Nanos(now.0 + 365 * DAY + ids.len() as i64 * 1_000);
        ids.push(back_up_at(&repository, ahead, before(day)).await);
    }
    let keep = two_days(None);
    let pruned = prune(&repository, Some(&keep), false).await.unwrap();
    assert_eq!(pruned.forgotten, ids[..1]);
}

/// The cluster's clock was a year ahead, and so was the backup host's on the first day.
#[tokio::test]
async fn after_a_wrong_clock_no_more_backups_are_forgotten_than_before() {
    // Prune in the following days, and a year later, when the first backup seems to be a day old.
    for (days_since, forgotten) in [(0, 1..3), (366, 1..4)] {
        let (_, repository) = new(None).await;
        let then = Nanos::now().0 - days_since * DAY;
        let ahead = |micros: i64| Nanos(then + 365 * DAY + micros * 1_000);
        let mut ids = vec![back_up_at(&repository, ahead(0), ahead(0)).await];
        for day in 1..5 {
            let begun = Nanos(then + (day - 5) * DAY);
            ids.push(back_up_at(&repository, ahead(day), begun).await);
        }
        let keep = two_days(None);
        let pruned = prune(&repository, Some(&keep), false).await.unwrap();
        assert_eq!(pruned.forgotten, ids[forgotten]);
    }
}

/// Another file with the same bytes may be deduplicated against the abandoned file's blobs.
#[tokio::test]
async fn the_blobs_of_an_abandoned_file_are_still_stored() {
    let (_, repository) = new(None).await;
    let writer = Arc::new(Writer::new(repository, Arc::default()));
    let mut bytes = vec![0; 6 << 20];
    SmallRng::seed_from_u64(1).fill_bytes(&mut bytes);
    let mut given_up = Stream::new(writer.clone(), Kind::Data, bytes.len() as u64);
    given_up.write(&bytes).await.unwrap();
    drop(given_up);
    let stored = writer.finish_without_index().await.unwrap();
    let len: usize = stored.iter().map(|pack| pack.len as usize).sum();
    // The last blob was incomplete, and no blob is longer than 4 MiB.
    assert!(len > 2 << 20, "{len}");
}

#[tokio::test]
async fn other_damaged_objects_are_named_and_cost_no_other_backup() {
    let (memory, repository) = new(None).await;
    let first_tree = tree(5, 3, 20_000);
    let (first, _) = back_up(&repository, &first_tree).await.unwrap();
    let second_tree = tree(6, 3, 20_000);
    let (second, _) = back_up(&repository, &second_tree).await.unwrap();
    repository.forget(Vec::new()).await.unwrap();
    let mut damaged = vec![format!("{BACKUPS}/{second}"), CONFIGURATIONS[1].to_owned()];
    damaged.extend(names(&memory, INDEX));
    for name in damaged.iter().chain(&names(&memory, GARBAGE)) {
        memory.damage(name, |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        });
    }
    let found = verify(&repository, false, &Arc::default()).await.unwrap();
    damaged.sort();
    assert_eq!(found.damaged.into_keys().collect::<Vec<_>>(), damaged);
    assert_eq!(read_back(&repository, &first).await.unwrap(), first_tree);
    let listed = repository.backups().await.unwrap();
    let is_good = |id: &BackupId| {
        let listed = listed.iter().find(|listed| listed.id == *id);
        listed.unwrap().manifest.is_ok()
    };
    assert!(is_good(&first) && !is_good(&second));
    // The backup's references are unknown until the user forgets it.
    memory.pass(1);
    let error = prune(&repository, None, true).await.unwrap_err();
    assert!(
        error.text.contains(second.as_str()) && error.text.contains("forget"),
        "{error}"
    );
    repository.forget(vec![second]).await.unwrap();
    prune(&repository, None, true).await.unwrap();
    assert!(
        verify(&repository, true, &Arc::default())
            .await
            .unwrap()
            .is_clean()
    );
    assert_eq!(read_back(&repository, &first).await.unwrap(), first_tree);
}

/// Many backups are made, forgotten and pruned at once, some are killed, and days pass.
#[tokio::test]
async fn concurrent_backups_and_prunes_lose_no_data() {
    let seeds = match std::env::var("QUARRY_SEEDS") {
        Ok(seeds) => seeds.parse().unwrap(),
        Err(_) => 60,
    };
    let (mut made_in_all, mut killed) = (0, 0);
    for seed in 0..seeds {
        let (memory, repository) = new(None).await;
        memory.shuffle(seed);
        let made: Arc<Mutex<BTreeMap<BackupId, Tree>>> = Arc::default();
        let workers = (0..5).map(|worker| {
            let (memory, repository, made) = (memory.clone(), repository.clone(), made.clone());
            tokio::spawn(work(seed * 10 + worker, memory, repository, made))
        });
        for worker in workers.collect::<Vec<_>>() {
            killed += worker.await.unwrap();
        }
        let made = made.lock().unwrap().clone();
        made_in_all += made.len();
        for _ in 0..2 {
            let ids = repository.ids().await.unwrap();
            for id in &ids {
                let read = read_back(&repository, id).await.unwrap();
                // A run that was killed after its last step has committed without reporting it.
                if let Some(tree) = made.get(id) {
                    assert!(read == *tree, "seed {seed}: {id} is not as it was");
                }
            }
            let found = verify(&repository, true, &Arc::default()).await.unwrap();
            assert!(found.is_clean(), "seed {seed}: {found:?}");
            memory.pass(50);
            prune(&repository, None, false).await.unwrap();
            memory.pass(50);
            prune(&repository, None, false).await.unwrap();
            assert!(names(&memory, "running").is_empty() && names(&memory, GARBAGE).is_empty());
        }
    }
    assert!(
        made_in_all > 2 * seeds as usize && killed > 0,
        "{made_in_all}, {killed}"
    );
}

/// Runs one concurrent worker. Returns how often it was killed.
async fn work(
    seed: u64,
    memory: Memory,
    repository: Arc<Repository>,
    made: Arc<Mutex<BTreeMap<BackupId, Tree>>>,
) -> u32 {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut killed = 0;
    for _ in 0..6 {
        match random.random_range(0..10) {
            0..5 => {
                // Few seeds, so that the trees share much data.
                let mut tree = tree(random.random_range(0..2), 3, 3_000);
                let last = tree_with(random.random_range(0..2));
                tree.insert("last".into(), last);
                let backup = {
                    let (repository, tree) = (repository.clone(), tree.clone());
                    tokio::spawn(async move { back_up(&repository, &tree).await })
                };
                if random.random_range(0..4) == 0 {
                    for _ in 0..random.random_range(0..300) {
                        tokio::task::yield_now().await;
                    }
                    backup.abort();
                }
                match backup.await {
                    Ok(Ok((id, _))) => drop(made.lock().unwrap().insert(id, tree)),
                    // The run was stalled for days, at its start or later.
                    Ok(Err(error)) => assert!(
                        matches!(error.code, Code::SessionLost | Code::NotSupported),
                        "{error}"
                    ),
                    Err(_) => killed += 1,
                }
            }
            5..8 => match prune(&repository, None, random.random()).await {
                Ok(_) => {}
                // Another prune deleted an object that this one was reading, or this one was stalled for days.
                Err(error) => assert!(
                    matches!(
                        error.code,
                        Code::Busy | Code::ChecksumMismatch | Code::NotSupported
                    ),
                    "{error}"
                ),
            },
            8 => {
                let ids = repository.ids().await.unwrap();
                if !ids.is_empty() {
                    let id = ids[random.random_range(0..ids.len())].clone();
                    repository.forget(vec![id]).await.unwrap();
                }
            }
            _ => memory.pass(random.random_range(1..40)),
        }
    }
    killed
}

fn tree_with(seed: u64) -> BTreeMap<String, Vec<u8>> {
    tree(100 + seed, 1, 3_000).remove("0").unwrap()
}
