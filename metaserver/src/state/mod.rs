//! The namespace: a deterministic state machine on top of the key-value store.
//!
//! [`apply`] applies log entries, `ops` has one file per operation, and [`read`] answers reads. They share [`keys`] and
//! [`records`] (the formats), [`txn`] (the state while an entry is applied) and [`access`] (permissions).

pub mod access;
pub mod accounts;
pub mod acls;
pub mod apply;
pub mod atimes;
pub mod audit;
pub mod border;
pub mod certificates;
pub mod chunks;
pub mod command;
pub mod commit;
pub mod conversion;
pub mod copies;
pub mod data_records;
pub mod delegation;
mod depth;
pub mod extents;
pub mod fsck;
pub mod gateway;
pub mod gc;
pub mod history;
pub mod join;
pub mod keys;
pub mod level;
mod light;
pub mod locks;
pub mod map_state;
pub mod merge;
pub mod op_error;
pub mod ops;
pub(crate) mod planning;
pub mod policies;
pub mod prepared;
pub mod purge;
mod quota;
pub mod read;
pub mod receipts;
pub mod records;
pub mod recovery;
mod refusal;
pub mod rotation;
pub mod schedules;
pub mod scrub;
pub mod session;
pub mod shards;
pub mod text;
mod time;
pub mod transaction;
pub mod txn;
pub mod undelete;
pub mod usage;

#[cfg(test)]
pub(crate) mod consistency;
#[cfg(test)]
pub(crate) mod data_testing;
#[cfg(test)]
mod determinism;
#[cfg(test)]
pub(crate) mod testing;

pub use crate::deprecated::state::*;
