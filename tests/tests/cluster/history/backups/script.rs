//! Compares `restore-backup.py` with `quarry backup restore` on generated repositories that are damaged or littered.

use super::{World, tool};
use anyhow::{Context, Result, ensure};
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::run::{json, ok, utf8};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{CWD, FileType, Mode};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const ROUNDS: u64 = 16;

const FOLDERS: [&str; 6] = ["backups", "cache", "damaged", "garbage", "index", "packs"];

/// Two backups of a tree that also has a pipe, owners and an ACL. Returns the id of the first.
fn back_up(world: &World, target: &str) -> Result<String> {
    let tree = world.scratch.join("compared");
    make(&tree, 5, Scale::Small)?;
    rustix::fs::mknodat(CWD, tree.join("pipe"), FileType::Fifo, Mode::RUSR, 0)?;
    world.dev.ok(["put", "-r", utf8(&tree)?, "/"])?;
    world
        .dev
        .ok(["chown", "-R", "1500:1501", "/compared/links"])?;
    world
        .dev
        .ok(["acl", "set", "user:1500:rw", "/compared/many"])?;
    ok(&mut world.backup(&["init", target]))?;
    let first = json(&mut world.backup(&["create", "--json", "/compared", target]))?;
    world
        .dev
        .ok(["put", "/etc/passwd", "/compared/many/added"])?;
    ok(&mut world.backup(&["create", "/compared", target]))?;
    Ok(first["id"].as_str().context("an id")?.to_owned())
}

/// Adds foreign files to every folder.
fn litter(repository: &Path) -> Result<()> {
    for folder in FOLDERS.map(|folder| repository.join(folder)) {
        fs::create_dir_all(folder.join("@eaDir"))?;
        for name in [".DS_Store", &"ab".repeat(32)] {
            fs::write(folder.join(name), "not of Quarry")?;
        }
    }
    // A fence.
    Ok(fs::write(
        repository.join("backups/20990101-000000-00000000"),
        "",
    )?)
}

/// Damages one object of a folder, and describes that.
fn damage(repository: &Path, folder: &str, random: &mut SmallRng) -> Result<String> {
    let entries = fs::read_dir(repository.join(folder))?.map(|entry| Ok(entry?.path()));
    let mut files: Vec<PathBuf> = entries.collect::<Result<_>>()?;
    files.retain(|file| file.is_file());
    // The names are random, and the lengths are not.
    files.sort_by_key(|file| file.metadata().map(|meta| meta.len()).ok());
    let file = files.choose(random).context("an object")?;
    let mut bytes = fs::read(file)?;
    let at = random.random_range(0..bytes.len());
    let what = *["flip", "cut", "empty", "remove"]
        .choose(random)
        .context("a fault")?;
    match what {
        "flip" => bytes[at] ^= 0x10,
        "cut" => bytes.truncate(at),
        _ => bytes.clear(),
    }
    fs::write(file, bytes)?;
    if what == "remove" {
        fs::remove_file(file)?;
    }
    Ok(format!("{what} {file:?} at {at}"))
}

/// The owner and the ACLs of every entry, which [`assert_same`] leaves out.
fn access(top: &Path) -> Result<BTreeSet<Vec<u8>>> {
    let mut find = Command::new("find");
    let listed = ok(find.arg(top).args(["-printf", "%P %U:%G %m\\0"]))?.stdout;
    let mut lines: BTreeSet<_> = listed
        .split(|byte| *byte == 0)
        .map(<[u8]>::to_vec)
        .collect();
    let mut acl = [0; 256];
    let found = rustix::fs::getxattr(top.join("many"), "system.posix_acl_access", &mut acl[..]);
    lines.extend(found.map(|len| acl[..len].to_vec()));
    Ok(lines)
}

pub fn compare_on_damaged_repositories(world: &World) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/restore-backup.py");
    let intact = world.at("intact")?;
    let first = back_up(world, &intact)?;
    let mut outcomes = BTreeSet::new();
    for round in 0..5 * ROUNDS {
        // Each repository has its own key and therefore other objects, so the seeds do not fix the outcomes.
        if round >= ROUNDS && outcomes.len() == 3 {
            break;
        }
        let mut random = SmallRng::seed_from_u64(round);
        let scratch = tempfile::tempdir_in(&world.scratch)?;
        let [repository, by_quarry, by_script] =
            ["repository", "quarry", "script"].map(|name| scratch.path().join(name));
        ok(Command::new("cp").args(["-a", &intact]).arg(&repository))?;
        let mut faults = Vec::new();
        for (folder, chance) in [("", 0.3), ("backups", 0.2), ("index", 0.3), ("packs", 0.7)] {
            if round > 0 && random.random_bool(chance) {
                faults.push(damage(&repository, folder, &mut random)?);
            }
        }
        if round % 2 == 1 {
            litter(&repository)?;
        }
        let mut source = utf8(&repository)?.to_owned();
        if random.random_bool(0.3) {
            source = format!("{source}:{first}");
        }
        let mut python = tool("python3")?;
        let ours = python.arg(&script).arg(&source).arg(&by_script).output()?;
        let theirs = world
            .backup(&["restore", &source, utf8(&by_quarry)?])
            .output()?;
        let [said, _] = [&ours, &theirs].map(|output| String::from_utf8_lossy(&output.stderr));
        let context = format!("round {round}, {faults:?}: {said}");
        ensure!(ours.status == theirs.status, "{context}\n{theirs:?}");
        ensure!(!said.contains("Traceback"), "{context}");
        ensure!(
            by_script.exists() == by_quarry.exists(),
            "{context}\n{theirs:?}"
        );
        if by_quarry.exists() {
            assert_same(&by_quarry, &by_script).context(context.clone())?;
            ensure!(access(&by_quarry)? == access(&by_script)?, "{context}");
        }
        outcomes.insert((theirs.status.success(), by_quarry.exists()));
    }
    ensure!(outcomes.len() == 3, "too few kinds of damage: {outcomes:?}");
    Ok(())
}
