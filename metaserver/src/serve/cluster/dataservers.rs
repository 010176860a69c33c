//! Handles requests from dataservers: registration, heartbeats, shutdown notices, reports and queries.

use super::ClusterService;
use super::group_commit::GroupCommit;
use crate::controller::computers::kept_label;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::copies::if_silent;
use crate::serve::workers::admission::generation;
use crate::shards::map_copy;
use quarry_common::config::values;
use quarry_common::ids::{ChunkId, DiskId, KeyNumber, PgId, PoolId, ProcessNumber, ServerId};
use quarry_common::map::ClusterMap;
use quarry_common::map::diff::{MapQuery, Scope};
use quarry_common::sync::lock;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::account::AccountReply;
use quarry_common::wire::meta::admin::Keys;
use quarry_common::wire::meta::{
    Complete, Heartbeat, HeartbeatReply, MetaReply, Registered, Registration,
};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::cluster::map_state::keys::keys_with_hint;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The limit on groups per backfill report, which becomes one command of about 100 KiB.
const REPORTS_MAX: usize = 4_096;

/// The timeout for connecting back to a dataserver. Some handshakes take this long at one-third packet loss. The
/// dataserver waits five seconds.
const DIAL_BACK_WITHIN: Duration = Duration::from_secs(3);

/// The pause between two commits of backfill reports grows with the map, as the cost of an epoch does.
const PAUSE_PER_GROUP: Duration = Duration::from_micros(250);
const PAUSE_MAX: Duration = Duration::from_millis(500);

fn pause(map: &ClusterMap) -> Duration {
    let pools = map.topology.pools.values();
    PAUSE_MAX.min(pools.map(|pool| PAUSE_PER_GROUP * pool.pg_count).sum())
}

/// The dataservers' changes of the map that wait for a commit.
#[derive(Default)]
pub(super) struct Commits {
    registrations: GroupCommit<(ServerId, Registration, [u8; 32]), Vec<DiskId>>,
    backfills: GroupCommit<Vec<Complete>, ()>,
}

/// The dataservers whose addresses are being verified. Each has one check at a time, because resolving a name can block
/// a thread.
pub(super) type BeingIntroduced = Mutex<BTreeSet<ServerId>>;

/// Keeps a dataserver in that set until it is dropped.
struct Introducing<'a> {
    all: &'a BeingIntroduced,
    server: ServerId,
}

impl<'a> Introducing<'a> {
    fn begin(all: &'a BeingIntroduced, server: ServerId) -> Result<Introducing<'a>> {
        let mut known = lock(all);
        if !known.insert(server) {
            let text = format!("dataserver {server} is already connecting");
            return Err(Error::new(Code::Overloaded, text));
        }
        Ok(Introducing { all, server })
    }
}

impl Drop for Introducing<'_> {
    fn drop(&mut self) {
        let mut known = lock(self.all);
        known.remove(&self.server);
    }
}

impl ClusterService {
    /// Admits a starting dataserver if it answers at its advertised address, and no other process with its identity answers
    /// at its former one. The status shows the reason for a rejection.
    pub(in crate::serve) async fn introduce(
        &self,
        peer: &Peer,
        address: String,
        process: ProcessNumber,
    ) -> Result<MetaReply> {
        let server = peer.dataserver()?;
        let _one = Introducing::begin(&self.state.introducing, server)?;
        self.consensus.read_barrier().await?;
        let admitted = self.verify_address(peer, server, &address, process).await;
        let refused = admitted.as_ref().err().map(|error| error.text.clone());
        self.health()
            .handle_introduced(server, refused, Instant::now());
        admitted.map(|()| MetaReply::Noted)
    }

    /// Connects back to the advertised and the former address, and checks which process answers at each.
    async fn verify_address(
        &self,
        peer: &Peer,
        server: ServerId,
        address: &str,
        process: ProcessNumber,
    ) -> Result<()> {
        values::check_address("advertise", address)
            .map_err(|error| error.context(format_args!("dataserver {server}")))?;
        let map = self.map();
        let known = map.topology.servers.get(&server);
        let former = known.map(|known| known.address.as_str());
        let former = former.filter(|former| *former != address);
        let (here, there) = tokio::join!(self.process_at(peer, address), async {
            self.process_at(peer, former?).await.ok()
        });
        let own = self.identity.name().server_id()?;
        let is_other = |found: Option<ProcessNumber>| found.is_some_and(|found| found != process);
        let second = |at: &str| {
            let text = format!(
                "dataserver {server} is already running: another process with its identity \
                 answers at {at}; stop that process, or start this one with another dataserver's \
                 identity"
            );
            Error::new(Code::Configuration, text)
        };
        match (here, former) {
            (_, Some(former)) if there.is_some_and(is_other) => Err(second(former)),
            (Ok(found), _) if is_other(found) => Err(second(address)),
            (Ok(_), _) => Ok(()),
            (Err(error), _) => {
                let text = format!(
                    "metaserver {own} cannot reach {address}, which dataserver {server} \
                     advertises: set 'advertise' in its configuration to an address that all \
                     hosts can reach, and allow UDP traffic to it ({error})"
                );
                Err(Error::new(Code::NotReached, text))
            }
        }
    }

    /// The process with the peer's certificate that answers at `address`.
    async fn process_at(&self, peer: &Peer, address: &str) -> Result<Option<ProcessNumber>> {
        let dialling = tokio::time::timeout(DIAL_BACK_WITHIN, self.dial.anew(&peer.name, address));
        let late = |_| {
            let wait = DIAL_BACK_WITHIN.as_secs();
            let text = format!("no answer within {wait} s");
            Err(Error::new(Code::Unreachable, text))
        };
        Ok(dialling.await.unwrap_or_else(late)?.peer_process())
    }

    pub(in crate::serve) async fn register(
        &self,
        peer: &Peer,
        mut registration: Registration,
    ) -> Result<MetaReply> {
        let server = peer.dataserver()?;
        if peer
            .connection
            .peer_origin()
            .is_some_and(|origin| origin.machine == registration.host)
            && let Some(label) = kept_label(&self.map().topology, server, &registration.host)
        {
            registration.host = label;
        }
        let mut reports = registration.disks.clone();
        self.health()
            .handle_registering(&self.map(), server, &reports, Instant::now());
        let disks = self.commit_registration(server, registration).await?;
        self.state.survey.expire(server);
        self.forget_faults(server);
        for (report, disk) in reports.iter_mut().zip(&disks) {
            report.disk = Some(*disk);
        }
        let map = self.map();
        self.health()
            .handle_heartbeat(&map, server, reports, Instant::now());
        let named: Vec<String> = disks.iter().map(DiskId::to_string).collect();
        tracing::info!(
            "dataserver {server} registered with disks {}",
            named.join(", ")
        );
        let keys = self.keys_for(peer)?;
        Ok(MetaReply::Registered(Registered {
            cluster: map.topology.cluster,
            disks,
            keys,
        }))
    }

    /// A dataserver's current keys.
    fn keys_for(&self, peer: &Peer) -> Result<Keys> {
        let hint = KeyNumber(peer.receipt_key.load(Ordering::Relaxed));
        let keys = keys_with_hint(&*self.kv, peer.dataserver()?, hint)?;
        // After the read: keys that replace those of a revoked server must not reach it.
        self.check_not_revoked(peer)?;
        if let Some(key) = &keys.receipt {
            peer.receipt_key.store(key.number.0, Ordering::Relaxed);
        }
        Ok(keys)
    }

    /// Commits a registration, from feature level 4 on together with concurrent ones. Returns the ids of its disks.
    async fn commit_registration(
        &self,
        server: ServerId,
        registration: Registration,
    ) -> Result<Vec<DiskId>> {
        let unexpected =
            |reply: Reply| Error::bug(format!("unexpected reply to a registration: {reply:?}"));
        // The state machine is deterministic, so the command carries the secret of a new receipt key.
        let secret = rand::random();
        if self.level()? < FeatureLevel::V4 {
            let action = Action::Register {
                server,
                registration,
                secret,
            };
            return match self.change_map(action).await? {
                Reply::Registered(disks) => Ok(disks),
                other => Err(unexpected(other)),
            };
        }
        let commit = |all| async move {
            match self.change_map(Action::RegisterAll(all)).await? {
                Reply::RegisteredAll(outcomes) => Ok(outcomes),
                other => Err(unexpected(other)),
            }
        };
        let group = &self.state.commits.registrations;
        let change = (server, registration, secret);
        // A dataserver that starts waits for this, so the pause is shorter.
        let pause = pause(&self.map()) / 4;
        group.submit(change, pause, commit).await
    }

    pub(in crate::serve) async fn heartbeat(
        &self,
        peer: &Peer,
        heartbeat: Heartbeat,
    ) -> Result<MetaReply> {
        let server = peer.dataserver()?;
        let disks = heartbeat.disks;
        self.health().time_heartbeat(server, Instant::now());
        self.health()
            .handle_heartbeat(&self.map(), server, disks, Instant::now());
        // The reply renews the write lease, so it needs a quorum.
        self.consensus.read_barrier().await?;
        let keys = self.keys_for(peer)?;
        if peer.connection.revision() >= Revision::V4 {
            let query = MapQuery::new(heartbeat.epoch, Scope::Whole);
            let map = self.map_diff(peer, &query).await?;
            return Ok(MetaReply::HeartbeatDiff { map, keys });
        }
        let map = self.map_update(peer, heartbeat.epoch, None).await?;
        Ok(MetaReply::Heartbeat(HeartbeatReply { map, keys }))
    }

    /// Handles a shutdown notice: the dataserver's disks get substitutes at once.
    pub(in crate::serve) fn goodbye(&self, peer: &Peer) -> Result<MetaReply> {
        let server = peer.dataserver()?;
        tracing::info!(%server, "a dataserver is shutting down");
        let now = Instant::now();
        self.health().handle_goodbye(&self.map(), server, now);
        self.map_changed.notify_one();
        Ok(MetaReply::Noted)
    }

    /// Handles a report that a dataserver does not answer.
    pub(in crate::serve) fn suspect(&self, peer: &Peer, server: ServerId) -> Result<MetaReply> {
        peer.user()
            .map(|_| ())
            .or_else(|_| peer.dataserver().map(|_| ()))?;
        tracing::debug!(%server, by = %peer.name, "a dataserver was reported unreachable");
        self.health().handle_suspect(&self.map(), server);
        self.doubt_server(server);
        Ok(MetaReply::Noted)
    }

    /// Commits a dataserver's reports that its disks have finished backfills.
    pub(in crate::serve) async fn report_complete(
        &self,
        peer: &Peer,
        reports: Vec<Complete>,
    ) -> Result<MetaReply> {
        let server = peer.dataserver()?;
        if reports.len() > REPORTS_MAX {
            let count = reports.len();
            let text = format!(
                "too many placement groups in one report: {count}, the limit is {REPORTS_MAX}"
            );
            return Err(Error::malformed(text));
        }
        let map = self.map();
        let own = |report: &Complete| {
            let disk = map.topology.disks.get(&report.disk);
            disk.is_some_and(|disk| disk.server == server)
        };
        if let Some(other) = reports.iter().find(|report| !own(report)) {
            let text = format!("disk {} does not belong to dataserver {server}", other.disk);
            return Err(Error::new(Code::WrongRole, text));
        }
        let pause = pause(&map);
        drop(map);
        let commit = |requests: Vec<Vec<Complete>>| async move {
            let reports = requests.concat();
            let groups = reports.len();
            self.change_map(Action::Complete(reports)).await?;
            tracing::info!(groups, "backfill complete");
            Ok(vec![Ok(()); requests.len()])
        };
        let group = &self.state.commits.backfills;
        group.submit(reports, pause, commit).await?;
        Ok(MetaReply::Noted)
    }

    /// A page of the chunks that are referenced in a group now.
    pub(in crate::serve) async fn group_chunks(
        &self,
        peer: &Peer,
        pool: PoolId,
        pg: PgId,
        from: Option<ChunkId>,
    ) -> Result<map_copy::GroupPage> {
        peer.dataserver()?;
        let map = self.map();
        let page = map_copy::list_group(&*self.shard, &map, (pool, pg), from).await;
        page.map_err(if_silent(Code::Busy))
    }

    /// Answers a dataserver's poll. The usual answer, that nothing has changed, needs no read barrier: a deposed leader
    /// stops answering within seconds.
    pub(super) async fn admission_for_dataserver(
        &self,
        known: Option<u64>,
    ) -> Result<AccountReply> {
        let is_current = known == Some(accounts::changes(&*self.kv)?);
        if !is_current {
            self.consensus.read_barrier().await?;
        }
        let (changes, level) = generation(&*self.kv)?;
        let revocations = (known != Some(changes)).then(|| accounts::revocations(&*self.kv));
        Ok(AccountReply::Admission {
            changes,
            level,
            revocations: revocations.transpose()?,
        })
    }
}
