//! The harness for cluster tests: clusters of real processes, fault injection, a tree generator and a tree comparison.
//!
//! The tests are in `tests/cluster`. They run the `quarry` binary that `scripts/test.sh` builds, and need root for
//! namespaces and loop devices.

#![allow(clippy::print_stdout, clippy::print_stderr)]

pub mod aio;
pub mod annotate;
pub mod cluster;
pub mod compare;
pub mod decoders;
pub mod drill;
pub mod erasure;
mod faults;
pub mod generator;
pub mod guest;
pub mod hdfs;
pub mod hosts;
pub mod load;
pub mod logs;
pub mod model;
pub mod mounts;
pub mod packaged;
pub mod processes;
pub mod python;
pub mod releases;
pub mod run;
pub mod runbook;
pub mod sampler;

pub use faults::{clocks, damage, network, power, syncs};

// Only the test binaries use it, and Cargo would warn of that.
use object_store as _;

/// Defines one test for each scenario. Every test gets a fixture of its own from `$start`, and ends it with its `end`
/// method.
#[macro_export]
macro_rules! scenarios {
    ($fixture:ident = $start:expr; $($name:ident: $body:expr;)*) => {$(
        #[test]
        fn $name() -> anyhow::Result<()> {
            #[allow(unused_mut)]
            let mut $fixture = $start?;
            $body?;
            $fixture.end()
        }
    )*};
}
