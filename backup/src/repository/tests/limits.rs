//! Tests the bound on memory, previews, and stores that cannot be written.

use super::trees::{back_up, read_back, tree};
use super::{first_pack, names, new};
use crate::repository::gc::sweep::Sweep;
use crate::repository::gc::{PrunePolicy, preview, prune};
use crate::repository::{INDEX, Repository};
use crate::verify::verify;
use std::collections::HashSet;
use std::sync::Arc;

async fn resident(repository: &Arc<Repository>) -> usize {
    let sweep = Sweep::begin(repository, HashSet::new()).await.unwrap();
    sweep.resident()
}

/// The limits are scaled down in tests. A sweep holds the blob lists, the index and the live set.
#[tokio::test]
async fn memory_for_blobs_does_not_grow_with_the_repository() {
    for folders in [100, 1_000] {
        let (_, repository) = new(None).await;
        let tree = tree(1, folders, 300);
        let (id, _) = back_up(&repository, &tree).await.unwrap();
        let resident = resident(&repository).await;
        assert!(
            resident < 8 << 10,
            "{resident} bytes for {folders} directories"
        );
        assert!(read_back(&repository, &id).await.unwrap() == tree);
    }
}

#[tokio::test]
async fn a_preview_writes_nothing_and_agrees_with_the_prune() {
    let (memory, repository) = new(None).await;
    let (old, _) = back_up(&repository, &tree(1, 4, 20_000)).await.unwrap();
    back_up(&repository, &tree(2, 4, 20_000)).await.unwrap();
    memory.pass(1);
    let keep = PrunePolicy {
        retention: "1d".parse().unwrap(),
        only: None,
    };
    let before = memory.objects();
    assert_eq!(preview(&repository, None).await.unwrap().unneeded, 0);
    let previewed = preview(&repository, Some(&keep)).await.unwrap();
    assert!(memory.objects() == before);
    let backups = &previewed.directories[0].backups;
    assert!(backups[0].id == old && !backups[0].kept && backups[1].kept);
    let pruned = prune(&repository, Some(&keep), true).await.unwrap();
    assert_eq!(
        (pruned.forgotten, pruned.removed),
        (vec![old], previewed.unneeded)
    );
}

#[tokio::test]
async fn a_store_without_a_free_byte_is_verified_and_pruned() {
    let (memory, repository) = new(None).await;
    let (old, _) = back_up(&repository, &tree(1, 8, 20_000)).await.unwrap();
    let kept = tree(2, 8, 20_000);
    let (id, _) = back_up(&repository, &kept).await.unwrap();
    let pack = first_pack(&repository, &old).await;
    repository.forget(vec![old]).await.unwrap();
    memory.pass(1);
    memory.damage(&pack, |bytes| bytes[1_000] ^= 1);
    memory.fill_up(0);
    let report = verify(&repository, true, &Arc::default()).await.unwrap();
    assert!(report.damaged.contains_key(&pack), "{report:?}");
    assert!(prune(&repository, None, true).await.unwrap().removed > 32 * 20_000);
    assert_eq!(names(&memory, INDEX).len(), 1);
    assert!(read_back(&repository, &id).await.unwrap() == kept);
}
