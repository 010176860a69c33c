//! Restoring everything that was deleted below a directory, and purging it.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::run::{feed, ok};
use quarry_tests::scenarios;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

fn put(dev: &Dev, files: &[(&str, &str)]) -> Result<()> {
    for (path, text) in files {
        let (dir, _) = path.rsplit_once('/').context("an absolute path")?;
        dev.ok(["mkdir", "-p", dir])?;
        feed(&mut dev.quarry(["put", "-", path]), text)?;
    }
    Ok(())
}

/// Runs a command with `--json`, checks its exit code, and returns its entries.
fn entries(mut command: Command, code: i32) -> Result<Vec<Value>> {
    let output = command.arg("--json").output()?;
    ensure!(output.status.code() == Some(code), "{output:?}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Like [`entries`], as sorted lines of outcome and path.
fn outcomes(command: Command, code: i32) -> Result<Vec<String>> {
    let line = |entry: &Value| format!("{} {}", entry["outcome"], entry["path"]).replace('"', "");
    let mut lines: Vec<String> = entries(command, code)?.iter().map(line).collect();
    lines.sort();
    Ok(lines)
}

/// The time at which the only deleted entry of `dir` was deleted, in the cluster's own clock.
fn deleted_at(dev: &Dev, dir: &str) -> Result<String> {
    let listed = entries(dev.quarry(["undelete", "list", dir]), 0)?;
    Ok(listed[0]["removed"].as_str().context("a time")?.to_owned())
}

fn restores_since(dev: &Dev) -> Result<()> {
    put(
        dev,
        &[
            ("/p/early", "early"),
            ("/p/mark/first", ""),
            ("/p/live/deep/a", "a"),
            ("/p/emptied/sub/b", "b"),
            ("/p/tree/sub/c", "c"),
            ("/p/again/d", "d"),
            ("/p/again/taken", "old"),
            ("/p/twice", "one"),
        ],
    )?;
    dev.ok(["rm", "/p/early"])?;
    dev.ok(["rm", "/p/mark/first"])?;
    let since = deleted_at(dev, "/p/mark")?;
    put(dev, &[("/p/twice", "two")])?;
    dev.ok(["rm", "/p/live/deep/a", "/p/emptied/sub/b", "/p/twice"])?;
    dev.ok(["rmdir", "/p/emptied/sub", "/p/emptied"])?;
    dev.ok(["rm", "-r", "/p/tree", "/p/again"])?;
    put(dev, &[("/p/again/taken", "new")])?;

    let expected = [
        "conflict /p/again/taken",
        "restored /p/again/d",
        "restored /p/emptied",
        "restored /p/emptied/sub",
        "restored /p/emptied/sub/b",
        "restored /p/live/deep/a",
        "restored /p/mark/first",
        "restored /p/tree",
        "restored /p/twice",
        "superseded /p/twice",
    ];
    let before = dev.stdout(&["ls", "-R", "/p"])?;
    let planned = outcomes(dev.quarry(["undelete", "-n", "--since", &since, "/p"]), 1)?;
    ensure!(planned == expected, "{planned:?}");
    ensure!(dev.stdout(&["ls", "-R", "/p"])? == before);
    let done = outcomes(dev.quarry(["undelete", "--since", &since, "/p"]), 1)?;
    ensure!(done == expected, "{done:?}");
    let paths = "/p/live/deep/a /p/emptied/sub/b /p/tree/sub/c /p/again/d /p/again/taken /p/twice";
    let args: Vec<&str> = ["cat"].into_iter().chain(paths.split(' ')).collect();
    ensure!(dev.stdout(&args)? == "abcdnewtwo");
    dev.refused(["stat", "/p/early"])?;

    // The top of the walk may be deleted too, and a glob matches deleted names.
    dev.ok(["rm", "-r", "/p/live"])?;
    ensure!(outcomes(dev.quarry(["undelete", "-R", "/p/live"]), 0)? == ["restored /p/live"]);
    dev.ok(["undelete", "/p/ear*"])?;
    ensure!(dev.stdout(&["cat", "/p/early"])? == "early");
    ensure!(
        dev.refused(["undelete", "-R", "/p/never"])?
            .contains("no such")
    );

    // Only "old" and "one" are still deleted.
    let left = entries(dev.quarry(["undelete", "purge", "/p"]), 0)?;
    let bytes = left.iter().filter_map(|entry| entry["bytes"].as_u64());
    ensure!(bytes.sum::<u64>() == 6, "{left:?}");
    Ok(())
}

fn purges(dev: &Dev, scratch: &Path) -> Result<()> {
    let files = ["/q/old", "/q/mark/m", "/q/e/s/f", "/q/t/g", "/q/kept"];
    put(dev, &files.map(|path| (path, path)))?;
    dev.ok(["snapshot", "create", "/q", "before"])?;
    dev.ok(["rm", "/q/old"])?;
    dev.ok(["rm", "/q/mark/m"])?;
    let mark = deleted_at(dev, "/q/mark")?;
    dev.ok(["rm", "/q/e/s/f"])?;
    dev.ok(["rmdir", "/q/e/s", "/q/e"])?;
    dev.ok(["rm", "-r", "/q/t"])?;

    let client_file = scratch.join("bob.toml");
    ok(dev
        .quarry(["user", "add", "bob", "--out"])
        .arg(&client_file))?;
    dev.ok(["chmod", "777", "/q/mark"])?;
    let mut as_bob = dev.quarry(["undelete", "purge", "/q/mark"]);
    as_bob.env("QUARRY_CLUSTER", &client_file);
    ensure!(outcomes(as_bob, 1)? == ["failed /q/mark/m"]);

    let purge = |args: &[&str]| outcomes(dev.quarry([&["undelete", "purge"], args].concat()), 0);
    ensure!(purge(&["--dry-run", "/q"])?.len() == 6);
    ensure!(purge(&["--older-than", &mark, "/q"])? == ["purged /q/old"]);
    dev.refused(["undelete", "/q/old"])?;
    ensure!(purge(&["/q/mark/m"])? == ["purged /q/mark/m"]);
    let rest = ["/q/e", "/q/e/s", "/q/e/s/f", "/q/t"].map(|path| format!("purged {path}"));
    ensure!(purge(&["/q"])? == rest);
    ensure!(entries(dev.quarry(["undelete", "list", "-R", "/q"]), 0)?.is_empty());
    ensure!(dev.stdout(&["cat", "/q/kept"])? == "/q/kept");
    for path in files {
        ensure!(dev.stdout(&["cat", "--at", "before", path])? == path);
    }
    Ok(())
}

scenarios! {
    sandbox = Sandbox::start(1);
    everything_deleted_since_a_time_is_restored_and_nothing_replaced: restores_since(&sandbox.dev);
    a_purge_spares_snapshots_newer_deletions_and_the_files_of_others: purges(&sandbox.dev, sandbox.scratch.path());
}
