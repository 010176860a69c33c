//! Locks between mounts behave like locks between processes on one machine.

pub mod program;

use crate::mounts::{TwoMounts, mounted};
use anyhow::{Context, Result, ensure};
use program::Program;
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::scenarios;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Steps of two processes. `0 STATEMENT` runs to its result. `0& STATEMENT` starts one, `0.` checks that it still
/// waits, and `0=` takes its result.
const RULES: &str = "
0 a = opened('f')
0 b = opened('f')
1 a = opened('f')
0 os.write(a, b'0123456789')
0 setlk(a, EX, 0, 10)
1 getlk(a, SH, 0, 0)
1 getlk(a, SH, 10, 5)
0 getlk(a, EX, 0, 0)
1 setlk(a, SH, 5, 1)
1 setlk(a, EX, 10, 0)
0 getlk(a, SH, 5, 0)
0 setlk(a, UN, 3, 4)
1 getlk(a, EX, 0, 5)
1 getlk(a, EX, 3, 7)
1 setlk(a, SH, 3, 4)
1 setlk(a, SH, 2, 1)
0 setlk(a, SH, 0, 3)
1 setlk(a, SH, 2, 1)
0 setlk(a, EX, 0, 3)
1 setlk(a, EX, 0, 1)
0 fcntl.lockf(a, EX | NB, 1, 2)
0 fcntl.lockf(a, EX | NB, 1, 0)
0 os.close(b)
1 setlk(a, EX, 0, 0)
0 setlk(a, SH, 0, 1)
0 fcntl.flock(a, EX | NB)
1 fcntl.flock(a, SH | NB)
1 setlk(a, UN, 0, 0)
0 setlk(a, EX, 0, 0)
1 setlk(a, SH, 0, 1)
0 setlk(a, UN, 0, 0)
0 r = opened('f', os.O_RDONLY)
0 setlk(r, EX, 0, 1)
0 setlk(r, SH, 0, 1)
1 setlk(a, EX, 0, 1)
0 os.close(r)
1 setlk(a, EX, 0, 1)
1 setlk(a, UN, 0, 0)
0 c = os.dup(a)
0 os.close(a)
1 fcntl.flock(a, SH | NB)
0 child = forked()
0 os.close(c)
1 fcntl.flock(a, SH | NB)
0 ended(child)
1 fcntl.flock(a, SH)
0 a = opened('f')
0 fcntl.flock(a, SH | NB)
0 fcntl.flock(a, EX | NB)
1 fcntl.flock(a, EX | NB)
0& fcntl.flock(a, SH)
0.
1 fcntl.flock(a, UN)
0=
1& fcntl.flock(a, EX)
1.
0 os.close(a)
1=
1 fcntl.flock(a, UN)
0 a = opened('f')
0 b = opened('g')
1 b = opened('g')
0 setlk(a, EX, 0, 1)
1 setlk(b, EX, 0, 1)
0& setlk(b, EX, 0, 0, True)
0.
1 setlk(a, SH, 0, 0, True)
1 setlk(b, UN, 0, 0)
0=
0 setlk(a, UN, 0, 0)
0 setlk(b, SH, 0, 0)
1 setlk(b, SH, 0, 0)
0& setlk(b, EX, 0, 0, True)
0.
1 setlk(b, EX, 0, 0, True)
1 setlk(b, UN, 0, 0)
0=
1 interrupted(lambda: setlk(b, EX, 0, 0, True))
0 setlk(b, UN, 0, 0)
0 getlk(b, EX, 0, 0)
0 fcntl.flock(b, EX)
1 interrupted(lambda: fcntl.flock(b, EX))
0 fcntl.flock(b, UN)
0 fcntl.flock(b, EX | NB)
0 o = opened('o')
1 o = opened('o')
0 ofd(o, EX, 0, 5)
1 setlk(o, SH, 4, 1)
0 p = os.dup(o)
0 os.close(o)
1 setlk(o, SH, 4, 1)
0 os.close(p)
1 setlk(o, SH, 4, 1, True)
";

/// A statement without a result for this long counts as blocked.
const WAITS: Duration = Duration::from_millis(400);

/// Runs the steps in two directories, and returns their results.
fn rules(dirs: [&Path; 2]) -> Result<Vec<String>> {
    let mut programs = [Program::start(dirs[0])?, Program::start(dirs[1])?];
    let mut answers = Vec::new();
    for step in RULES.lines().filter(|line| !line.is_empty()) {
        let (who, how) = step.split_at(1);
        let program = &mut programs[who.parse::<usize>()?];
        let answer = match how.split_at(1) {
            ("&", statement) => {
                program.begin(statement.trim())?;
                continue;
            }
            (".", _) => program.answer(WAITS).unwrap_or_else(|| "waits".to_owned()),
            ("=", _) => program
                .answer(Duration::from_secs(20))
                .with_context(|| format!("no answer: {answers:?}"))?,
            (_, statement) => program
                .does(statement)
                .with_context(|| format!("after {answers:?}"))?,
        };
        answers.push(format!("{step}: {answer}"));
    }
    Ok(answers)
}

fn as_on_a_local_disk(local: &Path, one: &Path, other: &Path) -> Result<()> {
    fs::create_dir(local)?;
    let expected = rules([local, local])?;
    for (name, dirs) in [("same", [one, one]), ("both", [one, other])] {
        fs::create_dir(one.join(name))?;
        let dirs = dirs.map(|dir| dir.join(name));
        let found = rules([&dirs[0], &dirs[1]])?;
        let mut differences = String::new();
        for (local, mount) in expected.iter().zip(&found) {
            if local != mount {
                writeln!(differences, "local {local}; {name} {mount}")?;
            }
        }
        ensure!(differences.is_empty(), "{differences}");
    }
    // The holder's pid is visible only on its own mount.
    let [mut first, mut second] = [Program::start(one)?, Program::start(one)?];
    let mut third = Program::start(other)?;
    first.does("a = opened('pid'); setlk(a, EX, 0, 0)")?;
    let pid = first.does("os.getpid()")?;
    for (program, expected) in [(&mut second, pid.as_str()), (&mut third, "0")] {
        program.does("a = opened('pid')")?;
        program.says("holder(a)", expected)?;
    }
    Ok(())
}

/// Eight processes on two mounts increment a counter, and no number repeats.
fn counters(one: &Path, other: &Path, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
    const ROUNDS: usize = 40;
    let mut programs = Vec::new();
    for (number, dir) in [one, other].into_iter().cycle().take(8).enumerate() {
        let mut program = Program::start(dir)?;
        let whole = if number < 4 { "True" } else { "False" };
        program.begin(&format!("counted('count {whole}', {ROUNDS}, {whole})"))?;
        programs.push(program);
    }
    meanwhile()?;
    let mut written = Vec::new();
    for program in &programs {
        let ended = program.answer(Duration::from_secs(120));
        let ended = ended.context("a counter does not end")?;
        let numbers: Vec<usize> = serde_json::from_str(&ended).with_context(|| ended.clone())?;
        written.push(numbers);
    }
    for (whole, written) in ["True", "False"].into_iter().zip(written.chunks(4)) {
        let mut all = written.concat();
        all.sort_unstable();
        ensure!(
            all.into_iter().eq(1..=4 * ROUNDS),
            "{whole}: these were written: {written:?}"
        );
        for dir in [one, other] {
            let found = fs::read_to_string(dir.join(format!("count {whole}")))?;
            ensure!(found == (4 * ROUNDS).to_string(), "{whole}: {found}");
        }
        fs::remove_file(one.join(format!("count {whole}")))?;
    }
    Ok(())
}

/// Kills the leader and restarts it.
fn leader_dies(dev: &Dev) -> Result<()> {
    sleep(Duration::from_millis(500));
    let output = dev.ok(["--json", "metaserver", "status"])?;
    let all: Vec<Value> = serde_json::from_slice(&output.stdout)?;
    let leader = all.iter().find(|server| server["leads"] == true);
    let leader = leader.context("nobody leads")?;
    let name = format!("meta-{}", leader["server"]);
    dev.dev(&["kill", &name])?;
    sleep(Duration::from_secs(1));
    dev.dev(&["start", &name])?;
    Ok(())
}

/// SQLite in rollback mode, written by both mounts at once.
fn databases(one: &Path, other: &Path) -> Result<()> {
    const ROWS: usize = 15;
    let mut programs = Vec::new();
    for dir in [one, other, one, other] {
        programs.push(Program::start(dir)?);
    }
    programs[0].says(
        "queried('db', 'pragma journal_mode=delete')",
        "[('delete',)]",
    )?;
    programs[0].says("queried('db', 'create table t (w, n, before)')", "[]")?;
    for (writer, program) in programs.iter_mut().enumerate() {
        program.begin(&format!("inserted('db', {writer}, {ROWS})"))?;
    }
    for program in &programs {
        let ended = program.answer(Duration::from_secs(180));
        ensure!(ended.as_deref() == Some("None"), "{ended:?}");
    }
    let rows = 4 * ROWS;
    for program in &mut programs[..2] {
        program.says("queried('db', 'pragma integrity_check')", "[('ok',)]")?;
        // Each transaction saw all earlier rows.
        let query = "select count(*), count(distinct before), max(before) from t";
        let expected = format!("[({rows}, {rows}, {})]", rows - 1);
        program.says(&format!("queried('db', '{query}')"), &expected)?;
    }
    Ok(())
}

/// A lock is released within seconds after its holder's mount is killed.
fn killed_mount(dev: &Dev, one: &Path, place: &Path) -> Result<()> {
    let mount = mounted(dev, place, &[])?;
    let (mut dead, mut waiting) = (Program::start(mount.path())?, Program::start(one)?);
    dead.does("a = opened('killed'); fcntl.flock(a, EX); setlk(a, EX, 0, 0)")?;
    waiting.does("a = opened('killed')")?;
    waiting.says("fcntl.flock(a, EX | NB)", "errno 11")?;
    waiting.begin("fcntl.flock(a, EX); setlk(a, EX, 0, 0, True)")?;
    let begun = Instant::now();
    mount.kill()?;
    let got = waiting.answer(Duration::from_secs(30));
    ensure!(got.as_deref() == Some("None"), "{got:?}");
    println!("free {:?} after the kill", begun.elapsed());
    Ok(())
}

/// A mount is paused until its session expires. Others then get its lock. Its uncommitted writes are dropped if they
/// were under the lock, or if others have written the file since. Its other files keep working.
fn paused_mount(dev: &Dev, one: &Path, scratch: &Path) -> Result<()> {
    // Otherwise the file could be undeleted, and would stay readable through open handles.
    dev.ok(["policy", "set", "/", "undelete=0"])?;
    let log = scratch.join("paused.log");
    let mut command = dev.quarry(["mount"]);
    command
        .env("QUARRY_LOG", "info")
        .stderr(File::create(&log)?);
    let mount = Mount::new(command, &scratch.join("paused"))?;
    let (mut paused, mut other) = (Program::start(mount.path())?, Program::start(one)?);
    for name in ["taken", "kept", "gone", "unlocked", "alone"] {
        paused.says(
            &format!("{name} = opened('{name}'); os.write({name}, b'before'); os.fsync({name})"),
            "None",
        )?;
        other.does(&format!("{name} = opened('{name}')"))?;
    }
    paused.says("os.unlink('gone')", "None")?;
    other.says("os.close(gone)", "None")?;
    paused.says("setlk(taken, EX, 0, 0); setlk(kept, EX, 0, 0)", "None")?;
    paused.says("os.pwrite(taken, b'paused', 0)", "6")?;
    for name in ["unlocked", "alone"] {
        paused.says(&format!("os.pwrite({name}, b'paused', 0)"), "6")?;
    }
    let process = mount.pid().and_then(|pid| Pid::from_raw(pid as i32));
    let process = process.context("it runs")?;
    kill_process(process, Signal::STOP)?;
    let begun = Instant::now();
    other.begin("setlk(taken, EX, 0, 0, True)")?;
    // A new leader restarts the lease.
    let got = other.answer(Duration::from_secs(150));
    let waited = begun.elapsed();
    ensure!(got.as_deref() == Some("None"), "{got:?}");
    // The process is alive, so it keeps its full lease.
    ensure!(waited > Duration::from_secs(30), "after {waited:?}");
    other.says("os.pread(taken, 9, 0)", "b'before'")?;
    for name in ["taken", "unlocked"] {
        other.says(
            &format!("os.pwrite({name}, b'others', 0); os.fsync({name})"),
            "None",
        )?;
    }
    // The orphan is purged.
    sleep(Duration::from_secs(10));
    kill_process(process, Signal::CONT)?;
    for (name, synced, found) in [
        ("taken", "errno 5", "b'others'"),
        ("unlocked", "errno 5", "b'others'"),
        ("alone", "None", "b'paused'"),
    ] {
        paused.says(&format!("os.fsync({name})"), synced)?;
        other.says(&format!("os.pread({name}, 9, 0)"), found)?;
    }
    for name in ["taken", "gone"] {
        let begun = Instant::now();
        while paused.does(&format!("os.pread({name}, 9, 0)"))? != "errno 5" {
            ensure!(
                begun.elapsed() < Duration::from_secs(30),
                "{name} is read on"
            );
            sleep(Duration::from_millis(200));
        }
    }
    paused.says("os.pread(opened('taken'), 9, 0)", "b'others'")?;
    other.says("os.pread(taken, 9, 0)", "b'others'")?;
    paused.says("os.pwrite(kept, b'paused', 0)", "6")?;
    paused.says("os.fsync(kept)", "None")?;
    other.says("setlk(kept, SH, 0, 0)", "errno 11")?;
    other.says("os.pread(kept, 9, 0)", "b'paused'")?;
    drop(paused);
    mount.end()?;
    let log = fs::read_to_string(log)?;
    for said in [
        "locks were lost when the session expired",
        "another client has since written",
        "the file was deleted, and was purged",
    ] {
        ensure!(log.contains(said), "{said}: {log}");
    }
    Ok(())
}

scenarios! {
    it = TwoMounts::start(1, &["--metaservers", "3", "--processes"], &[]);
    locks_behave_as_on_a_local_disk: as_on_a_local_disk(&it.disk.path().join("local"), it.one.path(), it.other.path());
    locks_protect_counters: counters(it.one.path(), it.other.path(), || Ok(()));
    locks_protect_databases: databases(it.one.path(), it.other.path());
    a_killed_mount_releases_its_locks: killed_mount(&it.dev, it.one.path(), &it.at("killed"));
    locks_survive_a_leader_change: counters(it.one.path(), it.other.path(), || leader_dies(&it.dev));
}

mod long {
    use super::*;

    scenarios! {
        it = TwoMounts::start(1, &["--metaservers", "3", "--processes"], &[]);
        a_paused_mount_loses_its_locks_with_its_lease: paused_mount(&it.dev, it.one.path(), it.scratch.path());
    }
}
