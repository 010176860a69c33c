//! Seeded random walks through the simulation. A failure prints the seed and the steps.

use super::*;

/// A xorshift generator, so that the seed determines the whole run.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end as u64) as usize
    }
}

/// A random step that is not a fault.
fn progress(random: &mut Random, bounds: &Bounds) -> Step {
    let disk = random.below(bounds.disks);
    let other = random.below(bounds.disks);
    let chunk = random.below(bounds.chunks);
    let hop = random.below(bounds.replicas.into());
    match random.below(30) {
        0 => Step::Refresh(chunk),
        1 => Step::Write(chunk),
        2 => Step::Seal(chunk),
        3..=8 => Step::Receive(chunk, hop),
        9..=14 => Step::Acknowledge(chunk, hop),
        15 | 16 => Step::Commit(chunk),
        17 => Step::Heartbeat(disk),
        18 => Step::Restart(disk),
        19 => Step::Join(disk),
        20 => Step::Down(disk),
        21 => Step::Up(disk),
        22 => Step::Out(disk),
        23 | 24 => Step::List(disk, other),
        25 | 26 => Step::Fetch(disk, chunk),
        27 => Step::Report(disk),
        28 => Step::TakeReport(disk),
        _ => Step::Delete(disk),
    }
}

fn fault(random: &mut Random, bounds: &Bounds) -> Step {
    let disk = random.below(bounds.disks);
    match random.below(8) {
        0 => Step::GiveUp(random.below(bounds.chunks)),
        1 => Step::Lose(disk),
        2..=4 => Step::Crash(disk),
        _ => Step::Cut(disk),
    }
}

/// Takes one possible step, which is a fault in one of twelve cases. `None` if none was found.
fn any(random: &mut Random, group: &mut Group) -> Option<Step> {
    let bounds = group.bounds;
    if random.below(12) == 0 {
        let step = fault(random, &bounds);
        if group.step(step) {
            return Some(step);
        }
    }
    (0..60).find_map(|_| {
        let step = progress(random, &bounds);
        group.step(step).then_some(step)
    })
}

/// Coverage counters, which reveal walks that test nothing.
#[derive(Debug, Default)]
struct Coverage {
    steps: u32,
    committed: u32,
    /// The commits with a receipt of former members.
    confirmed: u32,
    completed: u32,
    deleted: u32,
}

/// `QUARRY_SEED` replays one walk, `QUARRY_WALKS` says how many there are.
fn walk(name: &str, bounds: Bounds) -> Coverage {
    let number = |key: &str| std::env::var(key).ok()?.parse::<u64>().ok();
    let seeds = match number("QUARRY_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("QUARRY_WALKS").unwrap_or(300),
    };
    let mut coverage = Coverage::default();
    for seed in seeds {
        let run = || {
            let mut random = Random((seed + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15));
            let mut group = Group::new(bounds);
            let mut coverage = Coverage::default();
            for _ in 0..150 {
                let before = group.row();
                let Some(step) = any(&mut random, &mut group) else {
                    break;
                };
                coverage.steps += 1;
                match step {
                    Step::Commit(chunk) => {
                        coverage.committed += 1;
                        let old = group.chunks[chunk].row.epoch < before.epoch;
                        coverage.confirmed += u32::from(old);
                    }
                    Step::TakeReport(_) => {
                        coverage.completed += u32::from(before != group.row());
                    }
                    Step::Delete(_) => coverage.deleted += 1,
                    _ => {}
                }
            }
            group.settle();
            coverage
        };
        match std::panic::catch_unwind(run) {
            Ok(one) => {
                coverage.steps += one.steps;
                coverage.committed += one.committed;
                coverage.confirmed += one.confirmed;
                coverage.completed += one.completed;
                coverage.deleted += one.deleted;
            }
            Err(_) => panic!(
                "replay: QUARRY_SEED={seed} cargo test -p quarry-metaserver {name} -- --nocapture"
            ),
        }
    }
    println!("{name}: {coverage:?}");
    coverage
}

const DEEP: Bounds = Bounds {
    disks: 5,
    replicas: 3,
    min_members: 2,
    chunks: 3,
    prewritten: 0,
    fences: true,
    crashes: 5,
    losses: 1,
    cuts: 4,
};

fn check_coverage(coverage: &Coverage) {
    let replayed = std::env::var("QUARRY_SEED").is_ok();
    let all = [
        coverage.committed / 4,
        coverage.confirmed,
        coverage.completed,
        coverage.deleted * 10,
    ];
    assert!(
        replayed || all.iter().all(|count| *count > 30),
        "{coverage:?}"
    );
}

#[test]
fn walk_with_all_rules_and_one_loss() {
    check_coverage(&walk("walk_with_all_rules_and_one_loss", DEEP));
}

#[test]
fn walk_with_all_rules_and_two_losses() {
    let bounds = Bounds {
        losses: 2,
        min_members: 3,
        prewritten: 1,
        ..DEEP
    };
    check_coverage(&walk("walk_with_all_rules_and_two_losses", bounds));
}

/// The receipt check alone preserves committed chunks, whatever dataservers with old maps do.
#[test]
fn walk_confirm() {
    let bounds = Bounds {
        fences: false,
        losses: 2,
        min_members: 3,
        ..DEEP
    };
    check_coverage(&walk("walk_confirm", bounds));
}

#[test]
fn walk_two_confirm() {
    let bounds = Bounds {
        fences: false,
        disks: 3,
        replicas: 2,
        ..DEEP
    };
    check_coverage(&walk("walk_two_confirm", bounds));
}
