//! The keys, records, replies and refusals that the other layers share. Nothing here reads or writes the store.
//!
//! A record that only one module uses is defined there.

pub mod access_mask;
pub mod data_records;
pub mod held_lock;
pub mod hidden;
pub mod history_records;
pub mod keys;
pub mod op_error;
pub mod place;
pub mod quota_demand;
pub mod records;
pub(crate) mod refusal;
pub mod removed_record;
pub mod reply;
pub mod shard_set;
pub mod span;
pub mod step;
pub mod text;
