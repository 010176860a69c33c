//! Messages about the metadata shards, and about work that spans them.

pub mod border;
pub mod shards;
pub mod txn;
