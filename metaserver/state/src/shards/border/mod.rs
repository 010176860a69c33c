//! The borders between shards in the namespace: remote entries, shadows, and the steps of transactions that cross them.
//!
//! An inode stays in the shard that created it, so an entry may refer to an inode in another shard. Every shard keeps a
//! *shadow* of each foreign directory above its inodes, which keeps walks to the root local. The owner of a directory
//! records which shards shadow it.
//!
//! A command that would follow a remote entry or change what a shadow copies is
//! [stopped](crate::engine::sharding::crossing::check_local). The leader then tries it on the records of all shards,
//! [`lower`](crate::dispatch::lowering::lower) translates it into [steps](crate::format::step::Step), and each
//! participant of the transaction [runs](run) its halves of them.

mod directory;
mod halves;
#[cfg(test)]
mod tests;
mod tree;

pub use halves::run;
