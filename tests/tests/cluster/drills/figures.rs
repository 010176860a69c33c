//! Measures how long reads, writes, appends and metadata operations stall when a server dies. Run by `scripts/drills.sh
//! figures`.

use anyhow::Result;
use quarry_tests::drill::{Drill, Fault, Setup, run};
use quarry_tests::load::{Kind, Plan};
use std::collections::BTreeMap;
use std::time::Duration;

/// The effects of a kill show within this time.
const LASTING: Duration = Duration::from_secs(8);

const SETUP: Setup = Setup {
    name: "",
    metaservers: 3,
    dataservers: 5,
    plan: Plan {
        pace: Duration::from_millis(15),
        trees: 0,
        ..Plan::MIXED
    },
    settings: &[("QUARRY_OUT_AFTER_SECONDS", "600")],
};

/// Kills servers repeatedly, and prints the longest gap and the slowest operation of each kind.
fn measure(
    setup: Setup,
    kills: usize,
    mut victim: impl FnMut(&mut Drill, usize) -> Result<String>,
) -> Result<()> {
    run(setup, |drill| {
        let mut gaps: BTreeMap<Kind, Vec<(Duration, Duration)>> = BTreeMap::new();
        for number in 0..kills {
            let victim = victim(drill, number)?;
            drill.strike_and(&Fault::Killed(vec![victim]), |drill| {
                std::thread::sleep(LASTING);
                for (kind, figures) in drill.load.figures() {
                    gaps.entry(kind)
                        .or_default()
                        .push((figures.gap, figures.slowest));
                }
                Ok(quarry_tests::drill::GAP_MAX)
            })?;
            drill.wait_until_clean()?;
        }
        for (kind, all) in &gaps {
            let sorted = |which: fn(&(Duration, Duration)) -> Duration| {
                let mut sorted: Vec<f64> = all.iter().map(|one| which(one).as_secs_f64()).collect();
                sorted.sort_by(f64::total_cmp);
                (sorted[sorted.len() / 2], sorted[sorted.len() - 1])
            };
            let ((gap, gap_max), (slow, slow_max)) = (sorted(|one| one.0), sorted(|one| one.1));
            println!(
                "figure | {} | {kind:?} | none for {gap:.2} s (median of {kills}), {gap_max:.2} s (most) | slowest {slow:.2} s, {slow_max:.2} s",
                setup.name
            );
        }
        Ok(())
    })
}

#[test]
#[ignore = "takes some minutes: scripts/drills.sh figures"]
fn figures_of_dead_dataservers() -> Result<()> {
    let setup = Setup {
        name: "figures_of_dead_dataservers",
        ..SETUP
    };
    // Each dies once, because a server that fails repeatedly waits longer each time before it may return.
    measure(setup, setup.dataservers, |drill, number| {
        Ok(drill.dataservers().swap_remove(number))
    })
}

#[test]
#[ignore = "takes some minutes: scripts/drills.sh figures"]
fn figures_of_dead_leaders() -> Result<()> {
    let setup = Setup {
        name: "figures_of_dead_leaders",
        ..SETUP
    };
    measure(setup, 10, |drill, _| Ok(drill.leader()?.0))
}
