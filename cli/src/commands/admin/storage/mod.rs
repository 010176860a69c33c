//! Commands for disks, pools and shards.

pub mod balance;
pub mod convert;
pub mod disk;
pub mod pg;
pub mod pool;
pub mod shard;
