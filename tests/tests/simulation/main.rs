//! Real servers and clients in a deterministic simulation. `docs/internals/simulation.md` describes it.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod backups;
mod cluster;
mod coverage;
mod data;
mod faults;
mod machine;
mod membership;
mod namespace;
mod pacing;
mod scenario;
mod scripts;
mod seeds;
mod sharing;
mod transport;
mod world;
mod writeback;
