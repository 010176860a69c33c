//! Pairs of faults that make data unreadable only together.

use super::faults;
use super::site::Site;
use anyhow::Result;
use quarry_tests::damage::{Damage, replicas};
use quarry_tests::run::{ok, wait_until};
use std::ops::RangeInclusive;
use std::process::Command;

pub const UNREADABLE: &str = "cannot be read, with too many";

/// Flips a bit in every replica on these dataservers, and starts a scrub.
fn damage(site: &Site, servers: RangeInclusive<u32>) -> Result<()> {
    for id in servers {
        for replica in replicas(&site.disk(&format!("dataserver-{id}")))?.values() {
            Damage::Flip(replica.data_at + 9, 1).apply(replica)?;
        }
    }
    site.cluster.run("scrub start").map(drop)
}

pub fn bad_and_down(site: &mut Site, down: u32) -> Result<()> {
    site.kill_dataservers(down)?;
    damage(site, down + 1..=3)
}

pub fn bad_during_maintenance(site: &mut Site) -> Result<()> {
    site.cluster.run("dataserver maintenance 1 --for 1h")?;
    bad_and_down(site, 1)
}

pub fn fragments_bad_and_down(site: &mut Site) -> Result<()> {
    faults::stop_fragments(site, 0)?;
    wait_until("the file is converted", || {
        Ok(site.cluster.report("status")?["erasure"]["converted_bytes"].as_u64() > Some(0))
    })?;
    site.kill_dataservers(1)?;
    for server in ["dataserver-2", "dataserver-3"] {
        let mut find = Command::new("find");
        let chunks = site.disk(server).join("chunks");
        ok(find.arg(chunks).args(["-name", "*-f??", "-delete"]))?;
    }
    site.cluster.run("scrub start").map(drop)
}

pub fn stop_sources(site: &mut Site) -> Result<()> {
    site.kill_dataservers(3)?;
    wait_until("the rebuild is stalled", || {
        Ok(site.cluster.report("status")?["rebuild"]["stalled"].is_string())
    })
}
