//! One metaserver's files are damaged again and again under load. It must come back with the same state as the others.

use crate::recovery::metaserver_recovery::{contents, directory, log};
use anyhow::{Context, Result, bail, ensure};
use quarry_metaserver::kv::{Family, KvRead, Rocks, RocksOptions};
use quarry_tests::drill::{Drill, Fault, GAP_MAX, Setup, run};
use quarry_tests::load::Plan;
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::tool;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The number of rounds, unless `QUARRY_DRILL_DAMAGES` gives another.
const DAMAGES: usize = 100;

/// Parts of the names of the files that a metaserver reads. RocksDB also writes diagnostics and its options.
const NAMES: [&str; 6] = [".sst", ".log", "MANIFEST", "CURRENT", "synced", "meta"];

/// The interval, in rounds, at which the leader is killed before the victim has been rebuilt. Every second time, the
/// third member lacks the newest entries.
const KILL_LEADER_EVERY: usize = 10;

const VICTIM: &str = "metaserver-1";
const OTHERS: [&str; 2] = ["metaserver-2", "metaserver-3"];

/// The log messages with which the victim reports damage.
const NOTICED: [&str; 4] = [
    "are damaged",
    "is damaged",
    "are a copy",
    "were rolled back",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    FlipBit,
    ZeroRange,
    Truncate,
    Delete,
    /// The log, the state or both are replaced by an older copy.
    RollBack,
}

const KINDS: [Damage; 5] = [
    Damage::FlipBit,
    Damage::ZeroRange,
    Damage::Truncate,
    Damage::Delete,
    Damage::RollBack,
];

fn copy(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    tool("cp", [Path::new("-a"), from, to]).map(drop)
}

fn has_name(path: &Path, part: &str) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().contains(part)
}

/// The files that a metaserver reads, with their contents.
fn live_files(dir: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let is_read = |path: &Path| {
        NAMES.iter().any(|part| has_name(path, part)) && !path.starts_with(dir.join("damaged"))
    };
    let files = contents(dir)?.into_iter();
    Ok(files
        .filter(|(path, bytes)| is_read(path) && !bytes.is_empty())
        .collect())
}

/// Damages the stopped victim, checks that its files have changed, and returns the path that was hit.
fn inflict(drill: &mut Drill, damage: Damage, older: &Path) -> Result<PathBuf> {
    let dir = directory(&drill.cluster, VICTIM);
    let before = live_files(&dir)?;
    // The kind of file first, because most files are tables.
    let named = NAMES.map(|part| {
        before
            .iter()
            .filter(|(path, _)| has_name(path, part))
            .collect::<Vec<_>>()
    });
    let kinds: Vec<_> = named.iter().filter(|files| !files.is_empty()).collect();
    let files = kinds.choose(&mut drill.random).context("no files")?;
    let (path, bytes) = files[drill.random.random_range(0..files.len())];
    let (mut path, mut bytes) = (path.clone(), bytes.clone());
    // Zeroing must change the first byte.
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    let at = *used.choose(&mut drill.random).context("only zeros")?;
    match damage {
        Damage::FlipBit => {
            bytes[at] ^= 1u8 << drill.random.random_range(0..8u32);
            fs::write(&path, bytes)?;
        }
        Damage::ZeroRange => {
            let end = bytes
                .len()
                .min(at + drill.random.random_range(1..=4096usize));
            bytes[at..end].fill(0);
            fs::write(&path, bytes)?;
        }
        Damage::Truncate => fs::write(&path, &bytes[..at])?,
        Damage::Delete => fs::remove_file(&path)?,
        Damage::RollBack => {
            let (from, to) = match drill.random.random_range(0..4) {
                0 => (older.join("log"), dir.join("log")),
                1 => (older.join("state"), dir.join("state")),
                _ => (older.to_owned(), dir.clone()),
            };
            copy(&from, &to)?;
            path = to;
            // A state that was not flushed since the copy is the same. The log never is.
            if live_files(&dir)? == before {
                copy(older, &dir)?;
                path.clone_from(&dir);
            }
        }
    }
    ensure!(live_files(&dir)? != before, "{damage:?} changed nothing");
    Ok(path)
}

fn times_noticed(drill: &Drill) -> Result<usize> {
    let said = log(&drill.cluster, VICTIM)?;
    Ok(NOTICED.iter().map(|text| said.matches(text).count()).sum())
}

/// Waits until all three vote, and the victim has applied an entry that was not committed at the call.
fn wait_until_rebuilt(drill: &Drill) -> Result<()> {
    let (begun, mut goal) = (Instant::now(), None);
    loop {
        let all = drill.metaserver_status()?;
        let voting = all.iter().filter_map(|one| one.standing.as_ref());
        let voting = voting.filter(|progress| !progress.is_new);
        let applied: Vec<_> = voting.map(|progress| progress.applied).collect();
        let goal = *goal.get_or_insert(applied.iter().max().copied().flatten());
        if applied.len() == 3 && applied[0] > goal {
            return Ok(());
        }
        ensure!(begun.elapsed() < 2 * GAP_MAX, "not rebuilt: {all:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Values by family and key.
type Records = BTreeMap<(Family, Vec<u8>), Vec<u8>>;

/// Every record of a stopped metaserver.
fn state(drill: &Drill, server: &str) -> Result<Records> {
    let dir = directory(&drill.cluster, server).join("state");
    let rocks = Rocks::open(&dir, RocksOptions::default())?;
    let mut records = BTreeMap::new();
    for family in Family::ALL {
        rocks.scan(*family, &[], None, &mut |key, value| {
            records.insert((*family, key.to_vec()), value.to_vec());
            ControlFlow::Continue(())
        })?;
    }
    Ok(records)
}

/// Compares the victim's state with that of a member that stopped at the same entry.
fn compare_states(drill: &mut Drill) -> Result<()> {
    let (all, applied) = (
        drill.metaservers(),
        (Family::System, b"raft/applied".to_vec()),
    );
    for _ in 0..5 {
        let quiet = Fault::cut(&[CLIENTS.to_owned()], &all);
        let injected = drill.inject(&quiet)?;
        std::thread::sleep(Duration::from_secs(2));
        // All at once, or the rest would elect a leader, which adds an entry.
        for server in &all {
            drill.cluster.signal(server, Signal::TERM)?;
        }
        all.iter()
            .try_for_each(|server| drill.cluster.stop(server))?;
        let own = state(drill, VICTIM)?;
        let others = [state(drill, OTHERS[0])?, state(drill, OTHERS[1])?];
        drill.cluster.start_several(&all)?;
        drill.heal(&quiet, injected)?;
        drill.load.wait_for_progress(3, GAP_MAX)?;
        if let Some(other) = others.iter().find(|other| other[&applied] == own[&applied]) {
            ensure!(*other == own, "the victim's state differs");
            drill.say(&format!("all {} records of the state are equal", own.len()));
            return Ok(());
        }
    }
    bail!("the metaservers never stopped at the same entry")
}

#[test]
fn a_metaserver_is_damaged_a_hundred_times() -> Result<()> {
    let setup = Setup {
        name: "a_metaserver_is_damaged_a_hundred_times",
        metaservers: 3,
        dataservers: 3,
        // Light, because each rebuild replays the log.
        plan: Plan {
            readers: 1,
            files: 1,
            writers: 1,
            names: 2,
            trees: 0,
            pace: Duration::from_millis(150),
            ..Plan::MIXED
        },
        settings: &[],
    };
    let rounds: usize = match std::env::var("QUARRY_DRILL_DAMAGES") {
        Ok(rounds) => rounds.parse().context("invalid QUARRY_DRILL_DAMAGES")?,
        Err(_) => DAMAGES,
    };
    let least = 3 * KILL_LEADER_EVERY;
    ensure!(
        rounds >= least,
        "QUARRY_DRILL_DAMAGES must be at least {least}, or the final checks require nothing"
    );
    run(setup, |drill| {
        let dir = directory(&drill.cluster, VICTIM);
        let [older, current] = ["older", "current"].map(|name| drill.local().join(name));
        let mut counts: BTreeMap<Damage, (usize, usize)> = BTreeMap::new();
        let mut unfinished = 0;
        wait_until_rebuilt(drill)?;
        drill.cluster.kill(VICTIM)?;
        copy(&dir, &older)?;
        drill.cluster.start(VICTIM)?;
        wait_until_rebuilt(drill)?;
        for round in 1..=rounds {
            drill.load.begin_period();
            let kills_leader = round.is_multiple_of(KILL_LEADER_EVERY);
            let damage = if kills_leader {
                KINDS[round / KILL_LEADER_EVERY % KINDS.len()]
            } else {
                KINDS[drill.random.random_range(0..KINDS.len())]
            };
            let ([leader, third], third_lags) =
                (OTHERS, round.is_multiple_of(2 * KILL_LEADER_EVERY));
            if kills_leader {
                drill.cluster.ok(["metaserver", "transfer-leader", "2"])?;
            }
            if third_lags {
                // After the damage, only the leader has the entries from now on.
                drill.cluster.kill(third)?;
                drill.load.wait_for_progress(2, GAP_MAX)?;
            }
            // A stop flushes the state into tables, and a kill leaves it to the log.
            if drill.random.random_bool(0.5) {
                drill.cluster.stop(VICTIM)?
            } else {
                drill.cluster.kill(VICTIM)?
            }
            copy(&dir, &current)?;
            let noticed = times_noticed(drill)?;
            let path = inflict(drill, damage, &older)?;
            copy(&current, &older)?;
            drill.cluster.start(VICTIM)?;
            if kills_leader {
                drill.cluster.kill(leader)?;
                let is_waiting = third_lags && times_noticed(drill)? > noticed;
                unfinished += usize::from(is_waiting || dir.join("new").exists());
                if third_lags {
                    drill.cluster.start(third)?;
                }
                // Time for an election, which would lose acknowledged entries if a damaged victim voted.
                std::thread::sleep(Duration::from_secs(2));
                drill.cluster.start(leader)?;
            }
            wait_until_rebuilt(drill)?;
            let is_noticed = times_noticed(drill)? > noticed;
            let count = counts.entry(damage).or_default();
            *count = (count.0 + 1, count.1 + usize::from(is_noticed));
            drill.say(&format!(
                "{round}: {damage:?} of ./{}{}: {}",
                path.strip_prefix(&dir)?.display(),
                if kills_leader { ", leader killed" } else { "" },
                if is_noticed { "noticed" } else { "harmless" }
            ));
            if kills_leader {
                drill.load.wait_for_progress(1, GAP_MAX)?;
                drill.end_period(2 * GAP_MAX)?;
            }
        }
        drill.say(&format!("(inflicted, noticed): {counts:?}"));
        drill.say(&format!(
            "the leader was killed during {unfinished} rebuilds"
        ));
        ensure!(
            unfinished >= rounds / (3 * KILL_LEADER_EVERY),
            "the kills of the leader came too late"
        );
        // The rest hit bytes that are not needed, or a state that the log brings up to date again.
        let noticed: usize = counts.values().map(|count| count.1).sum();
        ensure!(noticed >= rounds / 2, "only {noticed} damages were noticed");
        let kept = fs::read_dir(dir.join("damaged"))?.count();
        ensure!(kept <= 2, "{kept} sets of damaged files are kept");
        compare_states(drill)?;
        drill.wait_until_clean()
    })
}
