//! `put`, `get`, `append`, `cp` and `snapshot restore` with the sources, targets and users that people really have.
//!
//! Each scenario is a shell script beside this file. It runs after `prelude.sh`, in an empty local directory, with an
//! empty directory `$R` in the cluster and a mount of the cluster at `$M`.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::mounts::Mount;
use quarry_tests::run::quarry;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

/// Runs named scripts against one cluster, and reports all that fail.
fn run(scripts: &[(&str, &str)]) -> Result<()> {
    let sandbox = Sandbox::start(1)?;
    let scratch = sandbox.scratch.path();
    fs::set_permissions(scratch, Permissions::from_mode(0o755))?;
    let mount = Mount::new(sandbox.dev.quarry(["mount"]), &scratch.join("mount"))?;
    let binaries = quarry().parent().context("a directory")?.to_owned();
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH")?);
    let mut failures = String::new();
    for (name, script) in scripts {
        let (local, remote) = (scratch.join(name), format!("/{name}"));
        fs::create_dir(&local)?;
        sandbox.dev.ok(["mkdir", &remote])?;
        let output = Command::new("bash")
            .args(["-c", &[include_str!("prelude.sh"), script].concat()])
            .current_dir(local)
            .envs([("PATH", &path), ("R", &remote)])
            .env("M", mount.path())
            .env("QUARRY_CLUSTER", sandbox.dev.client_file())
            .stdin(Stdio::null())
            .output()?;
        if !output.status.success() {
            failures += &format!("{name}: {}\n", String::from_utf8_lossy(&output.stderr));
        }
    }
    ensure!(failures.is_empty(), "{failures}");
    mount.end()?;
    sandbox.end()
}

#[test]
fn success_means_that_every_source_arrived_with_its_metadata() -> Result<()> {
    run(&[
        ("collisions", include_str!("collisions.sh")),
        ("metadata", include_str!("metadata.sh")),
        ("users", include_str!("users.sh")),
    ])
}

#[test]
fn transfers_work_with_unusual_targets_and_always_end() -> Result<()> {
    run(&[
        ("disks", include_str!("disks.sh")),
        ("streams", include_str!("streams.sh")),
        ("endless", include_str!("endless.sh")),
    ])
}

#[test]
fn a_stopped_pipeline_is_appended_but_never_published() -> Result<()> {
    run(&[("signals", include_str!("signals.sh"))])
}
