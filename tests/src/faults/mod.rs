//! Fault injection: wrong clocks, damaged files, lossy networks, power cuts and slow syncs.

pub mod clocks;
pub mod damage;
pub mod network;
pub mod power;
pub mod syncs;
