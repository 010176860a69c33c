//! The racers alone, at full speed on a small cluster, with short faults.

use crate::admin;
use crate::frontends::{Frontends, MOUNTS};
use crate::shape::Shape;
use crate::workers::Workers;
use anyhow::Result;
use quarry_tests::drill::{Disks, Drill, Fault};
use rand::RngExt;
use rand::seq::SliceRandom;
use rustix::process::Signal;
use std::thread::sleep;
use std::time::Duration;

const SHAPE: Shape = Shape {
    shards: 1,
    dataservers: 3,
    disks: Disks::OneDirectory,
    erasure: None,
};

const LARGE_QUOTA: &str = "quota set / --bytes 10G";

#[derive(Clone, Copy, Debug)]
enum Round {
    /// The dataservers pause, so that truncations overtake reads and writes.
    LateData,
    LeaderChange,
    MountPause,
    Takeover,
    MountCrash,
    FullQuota,
}

/// The fields are dropped in this order, so that no racer waits for a mount when it is killed.
struct Racing<'a> {
    frontends: Frontends,
    racers: Workers,
    drill: &'a mut Drill,
}

#[test]
fn clients_see_only_what_a_shared_file_has_held() -> Result<()> {
    crate::run(SHAPE, |drill| {
        let mut rounds = [
            Round::LateData,
            Round::LeaderChange,
            Round::MountPause,
            Round::Takeover,
            Round::MountCrash,
            Round::FullQuota,
        ];
        admin::run(drill, LARGE_QUOTA)?;
        rounds.shuffle(&mut drill.random);
        let mut racing = Racing {
            frontends: Frontends::start(drill)?,
            racers: Workers::racers(drill)?,
            drill,
        };
        racing.racers.ask("progress")?;
        for round in rounds {
            racing.play(round)?;
            racing.racers.ask("progress")?;
            sleep(Duration::from_millis(700));
        }
        racing.drill.say(&racing.racers.ask("verify")?.concat());
        Ok(())
    })
}

#[test]
fn the_racers_pass_on_linux_6_1() -> Result<()> {
    quarry_tests::guest::run(&["racing::clients_see_only"])
}

impl Racing<'_> {
    fn play(&mut self, round: Round) -> Result<()> {
        let drill = &mut *self.drill;
        let (mount, _) = MOUNTS[drill.random.random_range(0..MOUNTS.len())];
        // On either side of the cache lease.
        let pause = Duration::from_millis(drill.random.random_range(200..1_600));
        drill.say(&format!("round: {round:?}"));
        let victim = if let Round::FullQuota = round { "" } else { mount };
        self.racers.ask(&format!("tolerate {round:?} {victim}"))?;
        match round {
            Round::LateData => {
                let fault = Fault::Paused(drill.dataservers());
                let injected = drill.inject(&fault)?;
                sleep(pause);
                drill.heal(&fault, injected)
            }
            Round::LeaderChange => {
                let (leader, _) = drill.leader()?;
                let fault = if drill.random.random() {
                    Fault::Killed(vec![leader.clone()])
                } else {
                    Fault::Paused(vec![leader.clone()])
                };
                let injected = drill.inject(&fault)?;
                drill.wait_for_another_leader(&leader)?;
                drill.heal(&fault, injected)
            }
            Round::MountPause => {
                self.frontends.signal(mount, Signal::STOP)?;
                sleep(pause);
                self.frontends.signal(mount, Signal::CONT).map(drop)
            }
            Round::Takeover => {
                (MOUNTS.iter()).try_for_each(|(name, _)| Frontends::take_over(drill, name))
            }
            Round::FullQuota => {
                // The racers reach this limit within moments.
                let used = admin::json(drill, "quota get /")?["quotas"][0]["bytes_used"].as_u64();
                let limit = used.unwrap_or(0) + drill.random.random_range(1..20_000);
                admin::run(drill, &format!("quota set / --bytes {limit}"))?;
                sleep(pause);
                admin::run(drill, LARGE_QUOTA)
            }
            Round::MountCrash => self.frontends.crash(drill, mount),
        }
    }
}
