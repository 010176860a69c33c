//! `-o writeback` acknowledges changes in new directories locally, and commits them later. [`super::delegations`] tests
//! recalls and failures.

use super::rules::{rules, rules_of_containers, rules_of_id_mapping};
use super::{TwoMounts, mounted};
use anyhow::{Context, Result, ensure};
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::mounts::Mount;
use quarry_tests::run::ok;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

/// The mount sends nothing by itself during a test.
const SLOW: &str = "writeback=60";

/// Runs a shell script with two paths as `$1` and `$2`.
fn shell(script: &str, one: &Path, other: &Path) -> Result<()> {
    let mut command = Command::new("sh");
    ok(command.args(["-ec", script, "sh"]).arg(one).arg(other)).map(drop)
}

/// The entries that a mount has queued so far, and how many of them it has committed. Asking makes them due.
fn progress(mount: &Mount) -> Result<(u64, u64)> {
    let mut value = [0; 64];
    let name = "system.quarry.mount.writeback";
    let len = rustix::fs::getxattr(mount.path(), name, &mut value[..])?;
    let mut numbers = std::str::from_utf8(&value[..len])?.split(' ');
    let mut next = || anyhow::Ok(numbers.next().context("a number")?.parse::<u64>()?);
    Ok((next()?, next()?))
}

fn sync(dir: &Path) -> Result<()> {
    Ok(File::open(dir)?.sync_all()?)
}

fn tools_do_not_wait(it: &TwoMounts) -> Result<()> {
    let source = it.at("source");
    let prepare = r#"mkdir -p "$1/a/b" "$1/c"; cd "$1"
        echo small >a/small; seq 3000 >a/b/chunk; seq 90000 >c/stream; : >empty
        ln -s a/small link; ln -s ../a c/up; ln a/small c/hard
        chmod 444 a/b/chunk; chown 12:34 c/stream; chmod 2750 c
        tar --format=posix -cf "$2/source.tar" .
        export GIT_DIR="$2/source.git" GIT_WORK_TREE=.
        git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm all"#;
    shell(prepare, &source, it.scratch.path())?;
    for (name, script) in [
        ("tar", r#"tar -xf "$1.tar" -C "$2""#),
        ("cp", r#"cp -a "$1/." "$2""#),
        ("rsync", r#"rsync -aH "$1/" "$2""#),
        (
            "git",
            r#"git --git-dir="$1.git" --work-tree="$2" checkout -qf"#,
        ),
    ] {
        // A mount that was just recalled asks for no delegation.
        let mount = mounted(&it.dev, &it.at("third"), &["-o", SLOW])?;
        fs::create_dir(mount.at(name))?;
        shell(script, &source, &mount.at(name))?;
        let (queued, committed) = progress(&mount)?;
        ensure!(queued >= 10, "{name} has queued too little");
        ensure!(committed == 0, "{name} has waited for a commit");
        // The times that the mount has predicted are those that it commits.
        let list = r#"cd "$1"; find . -printf '%p %y %m %U %G %n %s %T@ %C@ %l\n' | sort >"$2""#;
        shell(list, &mount.at(name), &it.at("predicted"))?;
        sync(mount.path())?;
        shell(list, &it.other.at(name), &it.at("committed"))?;
        let predicted = fs::read_to_string(it.at("predicted"))?;
        let committed = fs::read_to_string(it.at("committed"))?;
        ensure!(predicted == committed, "{name}:\n{predicted}\n{committed}");
        match name {
            "git" => shell(r#"diff -r "$1" "$2""#, &source, &it.other.at(name))?,
            _ => assert_same(&source, &it.other.at(name))?,
        }
        mount.end()?;
    }
    Ok(())
}

fn unusual_tree(it: &TwoMounts) -> Result<()> {
    let tree = it.at("unusual");
    make(&tree, 20_261_226, Scale::Small)?;
    shell(r#"cp -a "$1" "$2""#, &tree, &it.one.at("unusual"))?;
    assert_same(&tree, &it.one.at("unusual"))?;
    assert_same(&tree, &it.other.at("unusual"))
}

fn large_file(it: &TwoMounts) -> Result<()> {
    it.with_third(SLOW, |mount| {
        let data: Vec<u8> = (0..5_000_000_u32).map(|at| (at % 251) as u8).collect();
        fs::create_dir(mount.at("large"))?;
        fs::write(mount.at("large/new"), &data)?;
        let (before, _) = progress(mount)?;
        fs::rename(mount.at("large/new"), mount.at("large/file"))?;
        fs::write(mount.at("large/next"), "next")?;
        ensure!(progress(mount)? == (before + 2, before), "the tree is kept");
        ensure!(fs::read(it.other.at("large/file"))? == data);
        Ok(())
    })
}

fn open_file(it: &TwoMounts) -> Result<()> {
    fs::create_dir(it.one.at("open"))?;
    let (before, _) = progress(&it.one)?;
    let mut options = File::options();
    options.read(true).write(true).create_new(true);
    let mut file = options.open(it.one.at("open/file"))?;
    file.write_all(&[1; 8_192])?;
    ensure!(progress(&it.one)?.0 > before, "the file is queued");
    let other = File::options().write(true).open(it.other.at("open/file"))?;
    other.write_all_at(&[2], 0)?;
    other.sync_all()?;
    let mut first = [0];
    file.read_exact_at(&mut first, 0)?;
    ensure!(first == [2], "the holder has kept a stale page");
    Ok(())
}

fn durable(it: &TwoMounts) -> Result<()> {
    let third = || mounted(&it.dev, &it.at("third"), &["-o", SLOW]);
    let mount = third()?;
    fs::create_dir_all(mount.at("synced/below"))?;
    fs::write(mount.at("synced/earlier"), "earlier")?;
    let mut file = File::create(mount.at("synced/below/file"))?;
    file.write_all(&[7; 5_000])?;
    file.sync_all()?;
    fs::create_dir(mount.at("temporary"))?;
    fs::write(mount.at("temporary/file"), "whole")?;
    let (queued, committed) = progress(&mount)?;
    ensure!(committed + 1 == queued, "fsync has waited for the queue");
    fs::write(mount.at("temporary/last"), "whole")?;
    fs::rename(mount.at("temporary"), mount.at("published"))?;
    drop(file);
    mount.kill()?;
    ensure!(fs::read(it.other.at("synced/earlier"))? == b"earlier");
    ensure!(fs::read(it.other.at("synced/below/file"))? == [7; 5_000]);
    ensure!(fs::read(it.other.at("published/last"))? == b"whole");

    let mount = third()?;
    fs::create_dir(mount.at("unmounted"))?;
    fs::write(mount.at("unmounted/file"), "last")?;
    mount.end()?;
    ensure!(fs::read(it.other.at("unmounted/file"))? == b"last");
    Ok(())
}

#[test]
fn new_directories_are_filled_without_waiting_and_arrive_whole() -> Result<()> {
    let it = TwoMounts::start(1, &[], &["-o", "writeback"])?;
    open_file(&it).context("an open file sees remote writes after a recall")?;
    tools_do_not_wait(&it).context("common tools wait for no commit")?;
    large_file(&it).context("a large file does not end the delegation")?;
    durable(&it).context("fsync, rename and umount wait for the queue")?;
    it.end()
}

mod long {
    use super::*;

    #[test]
    fn an_unusual_tree_arrives_whole() -> Result<()> {
        let it = TwoMounts::start(3, &[], &["-o", "writeback"])?;
        unusual_tree(&it)?;
        it.end()
    }

    #[test]
    fn system_calls_behave_as_on_a_local_disk() -> Result<()> {
        let it = TwoMounts::start(1, &[], &["-o", "allow_other,writeback"])?;
        rules(&it.local()?, it.one.path())?;
        it.end()
    }

    #[test]
    fn id_mapped_mounts_behave_as_on_a_local_disk() -> Result<()> {
        let it = TwoMounts::start(1, &[], &["-o", "containers,writeback"])?;
        rules_of_id_mapping(&it.local()?, it.one.path())?;
        it.end()
    }

    #[test]
    fn containers_have_the_rights_that_they_have_on_a_local_disk() -> Result<()> {
        let it = TwoMounts::start(1, &[], &["-o", "containers,writeback"])?;
        rules_of_containers(&it.local()?, it.one.path())?;
        it.end()
    }
}
