//! Tests of whole clusters, in one binary so that it is linked once. `scripts/test.sh` runs each test in its own process.

mod accounts;
mod acting_users;
mod backups;
mod bad_input;
mod certificates;
mod clocks;
mod commands;
mod decoders;
mod dev_processes;
mod drills;
mod failover;
mod flipped_bits;
mod gc;
mod hostile_streams;
mod lossy_network;
mod manual;
mod merging;
mod mounts;
mod networks;
mod power_cut;
mod same_host;
mod snapshot_figures;
mod snapshots;
mod trees;
mod upgrades;
mod waiting;
