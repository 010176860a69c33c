//! Lost data reaches the status, no copy passes it on in silence, and its name is shown only to those who may list it.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::damage::replicas;
use quarry_tests::run::{ok, utf8, wait_until};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

/// Runs a command as a user, and returns whether it succeeded, and all that it printed.
fn run(sandbox: &Sandbox, user: &str, line: &str) -> Result<(bool, String)> {
    let mut command = sandbox.command(line);
    if user != "admin" {
        command.env("QUARRY_CLUSTER", format!("{user}.toml"));
    }
    let output = command.output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((output.status.success(), printed))
}

/// Damages the cluster's only chunk, and waits until a deep check has brought that to the status.
fn rot_only_chunk(sandbox: &Sandbox) -> Result<()> {
    let replicas = replicas(&sandbox.dev.dir().join("dataserver-1/disk-1"))?;
    let path = &replicas.values().next().context("no chunk")?.path;
    File::options()
        .write(true)
        .open(path)?
        .write_all_at(b"rot", 200_000)?;

    ensure!(
        run(sandbox, "admin", "fsck --deep")?
            .1
            .contains("lost file")
    );
    let is_reported = || Ok(run(sandbox, "admin", "status")?.1.contains("critical"));
    wait_until("the loss in the status", is_reported)
}

#[test]
fn a_loss_that_a_deep_check_has_found_is_reported_and_never_copied() -> Result<()> {
    let sandbox = Sandbox::start(1)?;
    fs::write(sandbox.path("large"), vec![7; 4 << 20])?;
    fs::write(sandbox.path("small"), "intact")?;
    let succeeds = |user: &str, line: &str| -> Result<String> {
        let (is_ok, printed) = run(&sandbox, user, line)?;
        ensure!(is_ok, "{line}: {printed}");
        Ok(printed)
    };
    for user in ["anna", "bert"] {
        ok(&mut sandbox.command(&format!("user add {user} --out {user}.toml")))?;
    }
    for line in [
        "chmod 755 /home/anna",
        "mkdir -m 700 /home/anna/private",
        "mkdir /home/anna/private/plans",
        "put large /home/anna/private/plans/secret",
        "put small /home/anna/private/plans/other",
        "snapshot create /home/anna before",
    ] {
        succeeds("anna", line)?;
    }
    rot_only_chunk(&sandbox)?;
    let fails = |line: &str, expected: &str| -> Result<()> {
        let (is_ok, printed) = run(&sandbox, "anna", line)?;
        ensure!(!is_ok && printed.contains(expected), "{line}: {printed}");
        Ok(())
    };
    let plans = "/home/anna/private/plans";
    fails(&format!("cp {plans}/secret {plans}/other"), "secret")?;
    fails(&format!("cp -r {plans} {plans}-copy"), "secret")?;
    fails(
        &format!("sync quarry://{plans} quarry://{plans}-synced"),
        "secret",
    )?;
    for dir in ["", "-copy", "-synced"] {
        ensure!(succeeds("anna", &format!("cat {plans}{dir}/other"))? == "intact");
    }

    let target = sandbox.path("backups");
    let target = utf8(&target)?;
    succeeds("admin", &format!("backup init {target}"))?;
    for dir in ["/home/anna", plans] {
        succeeds(
            "admin",
            &format!("schedule add {dir} --every 1d --backup {target}"),
        )?;
        run(&sandbox, "admin", &format!("schedule run {dir}"))?;
        let list = format!("schedule list {dir}");
        let has_failed = || Ok(succeeds("admin", &list)?.contains("secret"));
        wait_until("an incomplete backup", has_failed)?;
    }
    for line in ["status", "status --json", "schedule list /home/anna"] {
        let (_, printed) = run(&sandbox, "bert", line)?;
        ensure!(
            printed.contains("backup") && !printed.contains("plans"),
            "{line}: {printed}"
        );
    }

    succeeds("anna", &format!("put small {plans}/secret"))?;
    let restore = format!("snapshot restore {plans}/secret --at before --yes");
    fails(&restore, "nothing was changed")?;
    succeeds("anna", &format!("rm {plans}/secret"))?;
    fails(&restore, "have lost data")?;
    sandbox.end()
}

#[test]
fn a_sync_replaces_a_lost_file_and_a_restore_goes_past_it() -> Result<()> {
    let sandbox = Sandbox::start(1)?;
    fs::create_dir(sandbox.path("tree"))?;
    fs::write(sandbox.path("tree/large"), vec![7; 4 << 20])?;
    for number in 0..40 {
        fs::write(sandbox.path(&format!("tree/small-{number}")), "intact")?;
    }
    let succeeds = |line: &str| ok(&mut sandbox.command(line));
    succeeds("sync tree quarry:///tree")?;
    succeeds("backup init backups")?;
    succeeds("backup create /tree backups")?;
    rot_only_chunk(&sandbox)?;
    for number in 0..40 {
        succeeds(&format!("rm /tree/small-{number}"))?;
    }
    let (is_ok, printed) = run(&sandbox, "admin", "backup restore backups quarry:///tree")?;
    ensure!(!is_ok && printed.contains("move it away"), "{printed}");
    ensure!(
        succeeds("ls /tree")?
            .stdout
            .split(|byte| *byte == b'\n')
            .count()
            > 41
    );
    succeeds("sync tree quarry:///tree")?;
    ensure!(succeeds("cat /tree/large")?.stdout == vec![7; 4 << 20]);
    sandbox.end()
}
