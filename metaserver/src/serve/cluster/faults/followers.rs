//! The followers' reports of what the leader cannot see: their links to each other, and peers that cannot reach it.

use crate::controller::faults::FailureReport;
use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::computer::ComputerId;
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::ServerId;
use quarry_common::net::{MetaCall, answers_new_port};
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::faults::{FaultsOp, FollowerReport};
use quarry_common::wire::meta::{AdminOp, MetaBody};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::Leader;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A follower reports at the first interval while dataservers are stranded, and otherwise at the second.
const CHECK_EVERY: Duration = Duration::from_millis(500);
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// A dataserver is stranded if a follower has heard it within this time, and the leader has not.
const STRANDED_AFTER: Duration = Duration::from_secs(3);

/// A leader whose wall clock is further from the cluster's time may take the certificates of new clients for invalid.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(3_600);

/// The timeout of a probe from a new port.
const NEW_PORT_WAIT: Duration = Duration::from_millis(1_500);

/// The first and the last of each dataserver's recent heartbeats that this follower has redirected.
pub(in crate::serve::cluster) type Redirected = BTreeMap<ServerId, (Instant, Instant)>;

/// Reports to the leader whenever another metaserver leads, forever.
pub(crate) async fn report_as_follower(service: Arc<ShardService>) {
    let Some(service) = service.cluster() else {
        return;
    };
    let mut reported_to = None;
    let mut reported_at = Instant::now();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let leader = service
            .consensus
            .leader()
            .filter(|_| !service.consensus.is_leader());
        if leader != reported_to {
            lock(&service.state.redirected).clear();
        }
        let stranded = service.stranded();
        if leader == reported_to && stranded.is_empty() && reported_at.elapsed() < REPORT_EVERY {
            continue;
        }
        if let Some(leader) = &leader
            && let Err(error) = service.send_follower_report(leader, stranded).await
        {
            tracing::debug!(%error, "cannot report to the leader");
        }
        (reported_to, reported_at) = (leader, Instant::now());
    }
}

impl ClusterService {
    /// Records a heartbeat that has reached a follower.
    pub(in crate::serve) fn handle_redirected(&self, server: ServerId) {
        let now = Instant::now();
        lock(&self.state.redirected)
            .entry(server)
            .or_insert((now, now))
            .1 = now;
    }

    fn stranded(&self) -> Vec<ServerId> {
        let mut redirected = lock(&self.state.redirected);
        redirected.retain(|_, (_, last)| last.elapsed() < STRANDED_AFTER);
        let repeated = redirected
            .iter()
            .filter(|(_, (first, last))| *last >= *first + CHECK_EVERY);
        repeated.map(|(id, _)| *id).collect()
    }

    /// The voters that do not answer this metaserver.
    async fn silent_voters(&self) -> Result<Vec<ServerId>> {
        let members = self.metaservers().await?.into_iter();
        Ok(members
            .filter(|member| member.votes && member.standing.is_none())
            .map(|member| member.id)
            .collect())
    }

    async fn send_follower_report(&self, leader: &Leader, stranded: Vec<ServerId>) -> Result<()> {
        let name = PeerName::metaserver(self.identity.name().cluster, leader.id);
        let peer = self.dial.get(&name, &leader.address).await?;
        let report = FollowerReport {
            is_leader_open: answers_new_port(peer.connection.remote_address(), NEW_PORT_WAIT).await,
            machine: ComputerId::current(),
            clock: Nanos::now(),
            silent: self.silent_voters().await?,
            stranded,
        };

        let call = MetaCall::of(MetaBody::Admin(AdminOp::Faults(FaultsOp::Follower(report))));
        call.send(&peer, STRANDED_AFTER).await?.result.map(drop)
    }

    /// Records a follower's probe from a new port, and returns whether the latest probes of a majority have failed.
    fn is_closed_to_most(&self, follower: ServerId, is_open: bool) -> bool {
        let voters = self.voters().len();
        let closed_to = &mut self.faults().closed_to;
        closed_to.retain(|(id, at)| *id != follower && at.elapsed() < 2 * REPORT_EVERY);
        closed_to.extend((!is_open).then(|| (follower, Instant::now())));
        2 * closed_to.len() > voters
    }

    /// Takes a follower's report, and hands over to it if this leader is the faulty part.
    pub(super) async fn handle_follower(&self, peer: &Peer, report: FollowerReport) -> Result<()> {
        if peer.name.role != Role::Metaserver {
            return Err(Error::new(
                Code::WrongRole,
                format!("{} is not a metaserver", peer.name),
            ));
        }
        let follower = peer.name.server_id()?;
        let map = self.map();
        let now = Instant::now();
        self.faults()
            .computers
            .metaservers
            .insert(follower, report.machine);
        let is_heard = |id: &&ServerId| self.health().silence(**id, now) < STRANDED_AFTER;
        let stranded = report.stranded.iter().filter(|id| !is_heard(id)).count();
        let is_strained = self.health().is_strained(now);
        if !is_strained && stranded > map.topology.servers.keys().filter(is_heard).count() {
            tracing::warn!(
                "{stranded} dataservers reach metaserver {follower}, but not this leader: handing over; check this machine's firewall"
            );
            return self.consensus.transfer_leader(follower).await;
        }
        if self.is_closed_to_most(follower, report.is_leader_open || is_strained)
            && answers_new_port(peer.connection.remote_address(), NEW_PORT_WAIT / 4).await
        {
            tracing::warn!(
                "new clients cannot reach this leader: handing over to metaserver {follower}; check this machine's firewall and MTU"
            );
            return self.consensus.transfer_leader(follower).await;
        }
        let time = self.clock.now();
        let is_wrong = |clock: Nanos| clock.since(time).max(time.since(clock)) > CLOCK_OFFSET_MAX;
        if is_wrong(Nanos::now()) && !is_wrong(report.clock) {
            tracing::warn!("this machine's clock is wrong: handing over to metaserver {follower}");
            return self.consensus.transfer_leader(follower).await;
        }
        if is_strained {
            return Ok(());
        }
        self.check_links(follower, &report.silent).await
    }

    /// Records the broken links between metaservers. `unheard` are the voters that do not answer `follower`.
    async fn check_links(&self, follower: ServerId, unheard: &[ServerId]) -> Result<()> {
        let silent = self.silent_voters().await?;
        let add_report = |report| {
            (self.faults().failure_reports).add(report, String::new(), Instant::now());
        };
        for other in unheard.iter().filter(|id| !silent.contains(id)) {
            add_report(FailureReport::Metaserver(follower, *other));
        }
        let members = self.consensus.members().into_iter();
        for member in members.filter(|member| silent.contains(&member.id)) {
            let name = PeerName::metaserver(self.identity.name().cluster, member.id);
            // A failure or a suspicion starts the search for a relay, whose result the next report finds.
            match self.dial.get(&name, &member.address).await {
                Ok(peer) if peer.connection.is_relayed() => {
                    add_report(FailureReport::CutOff(member.id))
                }
                Ok(peer) => peer.connection.suspect(),
                Err(_) => {}
            }
        }
        Ok(())
    }
}
