//! Work that spans shards. It does no IO of its own, so a simulation can run it.
//!
//! `link` is a leader's interface to its own shard and to the others. On top of it, `planner` turns an operation into a
//! transaction, `commit` commits that, `reads` merges the answers of several shards, and `map_copy` keeps each shard's
//! copy of the cluster map current.

pub mod commit;
pub mod link;
pub mod map_copy;
pub mod planner;
pub mod reads;
