//! Fault injection: wrong clocks, damaged files, lossy networks and power cuts.

pub mod clocks;
pub mod damage;
pub mod network;
pub mod power;
