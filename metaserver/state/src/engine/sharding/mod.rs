//! The checks that every command needs in a cluster with several shards: whether it involves another shard, and whether
//! a transaction across shards blocks it.

pub mod cancellation;
pub mod commit_records;
pub mod crossing;
pub(crate) mod footprint;
pub mod locks;
pub mod recorder;
pub mod shard_table;
