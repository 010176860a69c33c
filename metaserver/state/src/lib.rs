//! The metaserver's deterministic state machine, on top of the key-value store.
//!
//! This crate is internal to `quarry-metaserver`, and its API may change in any release.
//!
//! Each module is a layer that imports only those before it. A test checks the code against this list.
//!
//! 1. [`protocol`]: the rules of two-phase and three-phase commit.
//! 2. [`format`](mod@format): keys, records, replies and refusals.
//! 3. [`engine`]: the transaction in which commands run, and its bookkeeping.
//! 4. [`sessions`]: sessions and their locks.
//! 5. [`namespace`]: names, permissions, quotas and deleted entries.
//! 6. [`cluster`]: the cluster map, accounts and keys.
//! 7. [`contents`]: extents and chunks.
//! 8. [`ops`]: the single operations.
//! 9. [`read`]: the queries of clients.
//! 10. [`dispatch`]: runs any operation, including those that contain others.
//! 11. [`shards`]: a shard's part in transactions across shards.
//! 12. [`fsck`]: checks and corrects the state.
//! 13. [`machine`]: the commands of the log, and applying them.

pub mod cluster;
pub mod contents;
mod deprecated;
pub mod dispatch;
pub mod engine;
pub mod format;
pub mod fsck;
pub mod machine;
pub mod namespace;
pub mod ops;
pub mod protocol;
pub mod read;
pub mod sessions;
pub mod shards;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

// The metaserver's tests compile `testing` too, so it refers to this crate by name.
#[cfg(test)]
extern crate self as quarry_metaserver_state;
