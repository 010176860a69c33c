//! Raft consensus, which orders the commands, behind one small trait.
//!
//! This crate is internal to `quarry-metaserver`, and its API may change in any release.
//!
//! The rest of the metaserver uses [`Consensus`], the state machine implements
//! [`Apply`](quarry_metaserver_store::Apply), and [`Raft`] is a running member of a group. A command passes through
//! `batcher` (batched with others into one [`entry`](quarry_metaserver_store::entry)), openraft, `log` (synced) and
//! `machine` (applied in one batch with its index), which returns its reply.
//!
//! `transport` sends requests, entries and snapshots to the other members, and `pipeline` overlaps that with the
//! leader's sync. `members` changes the membership.
//! `election` admits inbound requests, and decides when to vote, to campaign and to serve as the leader. `timing`
//! holds the timeouts, `sync_times` extends them for slow disks, `retention` purges the log, and
//! `recovery` handles damaged files.

mod acknowledged;
mod barrier;
mod batcher;
mod consensus;
mod election;
mod group;
mod log;
mod machine;
mod members;
mod pipeline;
mod recovery;
mod retention;
mod snapshot;
mod sync_times;
#[cfg(test)]
mod tests;
mod timing;
mod transport;
mod types;

#[cfg(test)]
#[allow(dead_code, reason = "shared with the tests of the store")]
#[path = "../../store/src/counted.rs"]
mod counted;

pub use batcher::{Clock, Origin};
pub use consensus::{Consensus, GroupMember, Leader, Metrics, not_leader};
pub use group::{Raft, RaftOptions};
pub use log::{LogReader, SYNCED, next_index};
pub use recovery::{
    DAMAGED, Decision, Finding, Inspection, MEMBERS, RESTORE, Rebuilder, set_snapshots_aside,
};
pub use recovery::{Replayed, replay};
pub use timing::OPENRAFT_LEASE;
pub use timing::Timing;
pub use transport::network::Network;
pub use types::{Fatal, Pending, end_process};
