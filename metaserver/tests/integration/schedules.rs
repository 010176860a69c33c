//! Scheduled backups that the leader runs.

use crate::fake::Cluster;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::backups::Job;
use quarry_common::wire::meta::{
    MetaBody, MetaReply, Op, OpReply, Plan, Read, ReadReply, ScheduleChange, When,
};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Records its start, and runs until the file `go` exists.
const PROGRAM: &str = r#"#!/bin/sh
here=$(dirname "$0")
echo '{"is_incomplete": false, "warnings": []}'
[ "$6" = create ] || exit 0
echo >> "$here/begun"
while [ ! -e "$here/go" ]; do sleep 0.1; done
"#;

fn begun(dir: &Path) -> usize {
    std::fs::read(dir.join("begun")).map_or(0, |lines| lines.len())
}

async fn until_begun(dir: &Path, count: usize) {
    let since = Instant::now();
    while begun(dir) < count {
        let begun = begun(dir);
        assert!(
            since.elapsed() < Duration::from_secs(20),
            "{begun} of {count}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Writes an executable script, in a child process. Concurrent forks of this one would inherit the open file, and it could not be
/// run.
fn program(dir: &Path, script: &str) -> PathBuf {
    let program = dir.join("program");
    let write = r#"printf %s "$1" > "$0" && chmod +x "$0""#;
    let mut shell = Command::new("sh");
    let written = shell.args(["-c", write]).arg(&program).arg(script);
    assert!(written.status().unwrap().success());
    program
}

/// Makes a directory with a schedule that backs it up, and lets that run now.
async fn back_up(cluster: &Cluster, name: &str, keep_backups: Option<&str>) -> InodeId {
    let mkdir = Op::Mkdir {
        parent: InodeId::ROOT,
        name: name.into(),
        mode: 0o755.into(),
    };
    let Ok(OpReply::Attr(made)) = cluster.mutate(mkdir).await else {
        panic!("no directory")
    };
    let plan = Plan {
        when: When::Every(365 * 86_400),
        keep: "1d".into(),
        backup: Some("/backups".into()),
        keep_backups: keep_backups.map(str::to_owned),
    };
    let add = Op::AddSchedule {
        dir: made.inode,
        plan,
    };
    let Ok(OpReply::Schedule(schedule)) = cluster.mutate(add).await else {
        panic!("no schedule")
    };
    let run = Op::ChangeSchedule {
        dir: made.inode,
        number: schedule.number,
        change: ScheduleChange::Run,
    };
    cluster.mutate(run).await.unwrap();
    made.inode
}

/// Logs its job, and reports a failed prune.
const REFUSES_TO_PRUNE: &str = r#"#!/bin/sh
[ "$6" = create ] || { echo '{"is_incomplete": false, "warnings": []}'; exit; }
echo "$QUARRY_BACKUP_JOB" >> "$(dirname "$0")/told"
echo '{"is_incomplete": false, "warnings": ["cannot remove old backups: no way"]}'
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_prune_is_reported_and_does_not_repeat_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let program = program(dir.path(), REFUSES_TO_PRUNE);
    let mut cluster = Cluster::start_with(1, 3, 600, Some(program)).await;
    cluster.open_session().await;
    let inode = back_up(&cluster, "d", Some("30d,3y")).await;
    let since = Instant::now();
    let why = loop {
        let read = Read::Schedules { dir: Some(inode) };
        let read = cluster.client.ask(MetaBody::Read(read)).await;
        let Ok(MetaReply::Read(ReadReply::Schedules(mut all))) = read else {
            panic!("no schedules")
        };
        if let Some(why) = all.pop().unwrap().failed {
            break why;
        }
        assert!(since.elapsed() < Duration::from_secs(20));
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert_eq!(why, "cannot remove old backups: no way");
    // The backup exists, so a failed prune does not repeat it.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let told = std::fs::read_to_string(dir.path().join("told")).unwrap();
    let job: Job = serde_json::from_str(&told).expect("exactly one job");
    assert_eq!((&job.path[..], &job.target[..]), (&b"/d"[..], "/backups"));
    assert_eq!(job.origin.keep.as_deref(), Some("30d,3y"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn due_backups_run_two_at_a_time_until_all_are_made() {
    let dir = tempfile::tempdir().unwrap();
    let program = program(dir.path(), PROGRAM);
    let mut cluster = Cluster::start_with(1, 3, 600, Some(program)).await;
    cluster.open_session().await;
    for number in 0..5 {
        back_up(&cluster, &format!("d{number}"), None).await;
    }
    until_begun(dir.path(), 2).await;
    // The leader checks the schedules every second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(begun(dir.path()), 2);
    std::fs::write(dir.path().join("go"), "").unwrap();
    until_begun(dir.path(), 5).await;
    cluster.stop().await;
}
