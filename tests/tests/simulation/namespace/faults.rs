//! Faults that chance rarely places well: in the middle of a commit, before a reply, and around an election.

use crate::cluster::Server;
use crate::namespace::workload::{Job, Worker};
use crate::world::{World, set_hook};
use quarry_common::Result;
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::clients::{ClientsOp, ClientsReply};
use quarry_metaserver::commit::FaultPoint;
use quarry_simulator::{Crash, Host, now};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The longest time for which a step of [`depose`] keeps its fault.
const STEP_MAX: Duration = Duration::from_secs(5);

pub fn enable_fault_points() {
    set_hook("FAULT_POINTS", &Host::TEST.disk().to_string_lossy());
}

/// Holds the first coordinator that reaches a point, until it is dropped.
pub struct Trap(PathBuf);

impl Trap {
    pub fn arm(point: FaultPoint) -> Trap {
        let file = Host::TEST.disk().join(point.to_string());
        std::fs::write(&file, "").unwrap();
        Trap(file)
    }

    pub fn holds(&self) -> bool {
        self.0.with_extension("held").exists()
    }
}

impl Drop for Trap {
    fn drop(&mut self) {
        // Only one of the two exists.
        std::fs::remove_file(&self.0).ok();
        std::fs::remove_file(self.0.with_extension("held")).ok();
    }
}

/// Cuts a host off from these servers in both directions. A duration of zero reconnects them.
pub fn separate(host: Host, from: &[Server], duration: Duration) {
    for other in from.iter().filter(|other| other.host != host) {
        host.cut(other.host, duration);
        other.host.cut(host, duration);
    }
}

/// Ends all sessions of a shard.
pub async fn end_sessions(world: &World, shard: ShardId) -> Result<()> {
    let ask = |op| world.cluster.admin().admin_in(shard, AdminOp::Clients(op));
    let AdminReply::Clients(ClientsReply::Sessions(all)) =
        ask(ClientsOp::Sessions(SessionId::NONE)).await?
    else {
        panic!("unexpected reply to a listing of sessions");
    };
    for info in all {
        ask(ClientsOp::Evict(info.session)).await?;
        world.count("evicted-sessions");
    }
    Ok(())
}

/// Waits a while for a coordinator to reach a random step of a commit, and then fails the leader of `victim`.
/// That is the coordinator or a participant more often than not.
pub async fn interrupt_commit(world: &World, shard: ShardId, victim: ShardId) {
    use FaultPoint::{Answer, Commit, PreCommit, Prepare};
    // Few commits have three phases, so that point is always armed.
    let points = [
        PreCommit(shard),
        world
            .pick(&[
                Prepare(shard),
                Prepare(shard),
                Commit(shard),
                Commit(shard),
                Answer,
            ])
            .unwrap(),
    ];
    let (traps, deadline) = (
        points.map(|point| (point, Trap::arm(point))),
        now() + Duration::from_secs(15),
    );
    let point = loop {
        world.pause(50..250).await;
        if !world.has_faults() || now() > deadline {
            return;
        }
        if let Some((point, _)) = traps.iter().find(|(_, trap)| trap.holds()) {
            break *point;
        }
    };
    // The other clients run into the unfinished transaction.
    world.fault_ahead.notify_waiters();
    let dirs: Vec<_> = world
        .cluster
        .metaservers()
        .into_iter()
        .map(Server::dir)
        .collect();
    let Some((server, _)) = roles(world, victim).await else {
        return;
    };
    // It has answered, and a crash since then would have changed its directory.
    let is_running = dirs.contains(&server.dir());
    let (cluster, duration) = (&world.cluster, world.millis(200..8_000));
    let announce = |kind: &str| {
        tracing::info!(
            "fault: {kind} of {} at {point} for {duration:?}",
            server.host.name()
        );
        world.count(if point == PreCommit(shard) {
            "faults-in-pre-commits"
        } else {
            "faults-in-commits"
        });
    };
    match world.number(0..4) {
        0 if is_running => {
            announce("crash");
            server
                .host
                .crash(world.pick(&[Crash::Kill, Crash::PowerCut]).unwrap());
            server.host.pause(duration);
            cluster.boot(server);
            drop(traps);
        }
        1 if cluster.shape.metaservers > 1 => {
            announce("isolation");
            separate(server.host, &cluster.metaservers(), duration);
            drop(traps);
        }
        2 => {
            announce("pause");
            server.host.pause(duration);
            drop(traps);
        }
        _ => announce("delay"),
    }
    sleep(duration).await;
}

/// Loses the reply to a change, and keeps the client away until its session has expired.
pub async fn lose_reply(worker: &Worker) {
    let (world, host) = (&worker.world, worker.machine.host);
    let duration = Duration::from_secs(world.cluster.shape.session_lease_seconds + 4);
    tracing::info!("fault: {} gets no reply for {duration:?}", host.name());
    world.count("lost-replies");
    let servers = world.cluster.metaservers();
    servers
        .iter()
        .for_each(|server| server.host.cut(host, duration));
    let changing = worker.start(Job::Mkdir);
    world.pause(20..100).await;
    separate(host, &servers, duration);
    sleep(duration).await;
    changing.await.unwrap();
}

/// The leader and the followers of a shard.
pub async fn roles(world: &World, shard: ShardId) -> Option<(Server, Vec<Server>)> {
    let all = timeout(STEP_MAX, Box::pin(world.cluster.admin().shard_status()))
        .await
        .ok()?
        .ok()?;
    let report = all
        .into_iter()
        .find(|status| status.shard == shard)?
        .report
        .ok()?;
    let mut members = world.cluster.metaservers();
    members.retain(|server| report.members.iter().any(|member| member.id == server.id));
    let leader = members.remove(
        members
            .iter()
            .position(|server| server.id == report.leader)?,
    );
    Some((leader, members))
}

/// Replaces the leader of an inode's shard, with calls that show a wrong vote or a stale read.
///
/// The followers that stand first in an election miss a change, and must not win. The `reader` reaches only the old
/// leader, which must not answer once its successor has acknowledged another change.
pub async fn depose(inode: InodeId, writer: &Worker, reader: &Worker) {
    let world = &writer.world;
    let Some((leader, followers)) = roles(world, inode.shard()).await else {
        return;
    };
    let pause = world.millis(if world.chance(50) { 1_500..3_000 } else { 0..1 });
    tracing::info!(
        "fault: deposing {} in shard {} (paused for {pause:?})",
        leader.host.name(),
        inode.shard()
    );
    reader.run(Job::ReadOwner(inode)).await;
    separate(leader.host, &followers[..followers.len() / 2], STEP_MAX);
    writer.run(Job::SetOwner(inode)).await;

    let stranded = [leader.host, reader.machine.host];
    stranded
        .iter()
        .for_each(|host| separate(*host, &followers, STEP_MAX));
    leader.host.pause(pause);
    separate(writer.machine.host, &[leader], STEP_MAX);
    let deadline = now() + STEP_MAX;
    writer.run(Job::ReadOwner(inode)).await;
    writer.run(Job::SetOwner(inode)).await;
    if now() < deadline {
        world.count("reads-at-deposed-leaders");
    }
    let reading = reader.start(Job::ReadOwner(inode));
    sleep(pause + world.millis(50..500)).await;
    stranded
        .iter()
        .for_each(|host| separate(*host, &followers, Duration::ZERO));
    separate(writer.machine.host, &[leader], Duration::ZERO);
    reading.await.unwrap();
}
