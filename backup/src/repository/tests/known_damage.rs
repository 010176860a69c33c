//! Tests that damage stays known once any command has found it, and that the manifest cache hides none.

use super::*;
use crate::repository::{CACHE, damage};
use crate::store::Store;

async fn known(repository: &Arc<Repository>) -> Vec<BackupId> {
    let backups = repository.backups().await.unwrap();
    Vec::from_iter(damage::known(repository, &backups).await.unwrap())
}

async fn write_cache(repository: &Arc<Repository>) {
    let listing = repository.listing().await.unwrap();
    listing.write_cache(&listing.read().await.unwrap()).await;
}

#[tokio::test]
async fn what_any_command_finds_is_listed_until_it_is_repaired() {
    type Harm = fn(&Memory, &str);
    let harms: [Harm; 3] = [
        |memory, pack| memory.damage(pack, |bytes| bytes[1_000] ^= 1),
        |memory, pack| memory.damage(pack, Vec::clear),
        |memory, pack| memory.remove_behind(pack),
    ];
    for (number, harm) in harms.into_iter().enumerate() {
        for finder in ["verify", "restore"] {
            let (memory, repository) = new(None).await;
            back_up(&repository, &tree(1, 2, 20_000)).await.unwrap();
            let tree = tree(2, 2, 20_000);
            let (id, _) = back_up(&repository, &tree).await.unwrap();
            harm(&memory, &first_pack(&repository, &id).await);
            if finder == "verify" {
                verify(&repository, true, &Arc::default()).await.unwrap();
            } else {
                let blobs = Arc::new(Blobs::load(&repository).await.unwrap());
                read_from(&blobs, &repository, &id).await.unwrap();
                damage::record_failed_reads(&blobs).await.unwrap();
            }
            assert_eq!(known(&repository).await, [id], "{number}, {finder}");
            memory.pass(1);
            back_up(&repository, &tree).await.unwrap();
            assert_eq!(known(&repository).await, [], "{number}, {finder}");
        }
    }
}

#[tokio::test]
async fn an_empty_manifest_is_damage_unless_it_is_a_fence() {
    let (memory, repository) = new(Some(b"password")).await;
    let (id, _) = back_up(&repository, &tree(1, 2, 20_000)).await.unwrap();
    write_cache(&repository).await;
    let fence = format!("{BACKUPS}/{}", BackupId::new(Nanos(0)));
    memory.put(&fence, Vec::new()).await.unwrap();
    let name = format!("{BACKUPS}/{id}");
    memory.damage(&name, Vec::clear);
    for _ in 0..2 {
        memory.pass(50);
        let found = verify(&repository, false, &Arc::default()).await.unwrap();
        assert_eq!(Vec::from_iter(found.damaged.keys()), [&name]);
        prune(&repository, None, true).await.unwrap_err();
        write_cache(&repository).await;
    }
    repository.forget(vec![id]).await.unwrap();
    assert!(prune(&repository, None, true).await.unwrap().removed > 0);
}

#[tokio::test]
async fn a_stale_or_damaged_cache_changes_no_list() {
    let (memory, repository) = new(None).await;
    let mut ids = Vec::new();
    for seed in 0..3 {
        ids.push(back_up(&repository, &tree(seed, 1, 100)).await.unwrap().0);
    }
    write_cache(&repository).await;
    let readable = async || {
        let backups = repository.backups().await.unwrap().into_iter();
        Vec::from_iter(backups.filter_map(|backup| backup.manifest.is_ok().then_some(backup.id)))
    };
    // As an earlier release would.
    memory.remove_behind(&format!("{BACKUPS}/{}", ids.remove(0)));
    ids.push(back_up(&repository, &tree(3, 1, 100)).await.unwrap().0);
    assert_eq!(readable().await, ids);
    let rotten = format!("{BACKUPS}/{}", ids.remove(0));
    memory.damage(&rotten, |bytes| bytes[20] ^= 1);
    verify(&repository, false, &Arc::default()).await.unwrap();
    assert_eq!(readable().await, ids);
    memory.damage(&names(&memory, CACHE)[0], |bytes| bytes[20] ^= 1);
    assert_eq!(readable().await, ids);
}

#[tokio::test]
async fn merged_index_objects_still_name_a_missing_pack() {
    let (memory, repository) = new(None).await;
    let (id, _) = back_up(&repository, &tree(0, 1, 20_000)).await.unwrap();
    let pack = first_pack(&repository, &id).await;
    memory.remove_behind(&pack);
    for seed in 1..9 {
        back_up(&repository, &tree(seed, 1, 20_000)).await.unwrap();
        assert!(names(&memory, INDEX).len() <= 3);
    }
    let found = verify(&repository, false, &Arc::default()).await.unwrap();
    assert_eq!(Vec::from_iter(found.damaged.keys()), [&pack]);
}
