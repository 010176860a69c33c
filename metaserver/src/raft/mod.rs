//! The agreed order of commands: Raft behind one small trait.
//!
//! [`Consensus`] is what the rest of the metaserver sees, [`Apply`] what the state machine above
//! gives; [`Raft`] is a running member of a group. A command goes through `batcher` (packed with
//! others into one [`entry`]), openraft, `log` (synced), and `machine` (applied, in one batch
//! with its index), and comes back as its answer.
//!
//! Members reach each other through `network` and are heard by `hearing`; `transfer` carries snapshots, `members` changes
//! who belongs to the group, `eligibility` keeps a log that may have forgotten something from voting and `term_recovery` from following
//! a leader of the past, `timer` decides when to ask for votes, `leading` follows whether this metaserver leads.

mod apply;
mod barrier;
mod batcher;
mod consensus;
mod election;
pub mod entry;
#[cfg(test)]
mod golden;
mod group;
mod log;
mod machine;
mod members;
mod network;
mod snapshot;
#[cfg(test)]
mod tests;
mod transfer;
mod types;
mod wire;

pub use apply::Apply;
pub use batcher::Clock;
pub use consensus::{Consensus, GroupMember, Leader, Metrics, not_leader};
pub(crate) use group::OPENRAFT_LEASE;
pub use group::{Raft, RaftOptions};
pub use network::Network;
pub(crate) use types::blocking;
pub use types::{Fatal, Pending, end_process};
