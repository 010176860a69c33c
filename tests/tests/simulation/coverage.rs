//! Checks that the seeds did what they are meant to do. A simulation in which nothing happens would pass too.

use crate::{data, namespace, sharing};
use std::collections::BTreeMap;

/// The faults that ten seeds of any workloads must inject.
const FAULTS: &[(&str, u64)] = &[
    ("crashes-in-syncs", 3),
    ("pauses", 3),
    ("isolations", 3),
    ("partitions", 3),
    ("clock-steps", 3),
];

/// The events that ten seeds of each workload must produce. A seed runs the workload at its remainder.
const WORKLOADS: [&[(&str, u64)]; 3] = [namespace::COVERAGE, data::COVERAGE, sharing::COVERAGE];

/// How often each event has happened.
pub type Counts = BTreeMap<String, u64>;

/// An event that was too rare.
pub struct Gap {
    /// The workload that produces it, or `None` if all do.
    pub workload: Option<usize>,
    pub text: String,
}

pub fn workload_of(seed: u64) -> usize {
    seed as usize % WORKLOADS.len()
}

/// The events that are rarer than they must be in this many seeds of each workload. A minimum is rounded up, so it is
/// zero only for a workload without seeds.
pub fn gaps(counts: &Counts, seeds: [u64; 3]) -> Vec<Gap> {
    let workloads = (0..WORKLOADS.len()).map(|at| (Some(at), WORKLOADS[at], seeds[at]));
    let mut gaps = Vec::new();
    for (workload, events, seeds) in workloads.chain([(None, FAULTS, seeds.iter().sum())]) {
        for (what, in_ten) in events {
            let (count, least) = (
                counts.get(*what).copied().unwrap_or(0),
                (in_ten * seeds).div_ceil(10),
            );
            if count < least {
                let text = format!("{count} {what} instead of at least {least}");
                gaps.push(Gap { workload, text });
            }
        }
    }
    gaps
}

#[test]
fn every_event_is_required_of_even_one_seed() {
    let events = WORKLOADS.concat().len() + FAULTS.len();
    assert_eq!(gaps(&Counts::new(), [1; 3]).len(), events);
}
