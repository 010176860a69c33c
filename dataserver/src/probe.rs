//! Runs the probes that the leader asks for. The leader compares the results, and draws the conclusions.

use crate::disk::Disk;
use crate::disk::directory::watchdog::is_busy;
use crate::node::caller::Caller;
use crate::node::{Node, call_peer, unix_seconds};
use bytes::Bytes;
use quarry_common::computer::ComputerId;
use quarry_common::ids::{OpenNumber, ServerId};
use quarry_common::net::Peer;
use quarry_common::sync::lock;
use quarry_common::token::{Access, Capability};
use quarry_common::wire::Revision;
use quarry_common::wire::data::probe::{
    DISK_WAIT, LINK_WAIT, PAYLOAD_LEN, Probe, ProbeOutcome, ServerProbe,
};
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::workers::{Traffic, millis};
use quarry_common::{Code, Error, Result, task};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// The round trips that slow start needs for the payload.
const ROUND_TRIPS: u32 = 5;

/// The packets over which loss is measured. They are lost in bursts, and one payload is only a few of those.
const LOSS_SAMPLE_PACKETS: u64 = 400;

/// A link is lossy from this percentage on.
const LOSSY_PERCENTAGE: u8 = 8;

/// Beyond this many connections to other dataservers, those end that were not used for a minute or two.
const CONNECTIONS_KEPT: usize = 32;
const UNUSED_AFTER: Duration = Duration::from_secs(60);

/// The state of a dataserver's probes.
#[derive(Default)]
pub(crate) struct Probes {
    /// Set unless the configuration has a host label.
    pub host_name: OnceLock<String>,
    bytes_per_second: AtomicU64,
    /// The dataservers to which the latest probe was lossy.
    lossy: Mutex<BTreeSet<ServerId>>,
    /// At most one per disk, so that a hung disk holds one thread.
    running: Mutex<BTreeMap<OpenNumber, Running>>,
}

/// A disk probe, with the disk's counters at its start.
#[derive(Clone)]
struct Running {
    began: Instant,
    completed: u64,
    syncs: u64,
    outcome: watch::Receiver<Option<ProbeOutcome>>,
}

impl Probes {
    pub fn set_traffic(&self, traffic: &Traffic) {
        let rate =
            (traffic.read_bytes + traffic.written_bytes) * 1_000 / traffic.interval_ms.max(1);
        self.bytes_per_second.store(rate, Ordering::Relaxed);
    }

    fn start_or_join(&self, disk: &Disk) -> Running {
        let mut running = lock(&self.running);
        running.retain(|_, probe| probe.outcome.borrow().is_none());
        let start = || {
            let probe = disk.chunk_probe();
            let (done, outcome) = watch::channel(None);
            task::spawn_blocking(move || done.send_replace(Some(probe())));
            Running {
                began: Instant::now(),
                completed: disk.watchdog().completed(),
                syncs: disk.watchdog().syncs(),
                outcome,
            }
        };
        running
            .entry(disk.open_number())
            .or_insert_with(start)
            .clone()
    }
}

impl Running {
    async fn wait(mut self, disk: &Disk) -> ProbeOutcome {
        drop(
            timeout_at(
                self.began + DISK_WAIT,
                self.outcome.wait_for(Option::is_some),
            )
            .await,
        );
        let took = self.began.elapsed();
        let watchdog = disk.watchdog();
        let is_working = watchdog.syncs() > self.syncs
            && is_busy(millis(took), watchdog.completed() - self.completed);
        let late = if is_working { ProbeOutcome::Took(took) } else { ProbeOutcome::Stalled };
        self.outcome.borrow().clone().unwrap_or(late)
    }
}

/// Answers a [`DataRequest::Probe`].
pub(crate) async fn answer(node: &Node, caller: Caller, probe: Probe) -> Result<DataReply> {
    match (caller, probe) {
        (Caller::Metaserver(_), Probe::Server(capability)) => Ok(DataReply::ProbedServer(
            Box::new(probe_server(node, caller, &capability).await),
        )),
        (Caller::Metaserver(_), Probe::Link(to)) => {
            let outcome = match probe_link(node, to).await {
                ProbeOutcome::Relayed => ProbeOutcome::Failed("no direct answer".to_owned()),
                ProbeOutcome::Lossy { took, .. } => ProbeOutcome::Took(took),
                outcome => outcome,
            };
            Ok(DataReply::ProbedLink(outcome))
        }
        (Caller::Metaserver(_), Probe::LinkInDetail(to)) => {
            Ok(DataReply::ProbedLink(probe_link(node, to).await))
        }
        (Caller::Dataserver(..), Probe::Payload(_)) => Ok(DataReply::Pong),
        _ => Err(Error::new(Code::WrongRole, "only servers may send probes")),
    }
}

async fn probe_server(node: &Node, caller: Caller, capability: &Capability) -> ServerProbe {
    let began = Instant::now();
    let all = node.disks.list();
    let mut disks = Vec::new();
    let running: Vec<Running> = all
        .iter()
        .map(|disk| node.probes.start_or_join(disk))
        .collect();
    for (disk, probe) in all.iter().zip(running) {
        disks.push((disk.identity().disk, probe.wait(disk).await));
    }
    let key = |number| node.membership.capability_key(number);
    let admitted = capability.check(
        key,
        &caller.client(None),
        Access::Write,
        capability.pool,
        capability.first,
        unix_seconds(),
    );
    ServerProbe {
        machine: ComputerId::current(),
        host_name: node.probes.host_name.get().cloned(),
        refusal: admitted
            .and(node.membership.check_lease())
            .err()
            .map(|error| error.text),
        bytes_per_second: node.probes.bytes_per_second.load(Ordering::Relaxed),
        disks,
        waited: began.elapsed(),
    }
}

/// Sends a payload on the connection that pipelines use.
async fn probe_link(node: &Node, to: ServerId) -> ProbeOutcome {
    let Some(server) = node.membership.map().topology.servers.get(&to).cloned() else {
        return ProbeOutcome::Unknown;
    };
    match timeout(LINK_WAIT, node.dataserver(to, &server.address)).await {
        Ok(Ok(peer)) if peer.connection.revision() < Revision::V5 => ProbeOutcome::Unknown,
        Ok(Ok(peer)) if peer.connection.is_relayed() => ProbeOutcome::Relayed,
        Ok(Ok(peer)) => {
            let was_lossy = lock(&node.probes.lossy).remove(&to);
            let outcome = send_and_count_losses(&peer, was_lossy).await;
            if matches!(outcome, ProbeOutcome::Lossy { .. }) {
                lock(&node.probes.lossy).insert(to);
            }
            outcome
        }
        Ok(Err(error)) => ProbeOutcome::Failed(error.text),
        Err(_) => ProbeOutcome::Failed(format!("cannot resolve {}", server.address)),
    }
}

/// Sends a payload, and further ones to measure the packet loss if it had any. One payload can be lucky, so it does
/// not clear a link that `was_lossy`.
async fn send_and_count_losses(peer: &Peer, was_lossy: bool) -> ProbeOutcome {
    let began = Instant::now();
    let before = peer.connection.stats().path;
    let sent = || peer.connection.stats().path.sent_packets - before.sent_packets;
    let lost = || peer.connection.stats().path.lost_packets - before.lost_packets;
    let first = send_payload(peer).await;
    // A narrow link has no bandwidth to spare, and its time says more than its loss.
    let works = matches!(first, ProbeOutcome::Took(_)) && began.elapsed() < LINK_WAIT / 4;
    if !works || (lost() == 0 && !was_lossy) {
        return first;
    }
    let mut payloads = 1;
    let sending = async {
        while sent() < LOSS_SAMPLE_PACKETS
            && matches!(send_payload(peer).await, ProbeOutcome::Took(_))
        {
            payloads += 1;
        }
    };
    let _elapsed = timeout_at(began + LINK_WAIT, sending).await;
    let percentage = (100 * lost() / sent().max(1)).min(100) as u8;
    if percentage < LOSSY_PERCENTAGE {
        return first;
    }
    ProbeOutcome::Lossy {
        percentage,
        took: began.elapsed() / payloads,
    }
}

async fn send_payload(peer: &Peer) -> ProbeOutcome {
    let request = DataRequest::Probe(Probe::Payload(Bytes::from(vec![0; PAYLOAD_LEN])));
    let began = Instant::now();
    let before = peer.connection.stats();
    let sent = timeout(LINK_WAIT, call_peer(peer, &request)).await;
    let after = peer.connection.stats();
    match sent {
        Ok(Err(error)) => ProbeOutcome::Failed(error.text),
        Err(_) if after.frame_rx.acks == before.frame_rx.acks => {
            ProbeOutcome::Failed(format!("no answer within {} s", LINK_WAIT.as_secs()))
        }
        _ => {
            let moved =
                after.udp_tx.bytes + after.udp_rx.bytes - before.udp_tx.bytes - before.udp_rx.bytes;
            let payloads = (moved / PAYLOAD_LEN as u64).max(1) as u32;
            let took = began
                .elapsed()
                .saturating_sub(ROUND_TRIPS * after.path.min_rtt);
            ProbeOutcome::Took(took / payloads)
        }
    }
}

/// Probes visit every dataserver in turn, and would otherwise leave a connection with keep-alives to each.
pub(crate) async fn drop_unused_connections(node: Arc<Node>) {
    loop {
        tokio::time::sleep(UNUSED_AFTER).await;
        node.dial.drop_unused(CONNECTIONS_KEPT, &|_| ());
    }
}
