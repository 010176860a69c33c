//! Runs two outside suites on a mount: pjdfstest (POSIX semantics and errors of system calls) and fsx (random reads,
//! writes and mappings of one file).

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::{Mount, with_helpers};
use quarry_tests::power::LoopDisk;
use quarry_tests::run::ok;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `features` lists the optional features that a mount supports. The others are specific to FreeBSD.
const PJDFSTEST: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
stat_st_birthtime = {}
utime_now = {}
utimensat = {}

[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]

[settings]
naptime = 0.01
"#;

/// All operations, on a file that is longer than a mount's write buffer.
const FSX: &str = r#"
flen = 6000000

[opsize]
max = 200000

[weights]
close_open = 2.0
invalidate = 1.0
mapread = 5.0
mapwrite = 5.0
read = 10.0
write = 10.0
truncate = 3.0
fsync = 1.0
fdatasync = 1.0
posix_fallocate = 1.0
punch_hole = 3.0
sendfile = 1.0
posix_fadvise = 1.0
copy_file_range = 3.0
"#;

/// A fixed seed makes the run reproducible.
const FSX_SEED: &str = "20261218";
const FSX_OPERATIONS: &str = "4000";

/// A program that `scripts/setup/suites.sh` has installed.
fn program(name: &str) -> Result<Command> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = cache.or_else(home).context("there is a HOME")?;
    let program = cache.join("quarry/suites/bin").join(name);
    let missing = || {
        format!(
            "{} is missing: run scripts/setup/suites.sh first",
            program.display()
        )
    };
    fs::metadata(&program).with_context(missing)?;
    Ok(Command::new(program))
}

/// Runs a test with a mount, and a directory on another file system.
fn on_a_mount(run: impl FnOnce(&Path, &Path) -> Result<()>) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    // Its tests act as other users, too.
    fs::set_permissions(scratch.path(), Permissions::from_mode(0o755))?;
    let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 3)?;
    let mount = Mount::new(
        dev.quarry(["mount", "--allow-other"]),
        &scratch.path().join("mount"),
    )?;
    run(mount.path(), disk.path())?;
    mount.end()?;
    dev.stop()
}

fn config(text: &str) -> Result<tempfile::NamedTempFile> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), text)?;
    Ok(file)
}

fn pjdfstest(mut suite: Command, settings: &str, mount: &Path, other: &Path) -> Result<String> {
    let config = config(&format!("{PJDFSTEST}\n{settings}"))?;
    suite.arg("-c").arg(config.path()).arg("-p").arg(mount);
    let output = suite.arg("-s").arg(other).output()?;
    // Hundreds of tests pass, and each prints a line.
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let failed: Vec<&str> = said.lines().filter(|line| !line.ends_with(" ok")).collect();
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}\n{errors}", failed.join("\n"));
    Ok(said)
}

#[test]
fn pjdfstest_passes() -> Result<()> {
    on_a_mount(|mount, other| {
        pjdfstest(program("pjdfstest")?, "", mount, other)?;
        // These remount read-only, which fails while other tests have files open for writing.
        let links = tempfile::tempdir()?;
        let mut suite = with_helpers(&links.path().join("sbin"))?;
        suite.arg(program("pjdfstest")?.get_program()).arg("erofs");
        let said = pjdfstest(suite, "allow_remount = true", mount, other)?;
        let is_tried =
            |line: &str| line.starts_with("open::erofs_new_file") && line.ends_with(" ok");
        ensure!(said.lines().any(is_tried), "{said}");
        Ok(())
    })
}

#[test]
fn fsx_passes() -> Result<()> {
    on_a_mount(|mount, other| {
        let config = config(FSX)?;
        let mut suite = program("fsx")?;
        suite
            .args(["-S", FSX_SEED, "-N", FSX_OPERATIONS])
            .arg("-f")
            .arg(config.path());
        ok(suite.arg("-P").arg(other).arg(mount.join("file"))).map(drop)
    })
}
