//! Tests of whole clusters, in one binary so that it is linked once. `scripts/test.sh` runs each test in its own process.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod cli;
mod combined;
mod coordination;
mod drills;
mod hdfs;
mod history;
mod manual;
mod mounts;
mod nbd;
mod operations;
mod overload;
mod platform;
mod python;
mod recovery;
mod rig;
mod s3;
mod security;
mod shards;
mod storage;
mod transport;
mod upgrades;
mod volumes;
