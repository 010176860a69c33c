//! Atomic commit of a transaction across shards. See `docs/internals/shards/commit.md`.
//!
//! [`protocol`] is the pure state machine, and [`quarry_metaserver_state::shards::commit`] runs its participants in the
//! shards' logs. The rest runs in the leaders: [`Driver`] coordinates and recovers transactions, and [`handle`] serves
//! the other shards.

mod coordinator;
mod driver;
mod exchange;
mod fault_point;
mod listing;
mod participant;
mod recovery;
#[cfg(test)]
mod tests;

pub use coordinator::{Completion, Plan};
pub use driver::Driver;
pub use fault_point::FaultPoint;
pub use listing::{in_doubt, list};
pub use participant::{Request, handle};
pub use quarry_metaserver_state::protocol::{self, Protocol, TxnId};
