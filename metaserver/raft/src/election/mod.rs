//! Leader election: the rules that Quarry adds to openraft's, and the failure that each one prevents.
//!
//! The rules are listed in the order in which a metaserver meets them, from its first message to leading.
//!
//! 1. **Only members take part** ([`admission`]). A peer is identified by its certificate. An unknown leader is accepted
//!    only if a known member confirms that it has joined, and a message that violates Raft's invariants never reaches
//!    openraft. Otherwise a removed or faulty metaserver could depose the leader or corrupt the log.
//! 2. **A log that started empty does not vote** until it has caught up with a leader, except in the group's first
//!    election ([`eligibility`]). An empty directory may be a replaced disk. Its vote could elect a leader that lacks
//!    entries that this metaserver had acknowledged, and committed entries would be lost. The same holds for a log
//!    that was copied, or that the other members know to be rolled back ([`peers`]).
//! 3. **Such a log follows a leader only after asking the other voters for their terms** ([`term_recovery`]). It has
//!    forgotten its own term, so a deposed leader that returns could otherwise form a majority with it and overwrite
//!    committed entries.
//! 4. **An election starts only after a successful pre-vote** ([`timer`]). Otherwise a metaserver that was paused or
//!    partitioned would return with a higher term and depose a healthy leader. A leader is replaced after 0.7 s of
//!    silence, or after 0.4 s if its host reports that the port is closed. Candidates start in the order of their ids,
//!    which avoids split votes.
//! 5. **An elected leader serves only when it is up to date and in contact with a majority** ([`leadership`]). Until it
//!    has applied an entry of its own term, its state may lack committed entries. After 0.8 s without a majority it
//!    redirects its clients, which would otherwise keep waiting for a partitioned leader.
//!
//! The times are the defaults of `raft::timing`, which `raft::sync_times` extends for slow disks. [`distance`] reports
//! members that are too far apart for them. [`handover`] transfers the leadership on request.
//!
//! Three related rules are enforced elsewhere:
//!
//! - A metaserver with a damaged log or state starts over with an empty log (`raft::recovery`), to which rule 2 applies.
//! - A leader steps down when a follower lacks entries that it had acknowledged (`raft::network`). The next leader does
//!   not count the old acknowledgements.
//! - A metaserver that can send but not receive closes its connections after 0.8 s (`raft::network`). Otherwise its
//!   heartbeats would suppress elections until QUIC times out, after 10 s.

mod admission;
mod distance;
mod divergence;
mod eligibility;
mod handover;
mod leadership;
mod peers;
mod readiness;
mod term_recovery;
mod timer;

pub(crate) use admission::MembershipCache;
pub(crate) use eligibility::{Appended, Loss, Rebuild, VoteEligibility};
pub(crate) use leadership::{
    Leadership, LeadershipMonitor, METRICS_PAUSE, is_serving_leader, not_leader, redirect,
};
#[cfg(test)]
pub(crate) use peers::testing;
pub(crate) use peers::{Peers, Report, Reports, ask_reports};
pub(crate) use term_recovery::{TermRecovery, replies_needed};
pub(crate) use timer::{ElectionTimer, LeaderContact};
