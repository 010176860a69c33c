//! The leader's task that sends the probes and applies the findings.

use super::FaultState;
use crate::controller::DiskLiveness;
use crate::controller::faults::{Job, ProbeRound, Symptom, symptom_of_link, symptom_of_server};
use crate::serve::cluster::ClusterService;
use crate::shards::link::join_all;
use quarry_common::computer::ComputerId;
use quarry_common::identity::PeerName;
use quarry_common::ids::{ChunkId, PoolId, ServerId};
use quarry_common::limits::HEARTBEAT_EVERY;
use quarry_common::token::{Access, Capability};
use quarry_common::version::Feature;
use quarry_common::wire::Revision;
use quarry_common::wire::data::probe::{DISK_WAIT, Probe, ProbeOutcome, ServerProbe};
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::faults::Component;
use quarry_common::worker::Pace;
use quarry_common::{Result, codec};
use quarry_metaserver_state::machine::command::Action;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The interval at which jobs start, and the one at which the host labels are checked.
const EVERY: Duration = Duration::from_millis(200);
const LABELS_EVERY: Duration = Duration::from_secs(1);

/// The timeout of a probe request.
const REPLY_WAIT: Duration = DISK_WAIT.saturating_add(Duration::from_secs(1));

/// Probes the dataservers, forever.
pub(in crate::serve::cluster) async fn probe(service: ClusterService) {
    *service.faults() = FaultState::default();
    let own = service
        .identity
        .name()
        .server_id()
        .map(|id| (id, ComputerId::current()));
    service.faults().computers.metaservers.extend(own);
    let probing = async {
        let mut jobs = JoinSet::new();
        loop {
            for job in service.due_jobs() {
                jobs.spawn(service.clone().run_job(job));
            }
            tokio::time::sleep(EVERY).await;
            while jobs.try_join_next().is_some() {}
        }
    };
    let worker = service
        .workers
        .register("host labels", Pace::Every(LABELS_EVERY));
    tokio::join!(probing, worker.run(|| service.correct_labels()));
}

impl ClusterService {
    fn due_jobs(&self) -> Vec<Job> {
        let map = self.map();
        let now = Instant::now();
        let faults = &mut *self.faults();
        let up = self.health().servers_up(&map, now);
        faults.schedule.set_servers(&up, now);
        faults.findings.retain(|id| up.contains(&id));
        faults
            .computers
            .retain(&map.topology, |id| up.contains(&id));
        faults
            .failure_reports
            .retain(|id| up.contains(&id) && !faults.findings.suspects(id), now);
        self.evict_disks(faults);
        faults.schedule.due(&map.topology, &faults.findings, now)
    }

    pub(super) fn evict_disks(&self, faults: &mut FaultState) {
        let map = self.map();
        let mut health = self.health();
        let evicted = faults
            .findings
            .evictions(&map, |disk| health.liveness(disk) != DiskLiveness::Down);
        health.set_evicted(evicted, Instant::now());
    }

    async fn correct_labels(&self) -> Result<()> {
        let map = self.map();
        let labels = self.faults().computers.new_labels(&map.topology);
        if !labels.is_empty() && self.offers(Feature::MachineLabels)? {
            tracing::warn!(
                ?labels,
                "the host names of some dataservers do not tell their machines apart: relabelling them"
            );
            self.change_map(Action::SetHosts(map.epoch, labels)).await?;
        }
        Ok(())
    }

    async fn run_job(self, job: Job) {
        let (part, symptom) = match job {
            Job::Server(id) => (
                Component::Dataserver(id),
                match self.probe_server(id).await {
                    Ok(reply) => reply.and_then(|(probe, _)| symptom_of_server(&probe)),
                    Err(_) => Some(Symptom::Fails),
                },
            ),
            Job::Link(from, to) => (
                Component::Link(from, to),
                symptom_of_link(&self.probe_link(from, to).await),
            ),
            Job::Round(targets) => {
                let began = Instant::now();
                let round = Box::pin(self.run_probe_round(&targets)).await;
                tracing::debug!(?round, "finished a probe round");
                let mut faults = self.faults();
                let now = Instant::now();
                faults.schedule.handle_round_end(&targets, now);
                faults.findings.handle(&round, began, now);
                return self.evict_disks(&mut faults);
            }
        };
        if let Some(symptom) = symptom {
            self.faults().schedule.handle_doubt(part, symptom);
        }
    }

    async fn run_probe_round(&self, targets: &[ServerId]) -> ProbeRound {
        let began = Instant::now();
        let mut pairs = Vec::new();
        for from in targets {
            pairs.extend(
                targets
                    .iter()
                    .filter(|to| *to != from)
                    .map(|to| (*from, *to)),
            );
        }
        let servers = join_all(Vec::from_iter(
            targets.iter().map(|id| self.probe_server(*id)),
        ));
        let links = join_all(Vec::from_iter(
            pairs.iter().map(|(from, to)| self.probe_link(*from, *to)),
        ));
        let (servers, links) = tokio::join!(servers, links);
        if servers.iter().any(Result::is_err) {
            // The next heartbeat shows whether that server is alive. A dead one is left to the failure detector.
            tokio::time::sleep_until((began + HEARTBEAT_EVERY + EVERY).into()).await;
        }
        let map = self.map();
        let health = self.health();
        let now = Instant::now();
        let replies = targets
            .iter()
            .zip(servers)
            .filter_map(|(id, reply)| Some((*id, reply.map_err(|error| error.text).transpose()?)));
        ProbeRound {
            servers: replies
                .filter(|(id, reply)| reply.is_ok() || health.silence(*id, now) < now - began)
                .collect(),
            links: pairs.into_iter().zip(links).collect(),
            is_strained: health.is_strained(now),
            is_whole_cluster: health.servers_up(&map, now).len() == targets.len(),
        }
    }

    /// Returns the reply with its delay, or `None` if the dataserver cannot be probed.
    async fn probe_server(&self, id: ServerId) -> Result<Option<(ServerProbe, Duration)>> {
        let key = self.capability_key()?;
        let own = self.endpoint.identity().hash();
        let capability = Capability::issue(
            &key,
            &own,
            Access::Write,
            PoolId(0),
            ChunkId(0)..=ChunkId(0),
            self.capability_expiry(),
        );
        let Some((DataReply::ProbedServer(mut probe), took)) =
            self.send_probe(id, Probe::Server(capability)).await?
        else {
            return Ok(None);
        };
        let map = self.map();
        probe
            .disks
            .retain(|(disk, _)| map.disk(*disk).is_ok_and(|(disk, _)| disk.server == id));
        probe.bytes_per_second = probe
            .bytes_per_second
            .saturating_add(self.health().copy_rate_to(id));
        self.faults()
            .computers
            .dataservers
            .insert(id, (probe.machine, probe.host_name.clone()));
        let delay = took.saturating_sub(probe.waited);
        Ok(Some((*probe, delay)))
    }

    async fn probe_link(&self, from: ServerId, to: ServerId) -> ProbeOutcome {
        if self
            .map()
            .topology
            .pools
            .values()
            .all(|pool| pool.redundancy.members() == 1)
        {
            return ProbeOutcome::Unknown;
        }
        match self.send_probe(from, Probe::Link(to)).await {
            Ok(Some((DataReply::ProbedLink(outcome), _))) => outcome,
            // The probes of the sender itself show why it does not reply.
            _ => ProbeOutcome::Unknown,
        }
    }

    /// Returns the reply, with its time beyond the round trip. An error means that none arrived.
    async fn send_probe(
        &self,
        to: ServerId,
        probe: Probe,
    ) -> Result<Option<(DataReply, Duration)>> {
        let Some(server) = self.map().topology.servers.get(&to).cloned() else {
            return Ok(None);
        };
        let name = PeerName::dataserver(self.identity.name().cluster, to);
        let peer = self.dial.get(&name, &server.address).await?;
        if peer.connection.revision() < Revision::V5 {
            return Ok(None);
        }
        let probe = match probe {
            Probe::Link(to) if peer.connection.revision() >= Revision::V6 => {
                Probe::LinkInDetail(to)
            }
            probe => probe,
        };
        let began = Instant::now();
        let asked = peer
            .requests
            .call(codec::encode(&DataRequest::Probe(probe)).into(), REPLY_WAIT);
        let reply = peer.while_alive(DataRequest::ping(), asked).await?;
        let took = began
            .elapsed()
            .saturating_sub(peer.connection.stats().path.min_rtt);
        let reply = codec::decode::<Result<DataReply>>("a dataserver's reply", &reply)?;
        let reply = reply.inspect_err(|error| tracing::debug!(%to, %error, "a probe was refused"));
        Ok(reply.ok().map(|reply| (reply, took)))
    }
}
