//! A survivor is restored with one shard from an earlier moment.

use super::{DATASERVERS, check, put, replica_dir, with_cluster};
use anyhow::{Context, Result, ensure};
use quarry_tests::run::{ok, utf8, wait_until};
use std::fs;
use std::process::Command;

#[test]
fn a_restore_with_a_lagging_shard_keeps_old_files_and_reports_its_losses() -> Result<()> {
    with_cluster(1, |cluster| {
        cluster.ok(["shard", "add"])?;
        cluster.ok(["mkdir", "/a"])?;
        cluster.ok(["mkdir", "--shard", "1", "/b"])?;
        for path in ["/a/moved", "/a/orphan", "/b/back"] {
            put(cluster, path, path)?;
        }
        cluster.ok(["snapshot", "create", "/", "whole"])?;
        let (replica, lagging) = (
            replica_dir(cluster, "metaserver-1", 1),
            cluster.scratch().join("lagging"),
        );
        cluster.stop("metaserver-1")?;
        ok(Command::new("cp").arg("-a").arg(&replica).arg(&lagging))?;
        cluster.start("metaserver-1")?;

        cluster.ok(["mkdir", "--shard", "1", "/a/new"])?;
        put(cluster, "/a/new/unreferenced", "unreferenced")?;
        cluster.ok(["mv", "/a/moved", "/b/moved"])?;
        cluster.ok(["mv", "/a/orphan", "/a/new/orphan"])?;
        cluster.ok(["mv", "/b/back", "/a/back"])?;
        cluster.ok(["snapshot", "create", "/", "partial"])?;
        cluster.kill_all(&cluster.running())?;
        fs::remove_dir_all(&replica)?;
        fs::rename(&lagging, &replica)?;

        let config = cluster.folder("metaserver-1").join("metaserver.toml");
        let out = cluster.folder("metaserver-restored");
        cluster.ok([
            "metaserver",
            "restore",
            utf8(&config)?,
            "--out",
            utf8(&out)?,
        ])?;
        cluster.start("metaserver-restored")?;
        cluster.start_dataservers()?;
        let status = cluster.report("metaserver restore-status --wait")?;
        ensure!(
            status["lost_file_count"] == 1 && status["lost_files"][0]["path"] == "/a/new",
            "{status}"
        );
        let repairs = &status["reconciliation"]["repairs"];
        let expected = [
            ("lost", "/a/new"),
            ("snapshot_deleted", "/.snapshot/partial"),
            ("orphaned", "/a/new/orphan"),
            ("moved", "/a/back"),
            ("relinked", "/b/moved"),
        ];
        for (index, (kind, path)) in expected.into_iter().enumerate() {
            ensure!(
                repairs[index]["kind"] == kind && repairs[index]["path"] == path,
                "{status}"
            );
        }
        cluster.refuses("metaserver confirm-restore", "--force")?;
        cluster.ok(["metaserver", "confirm-restore", "--force"])?;

        // A disk reports its chunks when it starts.
        cluster.stop(DATASERVERS[0])?;
        cluster.start(DATASERVERS[0])?;
        wait_until(
            "only the chunk of the lost file is pending deletion",
            || Ok(cluster.report("status")?["doomed_chunks"] == 1),
        )?;
        wait_until("fsck is clean", || {
            Ok(cluster.report("fsck --deep")?["clean"] == true)
        })?;
        check(
            cluster,
            repairs[2]["now_at"]
                .as_str()
                .context("the orphan has no path")?,
            "/a/orphan",
        )?;
        check(cluster, "/b/moved", "/a/moved")?;
        check(cluster, "/b/back", "/b/back")?;
        check(cluster, "/.snapshot/whole/b/back", "/b/back")?;
        cluster.ok(["snapshot", "create", "/a", "after"])?;
        cluster.ok(["rm", "-r", "--snapshots", "/a", "/b", "/lost+found"])?;
        cluster.ok(["fsck"]).map(drop)
    })
}
