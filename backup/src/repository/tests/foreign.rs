//! Tests that a repository shares its directory with the files of other programs.

use super::*;
use crate::repository::{DAMAGED, DRILLS, RUNNING, TREES};
use crate::store::Store;

#[tokio::test]
async fn a_prune_leaves_files_with_other_names_in_every_folder() {
    let id = BackupId::new(Nanos(0));
    let mut foreign = Vec::new();
    for folder in [
        BACKUPS, DAMAGED, DRILLS, GARBAGE, INDEX, PACKS, RUNNING, TREES,
    ] {
        for name in [
            "notes.txt",
            "2026-01-01",
            &format!("{id}.bak"),
            &format!("{id}-copy"),
        ] {
            foreign.push(format!("{folder}/{name}"));
        }
    }
    // As in a repository of restic.
    for folder in [INDEX, PACKS, TREES] {
        foreign.push(format!("{folder}/{}", "ab".repeat(32)));
    }
    for is_full in [false, true] {
        let (memory, repository) = new(None).await;
        for name in &foreign {
            memory.put(name, vec!["mine".into()]).await.unwrap();
        }
        let (old, _) = back_up(&repository, &tree(1, 4, 20_000)).await.unwrap();
        let kept = tree(2, 4, 20_000);
        let (id, _) = back_up(&repository, &kept).await.unwrap();
        repository.forget(vec![old]).await.unwrap();
        memory.pass(48);
        if is_full {
            memory.fill_up(0);
        }
        assert!(prune(&repository, None, true).await.unwrap().removed > 0);
        assert_eq!(read_back(&repository, &id).await.unwrap(), kept);
        let objects = memory.objects();
        for name in &foreign {
            assert!(
                objects.get(name).is_some_and(|bytes| bytes == "mine"),
                "{name}"
            );
        }
    }
}
