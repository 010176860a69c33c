//! Tests which backups may displace which.

use super::*;
use crate::format::manifest::{Notes, Unread};
use crate::format::settings::{self, Settings};
use crate::repository::gc::{Schedules, prune_for};
use quarry_common::filter::Filter;
use quarry_common::wire::meta::backups::{Origin, scheduled_name};

fn origin(number: u64, keep: &str, is_extra: bool) -> Origin {
    Origin {
        number: Version(number),
        keep: Some(keep.into()),
        is_extra,
    }
}

/// A schedule with the rule `2d`, whose directory has no other.
fn alone(number: u64) -> Schedules {
    Schedules {
        own: origin(number, "2d", false),
        rules: [(Version(number), Some("2d".into()))].into(),
    }
}

/// Makes one backup a day as the words describe it, and returns the days that the rule `2d` keeps.
async fn kept(days: &str, schedule: Option<&Schedules>) -> Vec<usize> {
    kept_at(days, None, schedule).await
}

/// Like [`kept`], with a rule that is `only` for one path.
async fn kept_at(days: &str, only: Option<&str>, schedule: Option<&Schedules>) -> Vec<usize> {
    let (_, repository) = new(None).await;
    let mut ids = Vec::new();
    for (day, words) in (1..).zip(days.split(',')) {
        let id = back_up_at(&repository, Nanos(day * DAY), Nanos(day * DAY)).await;
        let (mut manifest, mut notes) = (repository.manifest(&id).await.unwrap(), Notes::default());
        for word in words.split_whitespace() {
            match word {
                "whole" | "released" => {}
                "unread" => manifest.unread.push(Unread {
                    path: b"/x".into(),
                    why: "lost".into(),
                }),
                "filtered" => manifest
                    .unread
                    .extend(Unread::rules(&Filter::of([&b"- x"[..]]))),
                "empty" => notes.excludes_all = true,
                "auto" => manifest.snapshot.name = scheduled_name(Nanos(0)),
                "own" | "extra" => notes.origin = Some(origin(1, "9d", word == "extra")),
                "twin" => notes.origin = Some(origin(2, "2d", false)),
                "changed" => notes.origin = Some(origin(2, "9y", false)),
                "other" => notes.origin = Some(origin(3, "9y", false)),
                "rebuilt" => manifest.cluster = ClusterId([8; 16]),
                "/a" | "/b" => manifest.path = word.into(),
                inode => manifest.root.inode = InodeId(inode.parse().unwrap()),
            }
        }
        if !words.contains("released") {
            manifest.root = settings::with(manifest.root, &Settings::new(), &notes);
        }
        repository
            .write(&format!("{BACKUPS}/{id}"), MANIFEST_VERSION, &manifest)
            .await
            .unwrap();
        ids.push(id);
    }
    let cluster = repository.manifest(&ids[0]).await.unwrap().cluster;
    let only = only.map(|path| Directory {
        cluster,
        path: path.into(),
    });
    prune_for(&repository, Some(&two_days(only)), schedule, false)
        .await
        .unwrap();
    let left = repository.ids().await.unwrap();
    (0..ids.len())
        .filter(|day| left.contains(&ids[*day]))
        .collect()
}

#[tokio::test]
async fn worse_backups_displace_no_better_ones_and_do_not_pile_up() {
    for worse in ["unread", "filtered", "empty", "extra"] {
        let days = format!("whole, whole, whole, {worse}, {worse}, {worse}");
        assert_eq!(kept(&days, None).await, [1, 2, 4, 5], "{worse}");
        assert_eq!(
            kept(&format!("{days}, whole, whole"), None).await,
            [6, 7],
            "{worse}"
        );
    }
}

#[tokio::test]
async fn a_damaged_backup_is_reported_and_displaces_no_intact_one() {
    let (memory, repository) = new(None).await;
    back_up(&repository, &tree(1, 2, 20_000)).await.unwrap();
    let (newer, _) = back_up(&repository, &tree(2, 2, 20_000)).await.unwrap();
    let keep = PrunePolicy {
        retention: "last=1".parse().unwrap(),
        only: None,
    };
    memory.remove_behind(&first_pack(&repository, &newer).await);
    // The first prune removes the lost pack from the index, and the second must still know.
    for _ in 0..2 {
        let pruned = prune_for(&repository, Some(&keep), None, false).await;
        let (report, decision) = pruned.unwrap();
        assert_eq!(report.forgotten, []);
        assert_eq!(decision.damaged, std::slice::from_ref(&newer));
    }
}

#[tokio::test]
async fn a_rule_follows_a_replaced_or_renamed_directory_but_keeps_rotating_paths_apart() {
    assert_eq!(kept("/a 1, /a 2, /a 3", None).await, [1, 2]);
    assert_eq!(kept("/a 1, /a 2, /b 2, /b 3", None).await, [2, 3]);
    assert_eq!(kept("/a 1, /b 1, /a 1, /a 1", None).await, [2, 3]);
    assert_eq!(
        kept("/a 1, /b 1, /a 2, /b 2, /a 3, /b 3", None).await,
        [2, 3, 4, 5]
    );
}

#[tokio::test]
async fn no_other_directory_displaces_the_backups_from_before_a_move() {
    let choices = [("/a", 1), ("/b", 1), ("/a", 2), ("/b", 2)];
    for number in 0..4_usize.pow(4) {
        let history = [0, 2, 4, 6].map(|shift| choices[number >> shift & 3]);
        let days = history.map(|(path, inode)| format!("{path} {inode}"));
        let days = days.join(",");
        let left = kept(&days, None).await;
        let (last_path, last_inode) = history[3];
        let own = (0..4).rev().filter(|day| history[*day].1 == last_inode);
        for day in own.take(2).filter(|day| history[*day].0 != last_path) {
            assert!(left.contains(&day), "day {day} of {days}: {left:?}");
        }
    }
    let days = "/a 1, /a 1, /a 2, /a 2, /b 1";
    assert_eq!(kept(days, None).await, [1, 2, 3, 4]);
    assert_eq!(kept(&format!("{days}, /b 1"), None).await, [2, 3, 4, 5]);
}

#[tokio::test]
async fn the_rule_of_one_path_leaves_a_directory_that_has_moved_away() {
    let days = "/a 1, /a 1, /a 1, /b 1, /a 2, /a 2, /a 2";
    assert_eq!(kept_at(days, Some("/a"), None).await, [0, 1, 2, 3, 5, 6]);
    let days = days.replace("1", "1 twin").replace("2", "2 own");
    let left = kept_at(&days, Some("/a"), Some(&alone(1))).await;
    assert_eq!(left, [2, 3, 5, 6]);
}

#[tokio::test]
async fn a_rule_follows_a_path_into_a_new_cluster_and_keeps_the_last_backup_of_the_old_one() {
    let days = "whole, whole, unread, rebuilt, rebuilt, rebuilt";
    assert_eq!(kept(days, None).await, [1, 4, 5]);
    let in_turns = "whole, rebuilt, whole, rebuilt, whole, rebuilt";
    assert_eq!(kept(in_turns, None).await, [2, 3, 4, 5]);
}

#[tokio::test]
async fn an_upgrade_forgets_nothing_that_the_last_release_kept() {
    let days = "released 1, released 1, released 1, released 2, 3, 4, 5";
    assert_eq!(kept(days, None).await, [1, 2, 3, 5, 6]);
}

#[tokio::test]
async fn a_schedule_leaves_the_backups_of_people_and_of_other_rules() {
    let days = "released, whole, other, released auto, twin, own, own, own";
    assert_eq!(kept(days, Some(&alone(1))).await, [0, 1, 2, 6, 7]);
    let schedule = alone(1);
    assert_eq!(
        kept("twin, changed, own, own", Some(&schedule)).await,
        [0, 1, 2, 3]
    );
    let added_later = alone(Nanos(2 * DAY).micros());
    assert_eq!(
        kept("released auto, twin, twin, twin", Some(&added_later)).await,
        [0, 2, 3]
    );
}

#[tokio::test]
async fn a_changed_rule_protects_its_backups_before_its_schedule_runs_again() {
    let mut schedules = alone(1);
    for (rule, expected) in [
        (Some("2d"), &[1, 2][..]),
        (Some("9y"), &[0, 1, 2]),
        (None, &[0, 1, 2]),
    ] {
        schedules.rules.insert(Version(2), rule.map(String::from));
        assert_eq!(kept("twin, own, own", Some(&schedules)).await, expected);
    }
}
