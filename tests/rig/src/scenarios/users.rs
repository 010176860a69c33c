//! Scenarios with clients and files.

use crate::clients::{Crowd, has_stream};
use crate::relay;
use crate::rig::Rig;
use crate::site::{metaserver_address, wait_for};
use anyhow::{Result, bail, ensure};
use quarry_client::{Client, PublishOptions};
use quarry_common::ids::{ServerId, SessionId};
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::task::{self, Stop};
use quarry_common::wire::meta::clients::SessionInfo;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::net::UdpSocket;

/// Concurrent uploads, each into a directory of its own.
const WRITERS: usize = 64;

/// The shortest contents that need a chunk.
const CONTENTS: &[u8] = &[1; INLINE_LEN_MAX + 1];

/// Writes the files, and has the disks report their replicas.
pub async fn write_files(rig: &mut Rig) -> Result<()> {
    let mut step = rig.begin("write files").await?;
    let files = rig.args.hosts as usize * rig.args.files_per_host as usize;
    let client = rig.site.client().await?;
    client.mkdir(b"/files", 0o755).await?;
    let write = |writer: usize| {
        let client = client.clone();
        task::spawn(async move {
            client
                .mkdir(format!("/files/{writer}").as_bytes(), 0o755)
                .await?;
            for file in (writer..files).step_by(WRITERS) {
                let path = format!("/files/{writer}/{file}");
                client
                    .publish(path.as_bytes(), CONTENTS, PublishOptions::default())
                    .await?;
            }
            anyhow::Ok(())
        })
    };
    for writer in Vec::from_iter((0..WRITERS).map(write)) {
        writer.await??;
    }
    client.disconnect_if_unused().await;
    rig.files = files;
    rig.fleet.report_unconfirmed().await?;
    rig.settle().await?;
    step.details.insert("files", files as u64);
    rig.end(step).await.map(drop)
}

/// Runs the real `quarry stat` through a relay that counts its bytes.
pub async fn stat(rig: &mut Rig) -> Result<()> {
    let mut step = rig.begin("stat").await?;
    let leader = metaserver_address(step.start.leader);
    let front = UdpSocket::bind((leader.ip(), 0)).await?;
    let (mut file, path) = (rig.site.client_file()?, rig.site.dir().join("relayed.toml"));
    file.metaservers
        .retain(|server| server.id == ServerId(step.start.leader));
    file.metaservers[0].address = front.local_addr()?.to_string();
    file.save(&path)?;
    let mut command = tokio::process::Command::from(rig.site.quarry());
    command.args(["stat", "/files/0/0", "--cluster"]).arg(path);
    let (bytes, tasks) = (Arc::new(AtomicU64::new(0)), Stop::new());
    let output = tokio::select! {
        output = command.output() => output?,
        Err(error) = relay::run(front, leader, Arc::clone(&bytes), &tasks) => bail!("the relay failed: {error}"),
    };
    tasks.stop().await;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    step.details
        .insert("client_bytes", bytes.load(Ordering::Relaxed));
    rig.end(step).await.map(drop)
}

/// Removes all files, and waits until the disks and the leader have forgotten their chunks.
pub async fn deletion(rig: &mut Rig) -> Result<()> {
    let mut step = rig.begin("deletion").await?;
    rig.site.run(&["rm", "-r", "/files"])?;
    rig.site.run(&["undelete", "purge", "/"])?;
    wait_for("garbage collection", async || {
        let left = rig.fleet.world.clean_up().len();
        if left >= rig.files {
            return Ok(false);
        }
        let status = rig.admin.status().await?;
        if status.orphans + status.unreferenced_chunks + status.doomed_chunks > 0 {
            return Ok(false);
        }
        // A write that was retried has left a chunk that only its disks know.
        rig.fleet.report_unconfirmed().await?;
        Ok(left == 0)
    })
    .await?;
    step.details
        .insert("chunks", std::mem::take(&mut rig.files) as u64);
    rig.end(step).await.map(drop)
}

/// All clients start. They stay for the failover.
pub async fn clients(rig: &mut Rig) -> Result<()> {
    let count = rig.args.hosts as usize * rig.args.clients_per_host;
    rig.site.run(&["mkdir", "/clients"])?;
    let mut step = rig.begin("clients start").await?;
    rig.crowd = Crowd::start(&rig.site, count, &rig.args).await?;
    await_streams(&rig.crowd).await?;
    step.details.insert("clients", count as u64);
    rig.end(step).await?;
    super::idle(rig, "clients run").await?;
    let open = sessions(&rig.admin).await?.len();
    ensure!(
        open >= count,
        "only {open} of {count} clients have a session"
    );
    Ok(())
}

/// Kills the leader, and waits until its successor has heard from every host and every session.
pub async fn failover(rig: &mut Rig) -> Result<()> {
    let ids = |sessions: &[SessionInfo]| -> BTreeSet<SessionId> {
        sessions.iter().map(|info| info.session).collect()
    };
    let before = ids(&sessions(&rig.admin).await?);
    let mut step = rig.begin("failover").await?;
    rig.site.kill_metaserver(step.start.leader);
    rig.settle().await?;
    await_streams(&rig.crowd).await?;
    wait_for("the renewal of all sessions", async || {
        let now = sessions(&rig.admin).await?;
        let lost = before.difference(&ids(&now)).count();
        ensure!(lost == 0, "{lost} of {} sessions were lost", before.len());
        Ok(now.iter().all(|info| info.remote.is_some()))
    })
    .await?;
    step.details.insert("sessions", before.len() as u64);
    rig.end(step).await.map(drop)
}

/// Waits until each active client has had a lease. On an overloaded machine they may never all have one at once.
async fn await_streams(crowd: &Crowd) -> Result<()> {
    let mut waiting = crowd.active();
    wait_for("the invalidation streams", async || {
        waiting.retain(|client| !has_stream(client));
        Ok(waiting.is_empty())
    })
    .await
}

async fn sessions(admin: &Client) -> Result<Vec<SessionInfo>> {
    let clients = admin.list_clients().await?.into_iter();
    Ok(clients.flat_map(|client| client.sessions).collect())
}
