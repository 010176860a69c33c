//! Queries each metaserver individually, to diagnose a cluster that has no leader.

use crate::config::client_file::ClientFile;
use crate::config::known_servers::KnownServers;
use crate::transport::{Peer, SyncFuture, Transport, quic::Quic};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Epoch, ServerId, ShardId, Version};
use quarry_common::retry::redirect_target;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::{
    AdminOp, Members, MetaBody, MetaReply, MetaRequest, no_leader_reason,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// A metaserver that is nearby replies within milliseconds, and a distant one after three round trips.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A failure that took this long is the transport's own timeout for the handshake, which continues in the background.
const REFUSED_WITHIN: Duration = Duration::from_millis(900);

/// The results of querying every metaserver individually, sorted by server ID. This works without a leader.
#[derive(Debug)]
pub struct QuorumProbe(pub Vec<ProbeResult>);

/// A [`QuorumProbe`], and the metaservers' own explanation for having no leader.
#[derive(Debug)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The role of each metaserver.
    pub probe: QuorumProbe,
    /// Why no leader can be elected, and the remedy, if none leads and a metaserver knows the reason.
    pub obstacle: Option<String>,
}

impl From<QuorumProbe> for Diagnosis {
    fn from(probe: QuorumProbe) -> Diagnosis {
        Diagnosis {
            probe,
            obstacle: None,
        }
    }
}

/// The result of probing one metaserver.
#[derive(Debug)]
pub struct ProbeResult {
    /// The metaserver's ID.
    pub server: ServerId,
    /// The address that was probed.
    pub address: String,
    /// The role that the metaserver reported.
    pub says: Role,
    /// Whether the metaserver is no longer a voter, according to the newest membership that any metaserver reported.
    pub is_removed: bool,
}

/// The role that a metaserver reported to a probe.
#[derive(Debug)]
pub enum Role {
    /// The metaserver is the leader.
    Leads,
    /// The metaserver is not the leader. The value is the leader that it knows of, if any.
    Follows(Option<ServerId>),
    /// The metaserver did not reply. The value is the reason.
    Nothing(Error),
}

/// A probe result, and the other metaservers that the reply named.
struct ProbeReply {
    result: ProbeResult,
    leader: Option<Peer>,
    members: Members,
    obstacle: Option<String>,
}

impl ProbeResult {
    /// Returns whether the metaserver replied.
    pub fn answers(&self) -> bool {
        !matches!(self.says, Role::Nothing(_))
    }
}

impl Diagnosis {
    /// Probes the metaservers in a client file, and any others that they name.
    ///
    /// # Errors
    /// `Configuration` if the identity in the client file is unusable.
    pub async fn of(file: &ClientFile) -> Result<Diagnosis> {
        let servers = KnownServers::of(file).candidates();
        Ok(Diagnosis::over(Arc::new(Quic::new(file)?), servers).await)
    }

    /// Like [`Diagnosis::of`], over a custom transport and starting from `servers`.
    pub async fn over(transport: Arc<dyn Transport>, servers: Vec<Peer>) -> Diagnosis {
        Self::over_boxed(transport, servers).await
    }

    #[inline(never)]
    fn over_boxed(
        transport: Arc<dyn Transport>,
        servers: Vec<Peer>,
    ) -> SyncFuture<'static, Diagnosis> {
        Box::pin(async move {
            let mut probes = JoinSet::new();
            let mut known = Vec::<Peer>::new();
            let mut ask = |probes: &mut JoinSet<_>, peer: Peer| {
                if !known.contains(&peer) {
                    known.push(peer.clone());
                    let transport = Arc::clone(&transport);
                    probes.spawn(async move { ask(&*transport, peer).await });
                }
            };
            servers.into_iter().for_each(|peer| ask(&mut probes, peer));
            let mut found = Vec::new();
            let mut obstacle = None;
            let mut newest = Members::default();
            while let Some(answer) = probes.join_next().await {
                // A panic ends the process.
                let Ok(answer) = answer else { continue };
                found.push(answer.result);
                obstacle = obstacle.or(answer.obstacle);
                let members = answer.members.voters.iter();
                let members = members.map(|(server, address)| Peer {
                    server: *server,
                    address: address.clone(),
                });
                let named = members.chain(answer.leader);
                named.for_each(|peer| ask(&mut probes, peer));
                // A metaserver that has not joined the group yet reports no members.
                if !answer.members.voters.is_empty() && answer.members.at >= newest.at {
                    newest = answer.members;
                }
            }
            let votes = |id| newest.voters.iter().any(|(voter, _)| *voter == id);
            for result in &mut found {
                result.is_removed = !newest.voters.is_empty() && !votes(result.server);
            }
            // A metaserver that has moved was probed at several addresses.
            found.sort_by_key(|result| (result.server, !result.answers()));
            found.dedup_by_key(|result| result.server);
            let probe = QuorumProbe(found);
            Diagnosis {
                obstacle: obstacle.filter(|_| !probe.has_leader()),
                probe,
            }
        })
    }

    /// Returns a message if the responding metaservers follow a leader that does not respond to this machine.
    #[doc(hidden)]
    pub fn unreachable_leader(&self) -> Option<String> {
        let is_followed = |id| {
            self.probe
                .voters()
                .filter(|one| one.answers())
                .all(|one| matches!(one.says, Role::Follows(Some(leader)) if leader == id))
        };
        let witness = self.probe.voters().find(|one| one.answers())?.server;
        let ProbeResult {
            server, address, ..
        } = self
            .probe
            .voters()
            .find(|one| !one.answers() && is_followed(one.server))?;
        Some(format!(
            "this machine cannot reach the leader, metaserver {server} at {address}, although metaserver {witness} does: \
             allow UDP traffic to it, or run 'quarry metaserver transfer-leader {witness}' on another machine"
        ))
    }

    /// The obstacle if one is known, and otherwise [`QuorumProbe::verdict`].
    pub fn verdict(&self) -> String {
        let obstacle = self.unreachable_leader().or_else(|| self.obstacle.clone());
        obstacle.unwrap_or_else(|| self.probe.verdict())
    }
}

impl QuorumProbe {
    /// Probes the metaservers in a client file, and any others that they name.
    ///
    /// # Errors
    /// `Configuration` if the identity in the client file is unusable.
    pub async fn of(file: &ClientFile) -> Result<QuorumProbe> {
        Ok(Diagnosis::of(file).await?.probe)
    }

    /// Like [`QuorumProbe::of`], over a custom transport and starting from `servers`.
    pub async fn over(transport: Arc<dyn Transport>, servers: Vec<Peer>) -> QuorumProbe {
        Diagnosis::over(transport, servers).await.probe
    }

    fn has_leader(&self) -> bool {
        let leads = |result: &ProbeResult| matches!(result.says, Role::Leads);
        self.0.iter().any(leads)
    }

    fn voters(&self) -> impl Iterator<Item = &ProbeResult> {
        self.0.iter().filter(|result| !result.is_removed)
    }

    /// Returns whether there is a leader, or enough voters replied to elect one.
    pub fn has_majority(&self) -> bool {
        if self.has_leader() {
            return true;
        }
        let answering = self.voters().filter(|result| result.answers());
        answering.count() >= majority(self.voters().count())
    }

    /// Describes how many voters replied, how many an election needs, and what to do.
    pub fn verdict(&self) -> String {
        verdict(
            self.voters()
                .map(|result| (result.server, result.answers())),
        )
    }
}

async fn ask(transport: &dyn Transport, peer: Peer) -> ProbeReply {
    // Only the leader answers this request, and its reply is short.
    let leads = MetaBody::Map {
        since: Epoch(u64::MAX),
        from: None,
    };
    let members = MetaBody::Admin(AdminOp::Members);
    let (leads, members) = tokio::join!(
        call(transport, &peer, leads),
        call(transport, &peer, members)
    );
    let members = match members {
        Ok(Ok(MetaReply::Admin(AdminReply::Members(members)))) => members,
        Ok(_) | Err(_) => Members::default(),
    };
    let mut leader = None;
    let mut obstacle = None;
    let says = match leads {
        Err(error) => Role::Nothing(error),
        Ok(Ok(_)) => Role::Leads,
        Ok(Err(error)) => {
            leader = redirect_target(&error);
            obstacle = no_leader_reason(&error).map(str::to_owned);
            Role::Follows(leader.as_ref().map(|leader| leader.server))
        }
    };
    let Peer { server, address } = peer;
    let result = ProbeResult {
        server,
        address,
        says,
        is_removed: false,
    };
    ProbeReply {
        result,
        leader,
        members,
        obstacle,
    }
}

/// Sends one request. The outer error means that there was no reply.
async fn call(transport: &dyn Transport, peer: &Peer, body: MetaBody) -> Result<Result<MetaReply>> {
    let request = MetaRequest {
        shard: ShardId::FIRST,
        seen: Version(0),
        act_as: None,
        opened: Vec::new(),
        body,
    };
    let answer = async {
        loop {
            let sent_at = Instant::now();
            let answer = transport.meta(peer, &request, PROBE_TIMEOUT).await;
            if answer.is_ok() || sent_at.elapsed() < REFUSED_WITHIN {
                return answer;
            }
        }
    };
    let answer = tokio::time::timeout(PROBE_TIMEOUT, answer).await;
    let late = || Error::new(Code::Disconnected, "no response");
    Ok(answer.unwrap_or_else(|_| Err(late()))?.result)
}

fn majority(servers: usize) -> usize {
    servers / 2 + 1
}

/// Formats the verdict from pairs of a voter and whether it replied.
fn verdict(servers: impl IntoIterator<Item = (ServerId, bool)>) -> String {
    let (answering, silent): (Vec<_>, Vec<_>) =
        servers.into_iter().partition(|(_, answers)| *answers);
    let all = answering.len() + silent.len();
    let needed = majority(all);
    let counted = match (answering.len(), all) {
        (0, 1) => "the only metaserver is not responding".to_owned(),
        (1, 1) => "the only metaserver is responding".to_owned(),
        (1, all) => format!("1 of {all} metaservers is responding"),
        (some, all) => format!("{some} of {all} metaservers are responding"),
    };
    let Some(missing) = needed.checked_sub(answering.len()).filter(|more| *more > 0) else {
        return format!(
            "{counted}, but there is no leader yet: if this persists, check the metaserver logs"
        );
    };
    let names: Vec<String> = silent.iter().map(|(id, _)| id.to_string()).collect();
    let start = match missing {
        1 => format!("start metaserver {}", names.join(" or ")),
        more => format!("start {more} of metaservers {}", names.join(", ")),
    };
    match all {
        1 => format!("{counted}: {start}"),
        _ => format!("{counted}, but a quorum needs {needed}: {start}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_counts_responders_and_names_the_servers_to_start() {
        let of = |answers: &[bool]| {
            let numbered = answers.iter().zip(1..);
            verdict(numbered.map(|(answers, id)| (ServerId(id), *answers)))
        };
        assert_eq!(
            of(&[false, false, true]),
            "1 of 3 metaservers is responding, but a quorum needs 2: start metaserver 1 or 2"
        );
        assert_eq!(
            of(&[false; 3]),
            "0 of 3 metaservers are responding, but a quorum needs 2: start 2 of metaservers 1, 2, 3"
        );
        assert_eq!(
            of(&[false]),
            "the only metaserver is not responding: start metaserver 1"
        );
        let elects = of(&[false, true, true]);
        assert!(elects.contains("2 of 3") && elects.contains("no leader yet"));
        assert!(of(&[true]).contains("no leader yet"));
    }
}
