//! Typed values reach the cluster with the meaning that the manual gives them, and printed values can be typed back.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::run::{feed, ok};
use serde_json::Value;
use std::fs;
use std::path::Path;

/// Runs a command in Berlin, and returns its standard output and standard error.
fn run(dev: &Dev, args: &[&str]) -> Result<(String, String)> {
    let output = ok(dev.quarry(args).env("TZ", "Europe/Berlin"))?;
    Ok((
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    ))
}

fn json(dev: &Dev, args: &[&str]) -> Result<Value> {
    let (printed, _) = run(dev, &[args, &["--json"]].concat())?;
    Ok(serde_json::from_str(&printed)?)
}

#[test]
fn values_are_read_as_typed_and_printed_as_read() -> Result<()> {
    let sandbox = Sandbox::start(3)?;
    let (dev, scratch) = (&sandbox.dev, sandbox.scratch.path());
    dev.ok(["mkdir", "/d"])?;
    truncate_agrees_with_coreutils(dev, scratch)?;
    listed_times_can_be_typed_back(dev)?;
    schedules_have_a_zone_and_keep_the_last(dev)?;
    files_from_windows_work(dev, scratch)?;
    a_dry_run_predicts_the_prune(dev, scratch)?;
    sandbox.end()
}

fn truncate_agrees_with_coreutils(dev: &Dev, scratch: &Path) -> Result<()> {
    let local = scratch.join("sized");
    let local = local.to_str().context("UTF-8")?;
    for size in ["1GB", "<1M", "-1KB", "%4K", ">2MiB", "/1MB"] {
        quarry_tests::run::tool("truncate", ["-s", size, local])?;
        let (_, said) = run(dev, &["truncate", "-s", size, "/sized"])?;
        let is_decimal = size.ends_with('B') && !size.ends_with("iB");
        ensure!(said.contains("is read as") == is_decimal, "{size}: {said}");
        let (listed, _) = run(dev, &["ls", "-l", "/sized"])?;
        let expected = fs::metadata(local)?.len().to_string();
        let found = listed.split_whitespace().nth(4);
        ensure!(found == Some(&*expected), "{size}: {listed}");
    }
    dev.ok(["truncate", "-r", "/sized", "-s", "+1", "/copy"])?;
    ensure!(run(dev, &["ls", "-l", "/copy"])?.0.contains(" 2000001 "));
    Ok(())
}

fn listed_times_can_be_typed_back(dev: &Dev) -> Result<()> {
    feed(&mut dev.quarry(["put", "-", "/d/f"]), "then")?;
    dev.ok(["snapshot", "create", "/d", "s"])?;
    let (_, said) = run(dev, &["snapshot", "lock", "/d", "s", "--until", "6m"])?;
    ensure!(said.contains("6 minutes"), "{said}");
    let (listed, _) = run(dev, &["snapshot", "list", "/d"])?;
    let row = listed.lines().last().context("a row")?;
    let words: Vec<&str> = row.split_whitespace().collect();
    let (taken, until) = (words[1..3].join(" "), words[words.len() - 2..].join(" "));
    ensure!(run(dev, &["cat", "--at", &taken, "/d/f"])?.0 == "then");
    run(dev, &["snapshot", "lock", "/d", "s", "--until", &until])?;
    let said = dev.refused(["cat", "--at", "01/02/2026", "/d/f"])?;
    ensure!(said.contains("order of day and month"), "{said}");

    run(dev, &["policy", "set", "/d", "undelete=1.5 Days"])?;
    let (printed, _) = run(dev, &["policy", "get", "/d"])?;
    ensure!(printed == "undelete=36h\n", "{printed}");
    run(dev, &["policy", "set", "/d", &printed])?;
    Ok(())
}

fn schedules_have_a_zone_and_keep_the_last(dev: &Dev) -> Result<()> {
    dev.ok(["mkdir", "/s"])?;
    let add = ["schedule", "add", "/s", "--every", "365d"];
    let (_, said) = run(dev, &[&add[..], &["--keep", "24h, 7D"]].concat())?;
    ensure!(said.contains("in UTC"), "{said}");
    let listed = json(dev, &["schedule", "list", "/s"])?;
    ensure!(listed[0]["keep"] == "24h,7d" && listed[0]["timezone"] == "UTC");
    dev.ok(["schedule", "remove", "/s"])?;

    let zoned = ["--keep", "last=2", "--timezone", "local"];
    let (_, said) = run(dev, &[&add[..], &zoned].concat())?;
    ensure!(said.is_empty(), "{said}");
    let (listed, _) = run(dev, &["schedule", "list", "/s"])?;
    ensure!(listed.contains("last=2  Europe/Berlin"), "{listed}");
    for _ in 0..3 {
        dev.ok(["schedule", "run", "/s"])?;
    }
    let left = json(dev, &["snapshot", "list", "/s"])?;
    ensure!(left.as_array().context("a list")?.len() == 2, "{left}");
    Ok(())
}

fn files_from_windows_work(dev: &Dev, scratch: &Path) -> Result<()> {
    let save = |name: &str, text: &str| -> Result<String> {
        let text = format!("\u{feff}{text}\n\n").replace('\n', "\r\n");
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(scratch.join(name), bytes)?;
        Ok(scratch.join(name).display().to_string())
    };
    let client_file = save("client.toml", &fs::read_to_string(dev.client_file())?)?;
    let mut list = std::process::Command::new(quarry_tests::run::quarry());
    ok(list.args(["--cluster", &client_file, "ls", "/d/f"]))?;

    let password = save("password", "open sesame")?;
    let target = scratch.join("encrypted").display().to_string();
    dev.ok([
        "backup",
        "init",
        "--encrypt",
        "--password-file",
        &password,
        &target,
    ])?;
    let mut list = dev.quarry(["backup", "list", &target]);
    ok(list.env("QUARRY_BACKUP_PASSWORD", "open sesame"))?;
    dev.ok(["backup", "list", "--password-file", &password, &target])?;
    Ok(())
}

fn a_dry_run_predicts_the_prune(dev: &Dev, scratch: &Path) -> Result<()> {
    let repository = scratch.join("pruned");
    let target = repository.to_str().context("UTF-8")?;
    dev.ok(["backup", "init", target])?;
    for contents in ["one", "two", "three"] {
        feed(&mut dev.quarry(["put", "-", "/d/f"]), contents)?;
        dev.ok(["backup", "create", "/d", target])?;
    }
    let objects = || quarry_tests::run::tool("find", [target, "-printf", "%p %s %T@\n"]);
    let before = objects()?;
    let prune = [
        "backup",
        "prune",
        "--keep",
        "last=2,1y",
        "--timezone",
        "-05:00",
        target,
    ];
    let dry_run = [&prune[..], &["--dry-run"]].concat();
    let (printed, _) = run(dev, &dry_run)?;
    ensure!(
        printed.contains("(-05:00)") && printed.contains("last, yearly"),
        "{printed}"
    );
    let planned = json(dev, &dry_run)?;
    ensure!(objects()? == before, "a dry run changed the repository");
    let oldest = &planned["backups"][0];
    ensure!(oldest["kept"] == false && planned["forgotten"] == serde_json::json!([oldest["id"]]));
    ensure!(json(dev, &prune)?["forgotten"] == planned["forgotten"]);
    Ok(())
}
