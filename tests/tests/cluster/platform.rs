//! Containers, Kubernetes, NFS, SMB, the disk cache, mirrors and stolen hardware. The tests are in `tests/platform`.

use crate::s3::{NO_INSTANCE_METADATA, clients};
use anyhow::{Context, Result};
use quarry_tests::run::{ok, quarry};
use std::path::Path;
use std::process::Command;

/// Runs pytest, with `enclosed` apart from the machine's files and settings.
fn pytest(enclosed: bool, selection: &[&str]) -> Result<()> {
    let (scratch, binary, clients) = (tempfile::tempdir()?, quarry(), clients()?);
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("platform");
    let path = std::env::join_paths([
        binary.parent().context("the binary is in a directory")?,
        &clients.join("../../platform/bin"),
        &clients.join("../../suites/bin"),
        Path::new("/usr/sbin"),
        Path::new("/usr/bin"),
    ])?;
    let mut command = Command::new("env");
    if enclosed {
        command.arg(tests.join("enclose.sh")).arg(scratch.path());
    }
    ok(command
        .arg(clients.join("python3"))
        .args(["-B", "-m", "pytest", "-x", "--basetemp"])
        .arg(scratch.path().join("pytest"))
        .args(selection)
        .current_dir(tests)
        .env_clear()
        .env("PATH", path)
        .env("HOME", scratch.path())
        .envs([NO_INSTANCE_METADATA]))?;
    Ok(())
}

#[test]
fn the_driver_manages_volumes() -> Result<()> {
    pytest(false, &["test_csi.py", "-k", "not sanity"])
}

#[test]
fn mounts_outlive_the_mounter() -> Result<()> {
    pytest(true, &["test_mounter.py", "-k", "not long"])
}

#[test]
fn handles_and_positions_are_stable() -> Result<()> {
    pytest(false, &["test_export.py"])
}

#[test]
fn the_disk_cache_suits_training_data() -> Result<()> {
    pytest(false, &["test_cache.py"])
}

#[test]
fn a_mirror_equals_its_source() -> Result<()> {
    pytest(false, &["test_mirror.py"])
}

#[test]
fn a_failover_and_a_failback_are_a_round_trip() -> Result<()> {
    pytest(false, &["test_failback.py"])
}

#[test]
fn the_runbooks_recover_from_a_lost_site_and_a_stolen_key() -> Result<()> {
    pytest(false, &["test_runbooks.py"])
}

mod long {
    use super::*;

    #[test]
    fn a_mirror_works_at_a_distance_and_stops_on_a_full_standby() -> Result<()> {
        pytest(false, &["test_mirror_limits.py"])
    }

    #[test]
    fn encrypted_disks() -> Result<()> {
        pytest(true, &["test_encryption.py"])
    }

    #[test]
    fn csi_sanity() -> Result<()> {
        pytest(false, &["test_csi.py", "-k", "sanity"])
    }

    #[test]
    fn csi_mounter() -> Result<()> {
        pytest(true, &["test_mounter.py", "-k", "long"])
    }

    #[test]
    fn kubernetes() -> Result<()> {
        pytest(true, &["test_kubernetes.py"])
    }

    #[test]
    fn kubernetes_guards() -> Result<()> {
        pytest(true, &["test_kubernetes_recovery.py", "-k", "guard"])
    }

    #[test]
    fn kubernetes_runbook() -> Result<()> {
        pytest(true, &["test_kubernetes_recovery.py", "-k", "runbook"])
    }

    #[test]
    fn nfs_and_samba() -> Result<()> {
        pytest(true, &["test_servers.py"])
    }
}
