//! The cluster that a seed chooses.

use crate::admin;
use anyhow::Result;
use quarry_tests::drill::{Disks, Drill, Setup};
use quarry_tests::load::Plan;
use quarry_tests::run::feed;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::fs;
use std::time::Duration;

/// The ordinary users and their ids, as in `tests/thrasher/model.py`.
pub const USERS: [(&str, u32); 3] = [("anna", 2001), ("ben", 2002), ("cleo", 2003)];

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub shards: u64,
    pub dataservers: usize,
    pub disks: Disks,
    /// The scheme of the erasure pool, if there is one.
    pub erasure: Option<&'static str>,
}

impl Shape {
    /// Any nine consecutive seeds have all combinations of shards and pools. The gate's seed has three shards and 2+2.
    pub fn choose(seed: u64) -> Shape {
        let mut random = SmallRng::seed_from_u64(seed);
        let (erasure, hosts) =
            [(Some("2+2"), 4), (None, 3), (Some("3+2"), 5)][(seed / 3 % 3) as usize];
        Shape {
            shards: [2, 3, 1][(seed % 3) as usize],
            dataservers: hosts + random.random_range(0..=1),
            disks: Disks::Drives {
                count: random.random_range(1..=3),
                used_percent: random.random_range(10..=65),
            },
            erasure,
        }
    }

    pub fn setup(self) -> Setup {
        Setup {
            name: "thrasher",
            metaservers: 3,
            dataservers: self.dataservers,
            // The ledger of the drill's own writers cannot follow a restore.
            plan: Plan {
                readers: 1,
                files: 0,
                writers: 0,
                names: 0,
                trees: 0,
                pace: Duration::from_millis(200),
                ..Plan::MIXED
            },
            settings: &[
                ("QUARRY_DOOM_GRACE_SECONDS", "5"),
                ("QUARRY_SESSION_LEASE_SECONDS", "15"),
                ("QUARRY_OUT_AFTER_SECONDS", "5"),
                ("QUARRY_COLLECT_EVERY_SECONDS", "5"),
                ("QUARRY_DISK_TIMEOUT_SECONDS", "5"),
            ],
        }
    }

    /// Adds the shards, the pool, the users and the checkpoints to a new cluster.
    pub fn prepare(self, drill: &Drill) -> Result<()> {
        drill.say(&format!("{self:?}"));
        fs::create_dir(drill.local().join("logs"))?;
        // The original is on a disk that loses power.
        fs::copy(drill.cluster.client_file(), drill.local().join("root.toml"))?;
        let run = |words: &str| admin::run(drill, words);
        drill.cluster.wait_until_all_vote()?;
        for _ in 1..self.shards {
            run("shard add --on 1,2,3")?;
        }
        if let Some(scheme) = self.erasure {
            run(&format!("pool create cold --erasure {scheme}"))?;
            run("convert pace 100")?;
        }
        for (user, uid) in USERS {
            run(&format!("user add {user} --uid {uid} --out {user}.toml"))?;
        }
        run("user add gateway --gateway --out gateway.toml")?;
        run("mkdir /tree /race /held /outside /canaries")?;
        let add = "machine add watcher /tree --root --read-only";
        let token = quarry_tests::run::ok(&mut admin::command(drill, "root", add))?.stdout;
        let token = String::from_utf8(token)?;
        run(&format!("machine join {} --out watcher.toml", token.trim()))?;
        for shard in 0..self.shards {
            run(&format!("mkdir --shard {shard} /canaries/{shard}"))?;
            let put = format!("put - /canaries/{shard}/file");
            feed(
                &mut admin::command(drill, "root", &put),
                &"canary".repeat(20_000),
            )?;
        }
        let checkpoints = drill.local().join("checkpoints");
        run(&format!(
            "metaserver checkpoint {} --every 1min --keep last=2",
            checkpoints.display()
        ))?;
        drill.wait_until_clean()
    }
}
