//! The election timer, with pre-vote. It alone starts elections: openraft's own timers are disabled. It also
//! triggers the leader's heartbeats.
//!
//! A follower that loses contact with the leader first asks the other voters whether they would vote for it (the
//! pre-vote of Ongaro's thesis, §9.6), and campaigns only if a majority would. So a member that returns from a pause or
//! a partition does not depose the leader.
//!
//! Silence alone does not distinguish a dead leader from a slow one. But a running host reports at once that a port is
//! closed. The leader's process is then known to be dead, and the timer waits only for openraft's lease.

use super::eligibility::VoteEligibility;
use crate::Network;
use crate::log::LogEnd;
use crate::timing::Timing;
use crate::transport::wire::{RaftCall, RaftReply};
use crate::types::{LogId, NodeId, Types, server_id};
use openraft::raft::VoteRequest;
use openraft::{ServerState, Vote};
use quarry_common::ids::ShardId;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, net};
use rand::RngExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The interval at which the timer runs. Silence is counted in ticks, so that a pause of this process is not mistaken
/// for a silent leader.
const TICK: Duration = Duration::from_millis(50);

/// The interval between warnings that other members reject this metaserver.
const WARN_REJECTED_EVERY: Duration = Duration::from_secs(60);

/// Tracks contact with the leader, and decides when to start an election.
pub(crate) struct ElectionTimer {
    pub(crate) inner: openraft::Raft<Types>,
    pub(crate) network: Network,
    pub(crate) timing: Timing,
    pub(crate) shard: ShardId,
    pub(crate) eligibility: Arc<VoteEligibility>,
    pub(crate) end: LogEnd,
    /// False while the log may lack entries that this metaserver has acknowledged.
    pub(crate) may_campaign: AtomicBool,
    pub(crate) contact: Mutex<LeaderContact>,
}

/// Recent contact with the leader, and recent elections.
#[derive(Default)]
pub(crate) struct LeaderContact {
    timing: Timing,
    /// The current extensions of the timeouts for slow disks.
    contact_slack: Duration,
    election_slack: Duration,
    /// The number of messages received from leaders, and the time of the last one.
    heard: u64,
    heard_at: Option<Instant>,
    /// The last leader, if its host has reported that its port is closed.
    gone: Option<NodeId>,
    /// The end of the time allowed for the election in which this metaserver last campaigned or voted.
    electing_until: Option<Instant>,
    /// Set after refusing a candidate with a shorter log: this metaserver campaigns without waiting for its turn.
    skip_stagger: bool,
    /// When the last warning about a rejected membership was logged.
    warned_at: Option<Instant>,
}

impl LeaderContact {
    pub(crate) fn new(timing: Timing) -> LeaderContact {
        LeaderContact {
            timing,
            ..LeaderContact::default()
        }
    }

    /// Records a message from a leader.
    fn handle_heard(&mut self) {
        self.heard += 1;
        self.heard_at = Some(Instant::now());
        self.gone = None;
        self.skip_stagger = false;
    }

    /// Records that the leader's port is closed, unless a message has arrived since the probe started. `heard` is the
    /// message count at that start.
    fn handle_port_closed(&mut self, leader: NodeId, heard: u64) {
        if self.heard == heard {
            tracing::info!(%leader, "the leader's host reports that its port is closed");
            self.gone = Some(leader);
        }
    }

    /// Decides a pre-vote from the ends of both logs. `gone` is a leader that the candidate knows to be dead, and
    /// `leader` is the one that this metaserver follows.
    fn would_vote(
        &mut self,
        (theirs, ours): (Option<LogId>, Option<LogId>),
        gone: Option<NodeId>,
        leader: Option<NodeId>,
    ) -> bool {
        if gone.is_some() && gone == leader && self.silence() > Some(self.timing.probe_after()) {
            self.gone = gone;
        }
        if !self.is_lease_expired() {
            return false;
        }
        if theirs < ours {
            self.skip_stagger = true;
            return false;
        }
        !self.is_electing()
    }

    /// The time since the last message from a leader, or `None` if there has been none.
    fn silence(&self) -> Option<Duration> {
        self.heard_at.map(|at| at.elapsed())
    }

    fn is_electing(&self) -> bool {
        self.electing_until
            .is_some_and(|until| Instant::now() < until + self.election_slack)
    }

    /// Whether the leader has been silent long enough for pre-votes to be granted.
    fn is_lease_expired(&self) -> bool {
        let expired = |silence| match self.gone {
            Some(_) => silence > self.timing.probe_after(),
            None => silence > self.timing.pre_vote_lease() + self.contact_slack,
        };
        self.silence().is_none_or(expired)
    }
}

/// This metaserver's position among the possible candidates.
struct Candidacy {
    /// The last leader and its address.
    leader: Option<(NodeId, String)>,
    /// The number of candidates that go first.
    rank: u32,
    /// The other voters and their addresses.
    others: Vec<(NodeId, String)>,
}

impl ElectionTimer {
    /// Records a message from a leader.
    pub(crate) fn handle_heard(&self) {
        self.contact().handle_heard();
    }

    /// Records that this metaserver granted a vote.
    pub(crate) fn handle_voted(&self) {
        self.begin_election();
    }

    /// Keeps this metaserver out of other elections while one runs. Returns the time allowed for it.
    fn begin_election(&self) -> Duration {
        let allowed = self.timing.campaign_timeout() + self.timing.allowance(self.round_trip());
        self.contact().electing_until = Some(Instant::now() + allowed);
        allowed + self.network.syncs().election_slack()
    }

    fn election_timeout(&self) -> Duration {
        self.timing.election_timeout() + self.network.syncs().contact_slack()
    }

    /// [`Timing::quorum_timeout`], extended for slow disks.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.timing.quorum_timeout() + self.network.syncs().contact_slack()
    }

    /// The time to reach a majority, or zero if it is unknown.
    fn round_trip(&self) -> Duration {
        let measured = self.quorum_round_trip();
        measured.map_or(Duration::ZERO, |(round_trip, _)| round_trip)
    }

    /// Whether no leader has been heard for an election timeout.
    pub(crate) fn is_leader_silent(&self) -> bool {
        let silence = self.contact().silence();
        silence.is_none_or(|silence| silence > self.election_timeout())
    }

    /// Allows or forbids this metaserver to campaign.
    pub(crate) fn allow(&self, may_campaign: bool) {
        self.may_campaign.store(may_campaign, Ordering::Release);
    }

    /// Answers the pre-vote of a candidate whose log ends at `theirs`. The candidate passes on a leader's death in
    /// `gone`, because hosts limit their "port unreachable" messages, most to about one per second and peer.
    pub(crate) fn would_vote(&self, theirs: Option<LogId>, gone: Option<NodeId>) -> bool {
        let (leads, leader) = {
            let metrics = self.inner.metrics();
            let metrics = metrics.borrow();
            (metrics.state == ServerState::Leader, metrics.current_leader)
        };
        if leads || self.eligibility.check_vote(theirs).is_err() {
            return false;
        }
        let ours = self.end.get();
        self.contact().would_vote((theirs, ours), gone, leader)
    }

    /// If the leader is known to be dead, waits for openraft's lease to expire. openraft grants no vote before that.
    pub(crate) async fn wait_for_lease(&self) {
        let silence = {
            let contact = self.contact();
            contact.silence().filter(|_| contact.gone.is_some())
        };
        if let Some(rest) =
            silence.and_then(|silence| self.timing.vote_lease().checked_sub(silence))
        {
            sleep(rest + Duration::from_millis(1)).await;
        }
    }

    fn contact(&self) -> MutexGuard<'_, LeaderContact> {
        let mut contact = lock(&self.contact);
        contact.contact_slack = self.network.syncs().contact_slack();
        contact.election_slack = self.network.syncs().election_slack();
        contact
    }

    /// Runs the timer until `stopped` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, stopped: CancellationToken) {
        let loops = async {
            tokio::join!(
                self.tick_loop(),
                self.heartbeat_loop(),
                self.watch_distance()
            )
        };
        stopped.run_until_cancelled(loops).await;
    }

    /// Heartbeats pass through openraft, so they stop while its disk hangs, and the leader is then replaced.
    async fn heartbeat_loop(&self) {
        loop {
            sleep(self.timing.heartbeat()).await;
            let leads = self.inner.metrics().borrow().state == ServerState::Leader;
            if leads && self.inner.trigger().heartbeat().await.is_err() {
                return;
            }
        }
    }

    async fn tick_loop(self: &Arc<Self>) {
        let mut heard = 0;
        let mut ticks = 0;
        let mut probe = JoinSet::new();
        loop {
            sleep(TICK).await;
            while probe.try_join_next().is_some() {}
            let Some(candidacy) = self.candidacy() else {
                ticks = 0;
                continue;
            };
            let (now, is_gone, skip_stagger) = {
                let contact = self.contact();
                (contact.heard, contact.gone.is_some(), contact.skip_stagger)
            };
            if now != heard {
                (heard, ticks) = (now, 0);
                continue;
            }
            ticks += 1;
            let silence = TICK * ticks;
            if let Some((leader, address)) = &candidacy.leader
                && silence > self.timing.probe_after()
                && !is_gone
                && probe.is_empty()
            {
                let timer = Arc::clone(self);
                let leader = *leader;
                let address = address.clone();
                probe.spawn(async move { timer.probe(leader, &address, now).await });
            }
            let after = if is_gone { self.timing.vote_lease() } else { self.election_timeout() };
            let rank = if skip_stagger { 0 } else { candidacy.rank };
            let is_due = silence >= after + self.timing.stagger() * rank;
            if is_due && self.pre_vote(&candidacy.others, heard).await {
                self.campaign().await;
            }
        }
    }

    /// Checks whether the leader's port is closed. `heard` is the current message count.
    async fn probe(&self, leader: NodeId, address: &str, heard: u64) {
        // The leader may have moved, and a host name may have addresses at which it never listened.
        let reached_at = self.network.last_address(server_id(leader));
        let Some(address) = reached_at.or(address.parse().ok()) else {
            return;
        };
        let refused = timeout(self.timing.probe_timeout(), net::nobody_there(address));
        if refused.await.is_ok() {
            self.contact().handle_port_closed(leader, heard);
        }
    }

    /// Returns `None` if this metaserver leads, is not a voter or may not campaign.
    fn candidacy(&self) -> Option<Candidacy> {
        if !self.may_campaign.load(Ordering::Acquire) || !self.eligibility.is_checked() {
            return None;
        }
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow();
        if metrics.state == ServerState::Leader {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let leader = metrics.current_leader.filter(|id| *id != metrics.id);
        let address = |id: NodeId| membership.get_node(&id).map(|node| (id, node.addr.clone()));
        let mut candidates = membership.voter_ids().filter(|id| Some(*id) != leader);
        let rank = candidates.position(|id| id == metrics.id)?;
        let others = membership.voter_ids().filter(|id| *id != metrics.id);
        Some(Candidacy {
            leader: leader.and_then(address),
            rank: rank as u32,
            others: others.filter_map(address).collect(),
        })
    }

    /// Whether a majority would vote for this metaserver. `heard` is the current message count.
    async fn pre_vote(&self, others: &[(NodeId, String)], heard: u64) -> bool {
        let gone = {
            let contact = self.contact();
            if contact.is_electing() {
                return false;
            }
            contact.gone
        };
        let end = self.end.get();
        let call = || RaftCall::WouldVote { end, gone };
        let agrees = self
            .majority_agrees(others, call, self.timing.pre_vote_timeout())
            .await;
        // While the replies were on their way, a leader or another candidate may have appeared. openraft does not
        // apply its lease to this metaserver's own vote.
        let contact = self.contact();
        agrees && contact.heard == heard && !contact.is_electing()
    }

    /// Sends a pre-vote or a vote request to the other voters, and returns as soon as a majority has granted it.
    async fn majority_agrees(
        &self,
        others: &[(NodeId, String)],
        call: impl Fn() -> RaftCall,
        within: Duration,
    ) -> bool {
        // This metaserver's own vote completes the majority.
        let needed = others.len().div_ceil(2);
        let mut yes = 0;
        let mut asked = JoinSet::new();
        for (id, address) in others.iter().cloned() {
            let network = self.network.clone();
            let shard = self.shard;
            let call = call();
            asked.spawn(async move {
                let call = network.call(shard, server_id(id), &address, call, within);
                (id, call.await)
            });
        }
        while yes < needed
            && let Some(answer) = asked.join_next().await
        {
            match answer {
                Ok((_, Ok(RaftReply::WouldVote(true)))) => yes += 1,
                Ok((_, Ok(RaftReply::Vote(reply)))) if reply.vote_granted => yes += 1,
                Ok((id, Err(error))) if error.code == Code::WrongRole => {
                    self.warn_rejected(id, &error)
                }
                _ => {}
            }
        }
        yes >= needed
    }

    /// Lets voters with slow disks store their votes before the election, in which they then repeat them without a sync.
    /// openraft waits for a vote for less than its lease, which cannot grow at run time.
    ///
    /// Returns false if a leader or another candidate has appeared meanwhile.
    async fn request_votes_early(&self) -> bool {
        let slack = self.network.syncs().election_slack();
        let Some(candidacy) = self.candidacy().filter(|_| !slack.is_zero()) else {
            return true;
        };
        let own = self.inner.metrics().borrow().id;
        let before = self.inner.metrics().borrow().vote;
        let heard = self.contact().heard;
        let end = self.end.get();
        let vote = Vote::new(before.leader_id.term + 1, own);
        let call = || RaftCall::Vote(VoteRequest::new(vote, end));
        self.begin_election();
        // After a refusal the election still takes place, because it discovers a higher term.
        self.majority_agrees(&candidacy.others, call, self.timing.vote_timeout() + slack)
            .await;
        let after = self.inner.metrics().borrow().vote;
        after == before && self.contact().heard == heard
    }

    /// Warns that another member rejects this metaserver, most likely because it was removed while it was down.
    fn warn_rejected(&self, by: NodeId, error: &Error) {
        let mut contact = self.contact();
        let is_recent = |at: Instant| at.elapsed() < WARN_REJECTED_EVERY;
        if !contact.warned_at.is_some_and(is_recent) {
            contact.warned_at = Some(Instant::now());
            tracing::warn!("metaserver {by} rejects this metaserver: {error}");
        }
    }

    /// Requests votes and waits for the election to end.
    pub(super) async fn campaign(&self) {
        let mut metrics = self.inner.metrics();
        let before = metrics.borrow().current_term;
        tracing::info!("no contact with a leader: starting an election");
        if !self.request_votes_early().await {
            return;
        }
        let allowed = self.begin_election();
        // If another member has a higher term, this only discovers that term.
        if self.inner.trigger().elect().await.is_err() {
            return;
        }
        let ended =
            metrics.wait_for(|now| now.current_term > before && now.current_leader.is_some());
        let is_over = timeout(allowed, ended).await.is_ok();
        if !is_over {
            // A random delay keeps two candidates from colliding again.
            let spread = self.timing.stagger() + self.timing.allowance(self.round_trip());
            let apart = rand::rng().random_range(Duration::ZERO..spread);
            sleep(apart).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    const LEADER: NodeId = 1;
    const OTHER: NodeId = 2;

    fn end(index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(1, LEADER), index))
    }

    /// The last message from a leader arrived `silence` ago.
    fn silent_for(silence: Duration) -> LeaderContact {
        let mut contact = LeaderContact::default();
        contact.handle_heard();
        contact.heard_at = Instant::now().checked_sub(silence);
        contact
    }

    fn would_vote(contact: &mut LeaderContact, gone: Option<NodeId>) -> bool {
        contact.would_vote((end(5), end(5)), gone, Some(LEADER))
    }

    /// Just before and after the default `probe_after`, and just after the default `pre_vote_lease`.
    const SOON: Duration = Duration::from_millis(200);
    const LATER: Duration = Duration::from_millis(310);
    const SILENT: Duration = Duration::from_millis(601);

    #[test]
    fn pre_votes_are_refused_after_recent_leader_contact() {
        assert!(
            would_vote(&mut LeaderContact::default(), None),
            "none was ever heard"
        );
        assert!(!would_vote(&mut silent_for(Duration::ZERO), None));
        assert!(!would_vote(&mut silent_for(LATER), None));
        assert!(would_vote(&mut silent_for(SILENT), None));
    }

    #[test]
    fn a_dead_leader_is_replaced_sooner_if_any_member_reports_it() {
        let mut contact = silent_for(LATER);
        assert!(would_vote(&mut contact, Some(LEADER)));
        assert!(would_vote(&mut contact, None), "it is known from then on");
        contact.handle_heard();
        contact.heard_at = Instant::now().checked_sub(LATER);
        assert!(!would_vote(&mut contact, None), "it was not gone");

        let mut contact = silent_for(SOON);
        assert!(!would_vote(&mut contact, Some(LEADER)));
        contact.heard_at = Instant::now().checked_sub(LATER);
        assert!(!would_vote(&mut contact, None), "it has been heard since");
        // The report was about another leader.
        assert!(!would_vote(&mut silent_for(LATER), Some(OTHER)));
        let mut contact = silent_for(LATER);
        assert!(!contact.would_vote((end(5), end(5)), None, None));
    }

    #[test]
    fn a_probe_result_is_ignored_after_new_contact() {
        let mut contact = silent_for(LATER);
        let heard = contact.heard;
        contact.handle_port_closed(LEADER, heard);
        assert!(would_vote(&mut contact, None));
        contact.handle_heard();
        contact.handle_port_closed(LEADER, heard);
        contact.heard_at = Instant::now().checked_sub(LATER);
        assert!(!would_vote(&mut contact, None));
    }

    #[test]
    fn the_member_with_the_longer_log_campaigns() {
        let mut contact = silent_for(SILENT);
        assert!(!contact.would_vote((end(4), end(5)), None, Some(LEADER)));
        assert!(contact.skip_stagger, "it need not wait for its turn");
        assert!(contact.would_vote((end(6), end(5)), None, Some(LEADER)));
        assert!(!contact.would_vote((None, end(5)), None, Some(LEADER)));
        contact.handle_heard();
        assert!(!contact.skip_stagger);
        // There is no reason to campaign while there is a leader.
        assert!(!contact.would_vote((end(4), end(5)), None, Some(LEADER)));
        assert!(!contact.skip_stagger);
    }

    #[test]
    fn pre_votes_are_refused_during_an_election() {
        let mut contact = silent_for(SILENT);
        contact.electing_until = Some(Instant::now() + Duration::from_secs(60));
        assert!(!would_vote(&mut contact, None));
        contact.electing_until = Some(Instant::now());
        assert!(would_vote(&mut contact, None));
    }
}
