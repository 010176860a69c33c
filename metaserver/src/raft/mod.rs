//! Raft consensus, which orders the commands, behind one small trait.
//!
//! The rest of the metaserver uses [`Consensus`], the state machine implements [`Apply`], and [`Raft`] is a running
//! member of a group. A command passes through `batcher` (packed with others into one [`entry`]), openraft, `log`
//! (synced) and `machine` (applied in one batch with its index), which returns its reply.
//!
//! `network` sends requests to the other members, `appender` entries and `transfer` snapshots. `commit_pacer` lets
//! followers apply in bulk. `members` changes the membership.
//! `election` admits inbound requests, and decides when to vote, to campaign and to serve as the leader. `timing`
//! holds the timeouts, `retention` purges the log, and `recovery` handles damaged files.

mod acknowledged;
mod appender;
mod apply;
mod barrier;
mod batcher;
mod commit_pacer;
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
mod recovery;
mod retention;
mod snapshot;
#[cfg(test)]
mod tests;
mod timing;
mod transfer;
mod types;
mod wire;

pub use apply::Apply;
pub use batcher::Clock;
pub use consensus::{Consensus, GroupMember, Leader, Metrics, not_leader};
pub use group::{Raft, RaftOptions};
pub(crate) use log::SYNCED;
pub use network::Network;
pub(crate) use recovery::{
    DAMAGED, Decision, Finding, Inspection, MEMBERS, RESTORE, Rebuilder, set_snapshots_aside,
};
pub use recovery::{Replayed, replay};
pub(crate) use timing::OPENRAFT_LEASE;
pub use timing::Timing;
pub(crate) use types::blocking;
pub use types::{Fatal, Pending, end_process};
