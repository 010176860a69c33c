//! A survivor is restored with one shard from an earlier moment.

use super::{DATASERVERS, Site, text};
use anyhow::{Context, Result, ensure};
use quarry_tests::run::{ok, wait_until};
use std::fs;
use std::process::Command;

#[test]
fn a_restore_with_a_lagging_shard_keeps_old_files_and_reports_its_losses() -> Result<()> {
    Site::start(1)?.run(|site| {
        site.cluster.ok(["shard", "add"])?;
        site.cluster.ok(["mkdir", "/a"])?;
        site.cluster.ok(["mkdir", "--shard", "1", "/b"])?;
        for path in ["/a/moved", "/a/orphan", "/b/back"] {
            site.put(path, path)?;
        }
        site.cluster.ok(["snapshot", "create", "/", "whole"])?;
        let (replica, lagging) = (
            site.replica("metaserver-1", 1),
            site.scratch.path().join("lagging"),
        );
        site.cluster.stop("metaserver-1")?;
        ok(Command::new("cp").arg("-a").arg(&replica).arg(&lagging))?;
        site.cluster.start("metaserver-1")?;

        site.cluster.ok(["mkdir", "--shard", "1", "/a/new"])?;
        site.put("/a/new/unreferenced", "unreferenced")?;
        site.cluster.ok(["mv", "/a/moved", "/b/moved"])?;
        site.cluster.ok(["mv", "/a/orphan", "/a/new/orphan"])?;
        site.cluster.ok(["mv", "/b/back", "/a/back"])?;
        site.cluster.ok(["snapshot", "create", "/", "partial"])?;
        site.cluster.kill_all(&site.cluster.running())?;
        fs::remove_dir_all(&replica)?;
        fs::rename(&lagging, &replica)?;

        let config = site.cluster.folder("metaserver-1").join("metaserver.toml");
        let out = site.cluster.folder("metaserver-restored");
        site.cluster.ok([
            "metaserver",
            "restore",
            text(&config)?,
            "--out",
            text(&out)?,
        ])?;
        site.cluster.start("metaserver-restored")?;
        site.cluster.start_several(&DATASERVERS)?;
        let status = site.json(&["metaserver", "restore-status", "--wait"])?;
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
        site.refused(&["metaserver", "confirm-restore"], "--force")?;
        site.cluster
            .ok(["metaserver", "confirm-restore", "--force"])?;

        // A disk reports its chunks when it starts.
        site.cluster.stop(DATASERVERS[0])?;
        site.cluster.start(DATASERVERS[0])?;
        wait_until(
            "only the chunk of the lost file is pending deletion",
            || Ok(site.json(&["status"])?["doomed_chunks"] == 1),
        )?;
        wait_until("fsck is clean", || {
            Ok(site.json(&["fsck", "--deep"])?["clean"] == true)
        })?;
        site.check(
            repairs[2]["now_at"]
                .as_str()
                .context("the orphan has no path")?,
            "/a/orphan",
        )?;
        site.check("/b/moved", "/a/moved")?;
        site.check("/b/back", "/b/back")?;
        site.check("/.snapshot/whole/b/back", "/b/back")?;
        site.cluster.ok(["snapshot", "create", "/a", "after"])?;
        site.cluster
            .ok(["rm", "-r", "--snapshots", "/a", "/b", "/lost+found"])?;
        site.cluster.ok(["fsck"]).map(drop)
    })
}
