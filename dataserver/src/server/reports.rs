//! Reports this dataserver's background work and traffic to the leader, whose reply says what the other dataservers are doing.

use crate::budget;
use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::trace::Class;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::pools::PoolsOp;
use quarry_common::wire::meta::workers::{
    ClusterActivity, REPORT_EVERY, ServerReport, SharedUsage, Traffic, UpdateEncoder, WorkersOp,
    WorkersReply, millis,
};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use quarry_common::worker::Pace;
use quarry_common::{Code, Result};
use quarry_monitor::Histogram;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the device classes are repeated, for a cluster that was upgraded or restored meanwhile.
const CLASSES_EVERY: Duration = Duration::from_secs(5);

/// The traffic that this dataserver has served since startup.
struct Counters {
    at: Instant,
    read_bytes: u64,
    written_bytes: u64,
    /// The number of chunk streams. Their duration depends on the client, so it does not count as latency.
    streams: u64,
    small: Histogram,
}

impl Counters {
    fn of(node: &Node) -> Counters {
        let metrics = &node.metrics;
        let mut small = metrics.requests.latency(Class::Read);
        small.add(&metrics.requests.latency(Class::Write));
        Counters {
            at: Instant::now(),
            // For a short-circuit read, the server knows only the size of the chunk that it passed to the client.
            read_bytes: metrics.read_bytes.get() + metrics.local_open_bytes.get(),
            written_bytes: metrics.written_bytes.get(),
            streams: metrics.requests.latency(Class::Stream).count(),
            small,
        }
    }

    fn since(&self, earlier: &Counters) -> Traffic {
        let small = self.small.since(&earlier.small);
        Traffic {
            interval_ms: millis(self.at.saturating_duration_since(earlier.at)),
            read_bytes: self.read_bytes.saturating_sub(earlier.read_bytes),
            written_bytes: self.written_bytes.saturating_sub(earlier.written_bytes),
            requests: self.streams.saturating_sub(earlier.streams) + small.count(),
            latency: small.counts(),
        }
    }
}

/// Reports until it is dropped. A leader of the first release refuses the reports, which does no harm.
pub(super) async fn run(node: Arc<Node>, metaservers: Metaservers) {
    let mut previous = Counters::of(&node);
    let mut encoder = UpdateEncoder::default();
    loop {
        let current = Counters::of(&node);
        let report = ServerReport {
            workers: node.workers.reports(),
            has_clients: node.pace.has_clients(),
            refusals: node.turns.refusals().report(),
            traffic: current.since(&previous),
        };
        previous = current;
        node.probes.set_traffic(&report.traffic);
        let mut usage = budget::usage(&node);
        let sent = match send_update(&node, &metaservers, &mut encoder, &report, &mut usage).await {
            Err(error) if error.code == Code::NotSupported => {
                send_whole(&node, &metaservers, report).await
            }
            sent => sent,
        };
        if let Err(error) = sent {
            tracing::debug!("cannot report the workers: {error}");
        }
        budget::set_usage(&node, &usage);
        let loads = node.turns.refusals().busiest_users();
        if !loads.is_empty()
            && let Err(error) = call(&metaservers, WorkersOp::UserLoads(loads)).await
        {
            tracing::debug!("cannot report the busiest users: {error}");
        }
        tokio::time::sleep(REPORT_EVERY).await;
    }
}

/// Sends the changes since the previous report, and replaces `usage` with the totals of all dataservers.
async fn send_update(
    node: &Node,
    metaservers: &Metaservers,
    encoder: &mut UpdateEncoder,
    report: &ServerReport,
    usage: &mut Vec<SharedUsage>,
) -> Result<()> {
    // A new leader needs a second, complete update.
    for _ in 0..2 {
        let update = encoder.encode(report.clone(), node.disks.sync_times(), usage.clone());
        let WorkersReply::Updated(reply) =
            call(metaservers, WorkersOp::Update(Box::new(update))).await?
        else {
            return Err(unexpected_reply());
        };
        encoder.acknowledge(&reply);
        node.moves.set_activity(ClusterActivity {
            busy: Vec::new(),
            down: reply.down.unwrap_or_else(|| node.moves.down()),
            pace: reply.pace,
        });
        if reply.is_stored {
            *usage = reply.usage;
            break;
        }
    }
    Ok(())
}

/// Reports to a leader of release 0.3.0 or older.
async fn send_whole(node: &Node, metaservers: &Metaservers, report: ServerReport) -> Result<()> {
    let WorkersReply::Noted(activity) = call(metaservers, WorkersOp::Report(report)).await? else {
        return Err(unexpected_reply());
    };
    node.moves.set_activity(activity);
    call(metaservers, WorkersOp::SyncTimes(node.disks.sync_times()))
        .await
        .map(drop)
}

/// Looks up the accounts of new clients, and of all clients once the leader's count of `changes` has moved.
pub(super) async fn identify_users(node: &Node, metaservers: &Metaservers, changes: u64) {
    let names = node.users.outdated(changes);
    if names.is_empty() {
        return;
    }
    match call(metaservers, WorkersOp::Identify(names.clone())).await {
        Ok(WorkersReply::Identified(owners)) => {
            for (name, owner) in names.iter().zip(owners) {
                node.users.learn(name, owner, changes);
            }
        }
        other => tracing::debug!("cannot look up the clients' accounts: {other:?}"),
    }
}

async fn call(metaservers: &Metaservers, op: WorkersOp) -> Result<WorkersReply> {
    let body = MetaBody::Admin(AdminOp::Workers(op));
    match Box::pin(metaservers.call(body, REPORT_EVERY)).await? {
        MetaReply::Admin(AdminReply::Workers(reply)) => Ok(reply),
        _ => Err(unexpected_reply()),
    }
}

fn unexpected_reply() -> quarry_common::Error {
    quarry_common::Error::malformed("unexpected reply type")
}

/// Reports the device classes until it is dropped.
pub(super) async fn repeat_classes(node: Arc<Node>, metaservers: Metaservers) {
    let worker = node
        .workers
        .register("device classes", Pace::Every(CLASSES_EVERY));
    let mut repeater = node.notices.repeater();
    loop {
        worker.tick().await;
        let disks = Vec::from_iter(node.disks.list().iter().map(|disk| disk.open_number()));
        if !repeater.is_due((disks, node.options().classes.clone()), Instant::now()) {
            worker.record(Ok(()));
            continue;
        }
        let sent = worker.step(send_classes(&node, &metaservers)).await;
        if sent.is_none() {
            repeater.handle_failed();
        }
    }
}

/// Reports the device class of each open disk.
pub(super) async fn send_classes(node: &Node, metaservers: &Metaservers) -> Result<()> {
    let options = node.options();
    let disks = node.disks.list().into_iter();
    let classes = disks.map(|disk| {
        (
            disk.identity().disk,
            options.classes.get(disk.path()).cloned(),
        )
    });
    let op = AdminOp::Pools(PoolsOp::ReportClasses(classes.collect()));
    match Box::pin(metaservers.call(MetaBody::Admin(op), REPORT_EVERY)).await {
        // The cluster has no classes before its upgrade is finalized.
        Err(error) if error.code == Code::NotSupported => Ok(()),
        reply => reply.map(drop),
    }
}
