//! The [transaction](txn::Txn) in which commands run, and the bookkeeping that accompanies its reads and writes:
//! snapshot history, usage counters, the audit log, delegations and the locks of prepared transactions.

pub mod audit;
pub mod callers;
pub mod delegations;
pub mod extent_scan;
pub mod history;
pub mod level;
pub mod replies;
pub mod sharding;
pub(crate) mod time;
pub mod tracked;
pub mod txn;
pub mod usage;
