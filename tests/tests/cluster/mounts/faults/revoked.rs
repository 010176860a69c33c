//! The mount of a revoked user fails calls promptly, logs the cause once, and can be unmounted.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::mounts::Mount;
use quarry_tests::run::wait_until;
use std::fs::{self, File};
use std::io::{self, Read, Write};

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

#[test]
fn a_revoked_users_mount_denies_access_and_unmounts() -> Result<()> {
    let it = Sandbox::start(1)?;
    let at = |name: &str| it.scratch.path().join(name);
    let (client_file, log) = (at("bob.toml"), at("log"));
    let out = client_file.to_str().context("utf-8")?;
    it.dev
        .ok(["user", "add", "bob", "--uid", "1234", "--out", out])?;
    it.dev.ok(["chmod", "777", "/home"])?;
    fs::write(at("data"), vec![7; 1 << 20])?;
    it.dev
        .ok(["put", at("data").to_str().context("utf-8")?, "/home/data"])?;
    let mut command = it.dev.quarry(["mount"]);
    command
        .env("QUARRY_CLUSTER", &client_file)
        .stderr(File::create(&log)?);
    let mount = Mount::new(command, &at("mount"))?;
    let mut writer = File::create(mount.at("home/written"))?;
    writer.write_all(&[1; 100_000])?;
    writer.sync_all()?;
    let mut reader = File::open(mount.at("home/data"))?;

    it.dev.ok(["user", "revoke", "bob"])?;
    let denied = Some(libc::EACCES);
    wait_until("the mount denies access", || {
        Ok(errno(writer.metadata()) == denied)
    })?;
    for _ in 0..3 {
        ensure!(errno(fs::read(mount.at("home/data"))) == denied);
        ensure!(errno(fs::create_dir(mount.at("home/dir"))) == denied);
        ensure!(errno(fs::read_dir(mount.path())) == denied);
    }
    ensure!(errno(reader.read_exact(&mut [0; 10])) == denied);
    let synced = writer
        .write_all(&[2; 100_000])
        .and_then(|()| writer.sync_all());
    ensure!(errno(synced) == denied);
    drop((reader, writer));
    it.dev
        .ok(["umount", mount.path().to_str().context("utf-8")?])?;
    drop(mount);

    let log = fs::read_to_string(log)?;
    let causes = log.lines().filter(|line| line.contains("EACCES"));
    let causes: Vec<&str> = causes.collect();
    ensure!(causes.len() == 1 && causes[0].contains("revoked"), "{log}");
    ensure!(log.lines().count() < 8, "{log}");
    it.end()
}
